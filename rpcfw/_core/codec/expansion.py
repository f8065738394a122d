"""Expands type aliases that msgspec does not support, such as recursive aliases."""

# msgspec does not support the aliases of typing_extensions either.
# A recursive alias is expanded for a few levels and then replaced with a placeholder class. When msgspec reaches the
# placeholder, `read_deeper` continues with a new expansion. This validates JSON-like values of any depth at msgspec's
# speed.

from __future__ import annotations

import contextlib
import functools
import math
import threading
from collections.abc import Callable, Iterator
from typing import Any, get_origin

import msgspec

from rpcfw._core.codec.dataclass_unions import Choose, chooser_of, joins_dataclasses
from rpcfw._core.codec.pydantic_types import adapter_of, holds_foreign, is_foreign
from rpcfw._core.codec.structure import AnyInstance, fields_of, is_union, parts_of, remembered, unqualified
from rpcfw._core.hints import aliased, annotations_of, class_hints, is_alias, rebuilt, set_annotations
from rpcfw._core.hints import parts_of as parts_in
from rpcfw._core.hints.shape import Sort, sort_of

_MAX_EXPANDED_REFERENCES = 64
"""A recursive alias is expanded until its last level would contain this many references to itself."""
_READ_BY_MSGSPEC: tuple[Sort, ...] = ("dataclass", "struct", "typed dict", "named tuple")

Hook = Callable[[Any, Any], Any]


class Deeper(metaclass=AnyInstance):
    """A placeholder for the part of a recursive alias that has not been expanded yet, or for a union of dataclasses."""

    # Every value counts as an instance of this class, because msgspec calls `isinstance` on the decode hook's result.

    declared: Any
    choose: Choose | None = None


class Adapted(metaclass=AnyInstance):
    """A placeholder for a type that msgspec cannot decode. The decode hook passes such values to pydantic."""

    __pydantic_validator__: Any
    declared: Any


@remembered
def adapted(declared: Any) -> Any:
    """Return the placeholder class for a type that pydantic decodes. Raises TypeError if the type is unsupported."""
    known = {"__pydantic_validator__": adapter_of(declared).validator, "declared": declared}
    return type("Adapted", (Adapted,), known)


def expanded(declared: Any, around: tuple[Any, ...] = ()) -> Any:
    """Expand the type aliases in an annotation so that msgspec can decode it."""
    # Types that only pydantic supports are replaced with placeholder classes. `around` holds the aliases that are
    # currently being expanded.
    if is_foreign(declared) and unqualified(declared) is declared:
        return adapted(declared)
    if is_alias(declared):
        if around.count(declared) >= _levels_of(declared):
            return _deeper(declared)
        return _spelled_out(declared, around)
    if joins_dataclasses(declared):
        return _deeper(declared)
    parts = tuple(expanded(part, around) for part in parts_in(declared))
    if is_union(declared) and any(isinstance(part, type) and issubclass(part, Deeper) for part in parts):
        return _deeper(declared)  # msgspec cannot handle a placeholder in a union
    return rebuilt(declared, parts)


@functools.lru_cache(maxsize=4096)
def _spelled_out(alias: Any, around: tuple[Any, ...]) -> Any:
    return expanded(aliased(alias), (*around, alias))


@functools.lru_cache(maxsize=4096)
def _levels_of(alias: Any) -> int:
    seen: list[Any] = []

    def occurrences(declared: Any) -> int:
        if declared == alias and seen:
            return 1
        if is_alias(declared):
            if declared in seen:
                return 0
            seen.append(declared)
            declared = aliased(declared)
        return sum(map(occurrences, parts_in(declared)))

    return int(math.log(_MAX_EXPANDED_REFERENCES, max(occurrences(alias), 2))) or 1


@functools.lru_cache(maxsize=4096)
def _deeper(declared: Any) -> Any:
    choose = chooser_of(declared) if joins_dataclasses(declared) else None
    return type("Deeper", (Deeper,), {"declared": declared, "choose": choose})


class _DeeperError(ValueError):
    """A validation error in a nested part of a recursive alias. msgspec adds the field path to this error."""

    # errors: The `errors` method of pydantic's `ValidationError`, if a model was invalid.

    def __init__(self, error: msgspec.ValidationError) -> None:
        super().__init__(str(error).replace("`$[0]", "`$"))  # remove the index of the holder's only field
        self.errors = getattr(error.__cause__, "errors", None)


def read_deeper(stand_in: type[Deeper], value: Any, hook: Hook, *, str_keys: bool = False) -> Any:
    """Validate deeply nested data against a recursive type alias.

    Raises ValueError if the data is invalid.
    """
    declared = stand_in.declared if stand_in.choose is None else stand_in.choose(value)
    try:
        holder: Any = msgspec.convert((value,), _holder(declared, hook), dec_hook=hook, str_keys=str_keys)
    except msgspec.ValidationError as error:
        raise _DeeperError(error) from error
    return holder.value


@functools.lru_cache(maxsize=4096)
def _holder(declared: Any, hook: Hook) -> type[msgspec.Struct]:
    """Wrap a type in a `msgspec.Struct` with a single field.

    This improves performance, because msgspec caches type information only for classes.
    """
    holder = msgspec.defstruct("Holder", [("value", expanded(declared))], array_like=True)
    decoder_of(holder, hook)
    return holder


def decoder_of(declared: Any, hook: Hook, decoder: Callable[..., Any] = msgspec.msgpack.Decoder) -> Any:
    """Create a msgspec decoder for a type that may contain aliases, including in the fields of classes."""
    # the Structs for the arguments of different methods often share the types of their fields
    parts = [field.type for field in fields_of(declared)] if sort_of(declared) == "struct" else [declared]
    if not any(map(holds_foreign, parts)):
        with contextlib.suppress(
            TypeError, RecursionError
        ):  # the type contains an unsupported or recursive alias
            return decoder(declared, dec_hook=hook)
    with _without_aliases(declared):
        return decoder(expanded(declared), dec_hook=hook)


_replacing = threading.Lock()


@contextlib.contextmanager
def _without_aliases(declared: Any) -> Iterator[None]:
    """Temporarily expand the type aliases in class annotations while msgspec builds a decoder."""
    with _replacing:
        spelled_out: dict[Any, dict[str, Any]] = {}
        for part in parts_of(declared, inside=_READ_BY_MSGSPEC):
            cls = get_origin(part) or part
            if sort_of(cls) in _READ_BY_MSGSPEC:
                hints = class_hints(cls, getattr(cls, "__parameters__", ()))
                spelled_out[cls] = {name: expanded(hint) for name, hint in hints.items()}
        written = {cls: annotations_of(cls) for cls in spelled_out}
        try:
            for cls, hints in spelled_out.items():
                set_annotations(cls, hints)
            yield
        finally:
            for cls, hints in written.items():
                set_annotations(cls, hints)
