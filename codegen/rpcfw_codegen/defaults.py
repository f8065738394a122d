"""Converts parameter defaults, Literal members and Annotated metadata to source code.

A value is written only if its source evaluates to an equal value. Generated code reads other values from the spec.
"""

from __future__ import annotations

import enum
import math
import types
from typing import Annotated, Any, NewType, Union, get_args, get_origin

from rpcfw._core.hints import aliased, is_alias
from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.import_paths import Homes, origin_of
from rpcfw_codegen.names import Names


def literal(value: Any, names: Names, homes: Homes) -> str | None:
    """Return a value's source in `ruff format` style, or None if it is mutable or cannot be written."""
    if isinstance(value, enum.Enum):
        return _member(value, names, homes)
    kind = type(value)
    if value is None or kind is bool:
        return repr(value)
    if kind is int:
        return repr(value) if abs(value) < 10**18 else None
    if kind is float:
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


def is_of(value: Any, hint: Any) -> bool:
    """Return whether a type checker would accept the value's literal for the given type.

    A plain literal is not accepted for a NewType, although the two are identical at run time.
    """
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return is_of(value, arguments[0])
    if is_alias(hint):
        return is_of(value, aliased(hint))
    if origin in (Union, types.UnionType):
        return any(is_of(value, member) for member in arguments)
    if isinstance(hint, NewType):
        return False
    if type(value) is tuple and arguments:
        items = arguments if origin is tuple and arguments[-1] is not Ellipsis else arguments[:1] * len(value)
        return len(items) == len(value) and all(map(is_of, value, items))
    if hint in _SCALARS:
        return isinstance(value, _SCALARS[hint])
    return True


_SCALARS: dict[Any, tuple[type, ...]] = {
    type(None): (type(None),),
    bool: (bool,),
    int: (int,),
    float: (float, int),
    str: (str,),
    bytes: (bytes,),
}


def quoted(value: str | bytes) -> str:
    """Write a string in double quotes, or in single quotes if that saves escapes."""
    text = repr(value)
    prefix = "b" if isinstance(value, bytes) else ""
    body = text[len(prefix) + 1 : -1]
    if text[len(prefix)] == '"':
        return text
    if "\\'" in body:  # repr escapes single quotes only if the text has both kinds
        plain = body.replace("\\'", "'")
        if body.count('"') > plain.count("'"):
            return text
        return f'{prefix}"{plain.replace(chr(34), chr(92) + chr(34))}"'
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
