"""Enforces the annotated_types and pydantic constraints in `Annotated` metadata, which msgspec ignores.

Inside a model, pydantic enforces them itself. Elsewhere, this module passes decoded values to pydantic if their type
has constraints or validators.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, NewType, NotRequired, Required, get_args, get_origin

from msgspec import UNSET
from msgspec.structs import force_setattr

from rpcfw._core.codec.problems import PlacedError
from rpcfw._core.codec.pydantic_types import is_foreign
from rpcfw._core.codec.structure import bare, fields_of, parts_of, remembered
from rpcfw._core.hints import aliased, is_alias, rebuilt
from rpcfw._core.hints import parts_of as parts_in
from rpcfw._core.hints.shape import sort_of

Check = Callable[[Any], Any]
"""A function that validates a value and returns it, possibly modified. Raises PlacedError if the value is invalid."""
Fields = list[tuple[str, str, Check | None, "Classes"]]
"""The fields of a class, as tuples of attribute name, serialized name, validator and nested classes."""
Classes = Mapping[type, Fields]
"""Maps classes to their fields. Each parameterization of a generic class has its own list of fields."""

_MAKERS = ("annotated_types", "pydantic", "pydantic_core")


@remembered
def rules_of(declared: Any) -> Check | None:
    """Return a function that enforces a type's `Annotated` constraints and validators, or None if it has none.

    Raises TypeError if pydantic cannot build a validator for the constraints.
    """
    known: list[tuple[Any, Fields]] = []
    classes = _classes_in(declared, known)
    own = _own_rules(declared)
    if not _drop_fields_without_rules(known):
        return own

    def check(value: Any) -> Any:
        _visit(value, classes)
        return value if own is None else own(value)

    return check


def _classes_in(declared: Any, known: list[tuple[Any, Fields]]) -> Classes:
    """Find the dataclasses and Structs in a type annotation."""
    # Returns a mapping from each outermost class to its fields. Every class found, at any depth, is also added to
    # `known`.
    found: dict[type, Fields] = {}
    for part in parts_of(declared, inside=("typed dict", "named tuple")):
        cls = get_origin(part) or part
        if sort_of(cls) in ("dataclass", "struct"):
            found[cls] = _fields_in(part, known)
    return found


def _fields_in(declared: Any, known: list[tuple[Any, Fields]]) -> Fields:
    for other, fields in known:
        if other == declared:
            return fields
    fields = []
    known.append((declared, fields))  # before its fields, as the class may be recursive
    for field in fields_of(declared):
        classes = _classes_in(field.type, known)
        fields.append((field.attribute, field.name, _own_rules(field.type), classes))
    return fields


def _drop_fields_without_rules(known: list[tuple[Any, Fields]]) -> bool:
    """Remove the fields that have no constraints or validators, since they do not need to be validated.

    Returns True if any fields are left.
    """
    ruled: set[int] = set()

    def leads(field: tuple[str, str, Check | None, Classes]) -> bool:
        return field[2] is not None or any(id(inner) in ruled for inner in field[3].values())

    while found := {id(fields) for _, fields in known if any(map(leads, fields))} - ruled:
        ruled |= found
    for _, fields in known:
        fields[:] = filter(leads, fields)
    return bool(ruled)


def _visit(value: Any, classes: Classes) -> None:
    """Apply `Annotated` constraints and validators to the objects nested in a newly decoded value.

    The objects can safely be modified in place, because no other code refers to them yet.
    """
    if isinstance(value, list | tuple | set | frozenset):
        parts = [(f"[{place}]", part, classes) for place, part in enumerate(value)]
    elif isinstance(value, dict):
        parts = [(f"[{key!r}]", part, classes) for key, part in value.items()]
    else:
        parts = []
        for attribute, name, check, classes_there in classes.get(type(value), ()):
            inside = getattr(value, attribute, None)
            if check is not None and inside is not UNSET:
                inside = _within(f".{name}", check, inside)
                replace = force_setattr if hasattr(value, "__struct_fields__") else object.__setattr__
                replace(value, attribute, inside)
            parts.append((f".{name}", inside, classes_there))
    for step, part, classes_there in parts:
        _within(step, _visit, part, classes_there)


def _within(step: str, check: Callable[..., Any], *given: Any) -> Any:
    try:
        return check(*given)
    except PlacedError as error:
        raise error.within(step) from None


def _has_rules(declared: Any) -> bool:
    return any(map(_is_rule, _notes(declared)))


def _notes(declared: Any, around: tuple[Any, ...] = ()) -> Iterator[Any]:
    """Yield the `Annotated` metadata of a type and of any TypedDict or NamedTuple fields in it."""
    # `around` holds the aliases and classes that are currently being visited.
    if is_foreign(declared):  # pydantic already checked the constraints during decoding
        return
    while isinstance(declared, NewType) or is_alias(declared):
        if declared in around:
            return
        around = (*around, declared)
        declared = declared.__supertype__ if isinstance(declared, NewType) else aliased(declared)
    if get_origin(declared) is Annotated:
        yield from declared.__metadata__
        declared = get_args(declared)[0]
    if sort_of(declared) in ("typed dict", "named tuple") and declared not in around:
        for field in fields_of(declared):
            yield from _notes(field.type, (*around, declared))
    for part in get_args(declared):
        yield from _notes(part, around)


def _is_rule(note: Any) -> bool:
    if hasattr(note, "when_used"):  # it affects serialization only
        return False
    # pydantic's Field, which may have a description only
    if hasattr(note, "metadata") and hasattr(note, "annotation"):
        return bool(note.metadata)
    made_by = type(note) if not isinstance(note, type) else note
    return made_by.__module__.partition(".")[0] in _MAKERS or hasattr(note, "__get_pydantic_core_schema__")


class _Instance:
    """An annotation that makes pydantic check the class of an object without validating its fields."""

    # The fields are validated separately.

    def __init__(self, cls: type) -> None:
        self._cls = cls

    def __get_pydantic_core_schema__(self, source: Any, handler: Any) -> Any:
        from pydantic_core.core_schema import is_instance_schema

        return is_instance_schema(self._cls)


def _readable(declared: Any, around: tuple[Any, ...] = ()) -> Any:
    """Convert a type to one that pydantic supports.

    pydantic does not support msgspec Structs or, before Python 3.12, `typing.TypedDict`.
    """
    if is_foreign(declared):
        return Any
    while isinstance(declared, NewType):
        declared = declared.__supertype__
    if is_alias(declared):
        return declared
    cls = get_origin(declared) or declared
    if sort_of(cls) in ("dataclass", "struct"):
        return Annotated[Any, _Instance(cls)]
    if sort_of(cls) != "typed dict":
        return rebuilt(declared, tuple(_readable(part, around) for part in parts_in(declared)))
    if declared in around:  # it is recursive
        return dict[str, Any]
    from typing_extensions import TypedDict

    fields: dict[str, Any] = {}
    for field in fields_of(declared):
        hint = get_args(field.type)[0] if get_origin(field.type) in (Required, NotRequired) else field.type
        hint = _readable(hint, (*around, declared))
        fields[field.name] = hint if field.name in cls.__required_keys__ else NotRequired[hint]
    make: Any = TypedDict  # type checkers want literal fields in a call of TypedDict
    made = make(cls.__name__, fields)
    made.__pydantic_config__ = {"arbitrary_types_allowed": True}
    return made


def _own_rules(declared: Any) -> Check | None:
    """Return a function that checks the constraints on a type, and on its items if the type is a collection."""
    if not _has_rules(declared):
        return None
    from pydantic import ConfigDict, PydanticUserError, TypeAdapter, ValidationError
    from pydantic_core import SchemaError

    has_own = sort_of(bare(declared)) in ("typed dict", "model")
    config = None if has_own else ConfigDict(arbitrary_types_allowed=True)
    try:
        validate = TypeAdapter(_readable(declared), config=config).validate_python
    except (PydanticUserError, SchemaError) as error:
        problem = " ".join(str(error).split())
        raise TypeError(
            f"failed to build a validator for the constraints of {declared}: {problem:.300}"
        ) from error

    def check(value: Any) -> Any:
        try:
            return validate(value)
        except ValidationError as error:
            problem = error.errors()[0]
            steps = "".join(f"[{step!r}]" for step in problem["loc"])
            raise PlacedError(problem["msg"], f", got {problem['input']!r:.60}", steps) from None
        except TypeError as error:  # for example, a length constraint on a number
            raise PlacedError(
                f"a constraint in the type annotation cannot be applied to this value: {error}"
            ) from None

    return check
