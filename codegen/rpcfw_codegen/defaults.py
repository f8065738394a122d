"""Converts parameter defaults, Literal members and Annotated metadata to source code.

A value is converted only if the resulting code evaluates to an equal value. Other default values are read from the
service definition at run time.
"""

import enum
import math
from typing import Any, NewType

from rpcfw._core.tree import Choice, Items, Node, Positions, Scalar, Union
from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.import_paths import Homes, origin_of
from rpcfw_codegen.names import Names

_INT_LITERAL_LIMIT = 10**18
"""Integers with more than 18 digits are not written out."""


def literal(value: Any, names: Names, homes: Homes) -> str | None:
    """Return a value as a Python literal, or None if the value is mutable or has no literal form."""
    if isinstance(value, enum.Enum):
        return _member(value, names, homes)
    kind = type(value)
    if value is None or kind is bool:
        return repr(value)
    if kind is int:
        return repr(value) if abs(value) < _INT_LITERAL_LIMIT else None
    if kind is float:
        # `ruff format` writes exponents without a plus sign.
        return repr(value).replace("e+", "e") if math.isfinite(value) else None
    if kind is str or kind is bytes:
        return quoted(value)
    if kind is tuple:
        items = [literal(item, names, homes) for item in value]
        texts = [item for item in items if item is not None]
        if len(texts) != len(items):
            return None
        return f"({', '.join(texts)}{',' if len(texts) == 1 else ''})"
    return None


def is_of(value: object, node: Node) -> bool:
    """Return whether a static type checker would accept the value as an instance of the given type.

    This is always False for a NewType, because type checkers require an explicit conversion.
    """
    match node:
        case Node(wrapped=Node() as wrapped):
            return not isinstance(node.declared, NewType) and is_of(value, wrapped)
        case Union():
            return any(is_of(value, member) for member in node.children)
        # Compare the types too, because the member of a StrEnum equals its string.
        case Choice(is_literal=True):
            return any(type(value) is type(each) and value == each for each in node.arguments)
        case Choice():
            return isinstance(value, node.cls)
        case Positions() if type(value) is tuple:
            return len(value) == len(node.children) and all(map(is_of, value, node.children, strict=False))
        case Items() if type(value) is tuple:
            return all(is_of(item, node.item) for item in value)
        case Scalar():
            return isinstance(value, (float, int) if node.cls is float else node.cls)
    return True


def quoted(value: str | bytes) -> str:
    """Return a string literal in double quotes, or in single quotes if that requires fewer escapes."""
    text = repr(value)
    prefix = "b" if isinstance(value, bytes) else ""
    body = text[len(prefix) + 1 : -1]
    if text[len(prefix)] == '"':
        return text
    if "\\'" in body:  # repr escapes single quotes only if the text has both kinds
        plain = body.replace("\\'", "'")
        if body.count('"') > plain.count("'"):
            return text
        escaped = plain.replace('"', '\\"')
        return f'{prefix}"{escaped}"'
    return text if '"' in body else f'{prefix}"{body}"'


def _member(value: enum.Enum, names: Names, homes: Homes) -> str | None:
    cls = type(value)
    if value.name not in cls.__members__ or not value.name.isidentifier():
        return None
    try:
        module, name = origin_of(cls, homes)
    except CodegenError:
        return None
    return f"{names.refer(module, name)}.{value.name}"
