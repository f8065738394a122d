"""Converts resolved annotations to source code.

Unions are written with ``|``, `typing` generics as their built-in equivalents, and aliases and NewTypes by name.
`layout` handles line breaks and `names` chooses names.
"""

import dataclasses
import types
import typing
from collections.abc import Sequence
from typing import Any, NewType

from rpcfw._core.hints import Subscript, is_alias, subscript_of
from rpcfw._core.references import is_reference
from rpcfw_codegen.aliases import Alias
from rpcfw_codegen.defaults import literal
from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.import_paths import Homes, origin_of
from rpcfw_codegen.layout import Either, Node, subscript
from rpcfw_codegen.names import Names


def annotation(
    hint: Any, names: Names, homes: Homes, aliases: Sequence[Alias] = (), *, blocking: bool = False
) -> Node:
    """Convert a type annotation to source code.

    Args:
        hint: A resolved annotation, including any ``Annotated`` metadata.
        names: Records the names that the source refers to.
        homes: The modules whose globals the annotation may use.
        aliases: The aliases from the original annotation, which are preserved.
        blocking: Write references as ``Any``, because a blocking client's references do not have the interface's
            async methods.
    """
    return _Writer(names, homes, aliases, blocking).node(hint)


@dataclasses.dataclass(frozen=True, slots=True)
class _Writer:
    names: Names
    homes: Homes
    aliases: Sequence[Alias]
    blocking: bool

    def node(self, hint: Any) -> Node:
        if hint is None or hint is types.NoneType:
            return "None"
        if hint is Ellipsis:
            return "..."
        if is_reference(hint):
            interface = self.names.refer("typing", "Any") if self.blocking else self._name(hint.interface)
            return subscript(f"{self.names.refer('rpcfw')}.Ref", [interface])
        if generic := getattr(hint, "__pydantic_generic_metadata__", {}).get("origin"):
            arguments = hint.__pydantic_generic_metadata__["args"]
            return subscript(self._name(generic), map(self.node, arguments))
        if isinstance(hint, type) and not isinstance(hint, types.GenericAlias):
            return self._name(hint)
        if isinstance(hint, NewType) or (is_alias(hint) and subscript_of(hint) is None):
            return self._name(hint)
        for alias in self.aliases:
            if type(alias.value) is type(hint) and alias.value == hint:
                return self.names.refer(*alias.origin)
        return self._parametrised(hint)

    def _parametrised(self, hint: Any) -> Node:
        match subscript_of(hint):
            case Subscript(typing.Annotated, (inner, *metadata)):
                return self._annotated(inner, metadata)
            case Subscript(typing.Literal, values):
                return subscript(self.names.refer("typing", "Literal"), map(self._literal, values))
            case Subscript(typing.Union | types.UnionType, members):
                return Either(tuple(map(self.node, members)))
            case Subscript(head, ()):
                return subscript(self._name(head), ["()"]) if head is tuple else self._name(head)
            case Subscript(head, arguments):
                return subscript(self._name(head), map(self.node, arguments))
        name = getattr(hint, "__name__", "")
        if not isinstance(hint, typing.TypeVar) and name in typing.__all__ and getattr(typing, name) is hint:
            return self.names.refer("typing", name)
        if isinstance(hint, typing.TypeVar):
            raise CodegenError(
                f"cannot generate code for {self.homes[0]} because the type variable {hint.__name__} is "
                "unbound; specify a concrete type in the base class, as in `class Users(Store[User], "
                "Protocol)`"
            )
        raise CodegenError(
            f"{self.homes[0]} uses the type {hint!r}, which the code generator does not support; define a "
            "module-level alias for the type, or report a bug that includes the annotation"
        )

    def _name(self, thing: Any) -> str:
        return self.names.refer(*origin_of(thing, self.homes))

    def _literal(self, value: Any) -> Node:
        text = literal(value, self.names, self.homes)
        if text is None:
            raise CodegenError(
                f"{self.homes[0]} uses Literal[{value!r}], but this value cannot be represented in generated "
                "code"
            )
        return text

    def _annotated(self, hint: object, metadata: Sequence[object]) -> Node:
        """Return the source of an ``Annotated`` type, omitting metadata that cannot be represented as code."""
        inner = self.node(hint)
        kept = [text for item in metadata if (text := self._metadata(item)) is not None]
        if not kept:
            return inner
        return subscript(self.names.refer("typing", "Annotated"), [inner, *kept])

    def _metadata(self, item: Any) -> str | None:
        """Return the source of an ``Annotated`` metadata item, such as ``Meta(gt=0)``, or None if it is unsupported."""
        if (text := literal(item, self.names, self.homes)) is not None:
            return text
        # `msgspec.Meta` is not a dataclass, but lists its arguments with this method.
        describe = getattr(item, "__rich_repr__", None)
        if describe is not None:
            pairs = list(describe())
            given = {pair[0]: pair[1] for pair in pairs if isinstance(pair, tuple) and len(pair) == 2}
            if len(given) != len(pairs):
                return None
        elif dataclasses.is_dataclass(item) and not isinstance(item, type):
            given = {
                field.name: getattr(item, field.name) for field in dataclasses.fields(item) if field.init
            }
        else:
            return None
        try:
            if type(item)(**given) != item:
                return None
            head = origin_of(type(item), self.homes)
        except CodegenError, TypeError, ValueError:
            return None
        values = {name: literal(value, self.names, self.homes) for name, value in given.items()}
        if None in values.values():
            return None
        return f"{self.names.refer(*head)}({', '.join(f'{name}={value}' for name, value in values.items())})"
