"""Adds the constraints and validators of an implementation's annotation to the type that the interface declares.

A server decodes arguments with the interface's types. If the interface declares `count: int` and the class writes
`count: Annotated[int, Field(gt=0)]`, that constraint would be ignored unless the two types were merged.

Names in this module:

- `declared` is the interface's annotation.
- `implemented` is the implementation's annotation.
- A "note" is one item of `Annotated` metadata.
"""

import contextlib
import copy
import datetime
import enum
import inspect
import types
from collections.abc import Callable, Iterable
from typing import Annotated, Any, Literal, NamedTuple, Union

from rpcfw._core.hints import (
    ARRAYS,
    MAPS,
    SETS,
    UnresolvedAnnotation,
    aliased,
    is_alias,
    is_protocol,
    parts_of,
    rebuilt,
    without_annotations,
)
from rpcfw._core.hints.shape import class_kind_of
from rpcfw._core.interface.constraints import SecondCheck, constraints_in
from rpcfw._core.interface.implementation.equivalence import equivalence_key
from rpcfw._core.interface.refusals import label
from rpcfw._core.references import is_reference
from rpcfw._core.tree import Choice, node_of
from rpcfw._core.tree import Union as UnionNode

_ENCODINGS = ("EncodedBytes", "EncodedStr", "Json", "ImportString", "PlainValidator", "SkipValidation")
"""pydantic's annotations that change the data that a caller must send, or replace the interface's validation."""
_REFINEMENTS = (
    "EmailStr",
    "AwareDatetime",
    "NaiveDatetime",
    "PastDate",
    "FutureDate",
    "PastDatetime",
    "FutureDatetime",
)
"""pydantic's classes that represent a built-in type with a constraint."""
_MAX_DEPTH = 8
"""Stops the expansion of recursive aliases."""

_Report = Callable[[str], None]
"""Receives the name of a part of the implementation's type that will not be enforced."""


class _Annotation(NamedTuple):
    """A type without `Annotated` and aliases, and the metadata that was around it."""

    type: Any
    notes: list[Any]


def merged_type(declared: Any, implemented: Any, report: _Report, depth: int = 0) -> Any:
    """Return `declared` with the metadata of `implemented`, or `declared` itself if `implemented` adds nothing.

    `report` is called with the name of each part of `implemented` that is stricter than the result.
    """
    # `...` occurs when this function recurses into the arguments of `tuple[int, ...]`.
    if implemented is Any or declared is ... or implemented == declared or depth > _MAX_DEPTH:
        return declared
    interface, implementation = _unwrapped(declared), _unwrapped(implemented)
    members, candidates = _members(interface.type), _members(implementation.type)
    # If the types are unrelated, as with `str` and `Annotated[int, Field(gt=0)]`, the implementation's notes cannot
    # apply to any value of the interface's type. Report the annotation as not enforced.
    if implementation.notes and not any(
        _can_apply_to(each, member) for each in candidates for member in members
    ):
        report(label(implemented))
        return declared
    if len(members) > 1 and len(candidates) == 1:
        # The implementation names one member of a union, so its constraints only apply to that member.
        rules, other_notes = _split_rules(implementation.notes)
        candidates = (_annotated(implementation.type, rules),)
        implementation = _Annotation(implementation.type, other_notes)
    added = _added_notes(interface, implementation, report)
    merged = interface.type
    if len(members) > 1 or len(candidates) > 1:
        merged = _merged_union(interface, candidates, report, depth)
    elif _adds_rules_by_position(interface.type, implementation.type):
        report(label(implementation.type))
    elif pairs := _paired_arguments(interface.type, implementation.type):
        merged = rebuilt(interface.type, tuple(merged_type(*pair, report, depth + 1) for pair in pairs))
    elif _is_stricter(implementation.type, interface.type):
        if _is_refinement(implementation.type):
            added.insert(0, SecondCheck(implementation.type))
        else:
            report(label(implementation.type))
    if merged == interface.type and not added:
        return declared
    return _annotated(merged, [*interface.notes, *added])


def _split_rules(notes: list[Any]) -> tuple[list[Any], list[Any]]:
    """Return the notes that validate a value, and the remaining ones."""
    return [note for note in notes if _is_rule(note)], [note for note in notes if not _is_rule(note)]


def _added_notes(interface: _Annotation, implementation: _Annotation, report: _Report) -> list[Any]:
    """Return the notes to append to the interface's, so that those of the implementation are enforced too."""
    members = _members(interface.type)
    known = [*interface.notes, *(note for each in members for note in _unwrapped(each).notes)]
    added = [
        SecondCheck(_without_items(interface.type), note) if _overlaps(note, known) else note
        for note in _new_notes(implementation.notes, known, report)
    ]
    # A FastAPI marker such as `Query(gt=0)` holds both a constraint and the source of the value. If the marker was
    # dropped or wrapped above because of its constraint, add a copy that only names the source.
    for note in implementation.notes:
        if (
            _request_source(note)
            and _overlaps(note, known)
            and _request_source(note) not in map(_request_source, known)
        ):
            source_only = copy.copy(note)
            source_only.metadata = []
            added.append(source_only)
    # msgspec rejects its own `Meta` on `Any`, and the bounds of a float on an int, so pydantic must check those.
    if len(members) == 1 and (
        interface.type in (Any, object) or (interface.type, implementation.type) == (int, float)
    ):
        cls = int if interface.type is int else _without_items(implementation.type)
        added = [SecondCheck(cls, note) if type(note).__module__ == "msgspec" else note for note in added]
    return added


def _new_notes(notes: list[Any], known: list[Any], report: _Report) -> list[Any]:
    """Return the notes that do not merely repeat a known one."""
    new: list[Any] = []
    for note in notes:
        # A repeated constraint is kept after a new validator, because it must also hold for that validator's output.
        if _is_new(note, known, report) or (_constraint_names(note) and any(map(_replaces_output, new))):
            new.append(note)
    return new


def _merged_union(interface: _Annotation, candidates: tuple[Any, ...], report: _Report, depth: int) -> Any:
    """Merge each member of the interface's type with its counterpart among the implementation's members."""
    parts = []
    for member in _members(interface.type):
        # The member temporarily gets the notes of the whole union, so that they are not added a second time.
        noted = _annotated(member, interface.notes)
        part = merged_type(noted, _counterpart(member, candidates, report), report, depth + 1)
        parts.append(member if part is noted else _without(part, interface.notes))
    return rebuilt(interface.type, tuple(parts)) if len(parts) > 1 else parts[0]


def _adds_rules_by_position(declared: Any, implemented: Any) -> bool:
    """Return whether `implemented` is a fixed-length tuple with rules, which a type such as a list cannot take."""
    is_fixed_tuple = _class_of(implemented) is tuple and ... not in parts_of(implemented)
    return is_fixed_tuple and _class_of(declared) is not tuple and _may_validate(implemented)


def _paired_arguments(declared: Any, implemented: Any) -> list[tuple[Any, Any]]:
    """Pair each type argument of `declared` with that of `implemented`. Return [] unless both have arguments."""
    declared_parts, implemented_parts = parts_of(declared), parts_of(implemented)
    if not (declared_parts and implemented_parts):
        return []
    has_one_item_type = implemented_parts[1:] in ((), (...,))  # as in `list[int]` and `tuple[int, ...]`
    if has_one_item_type and _class_of(declared) is tuple:
        return [(each, implemented_parts[0]) for each in declared_parts]
    padding = [Any] * len(declared_parts)
    return list(zip(declared_parts, [*implemented_parts, *padding], strict=False))


def _is_refinement(hint: Any) -> bool:
    """Return whether a type only restricts the values of a built-in type."""
    return _class_of(hint) is Literal or label(hint).endswith(_REFINEMENTS)


def _has_function(note: Any) -> bool:
    """Return whether a note runs user code, as pydantic's validators and serializers do."""
    return hasattr(note, "func")


def _replaces_output(note: Any) -> bool:
    return _has_function(note) and type(note).__name__ != "BeforeValidator"


def copied_type(declared: Any, merged: Any, has_validator: bool = False, depth: int = 0) -> Any:
    """Return the type with which a validated argument is copied, for example to another process.

    The result is based on `declared`, so that the implementation's validators do not run again. A validator may have
    turned 1 into 0 although the interface requires `gt=0`, and the copy would then fail. Constraints are therefore
    removed from each part of the type that the implementation adds a validator to. `has_validator` is true if
    an enclosing type has an added validator.
    """
    if (merged == declared and not has_validator) or declared is ... or depth > _MAX_DEPTH:
        return declared
    inner, notes = _unwrapped(declared)
    merged_inner, merged_notes = _unwrapped(merged)
    has_validator = has_validator or any(_has_function(note) and note not in notes for note in merged_notes)
    declared_parts, merged_parts = parts_of(inner), parts_of(merged_inner)
    pairs = zip(
        declared_parts,
        merged_parts if len(declared_parts) == len(merged_parts) else declared_parts,
        strict=True,
    )
    parts = tuple(copied_type(*pair, has_validator, depth + 1) for pair in pairs)
    kept = [note for note in notes if not (has_validator and _constraint_names(note))]
    if parts != tuple(declared_parts):
        inner = rebuilt(inner, parts)
    elif len(kept) == len(notes):
        return declared
    return _annotated(inner, kept)


def _unwrapped(hint: Any) -> _Annotation:
    inner, notes = without_annotations(hint)
    with contextlib.suppress(UnresolvedAnnotation):
        if is_alias(inner):
            inner, others = _unwrapped(aliased(inner))
            notes = others + notes
    return _Annotation(inner, notes)


def _annotated(hint: Any, notes: list[Any]) -> Any:
    return Annotated[(hint, *notes)] if notes else hint


def _without(hint: Any, notes: list[Any]) -> Any:
    inner, found = without_annotations(hint)
    kept = [note for note in found if not any(note is each for each in notes)]
    return _annotated(inner, kept)


def _members(hint: Any) -> tuple[Any, ...]:
    """Return the members of a bare union, or else the type itself."""
    node = node_of(hint)
    # A union inside `Annotated`, an alias or a NewType also has a `UnionNode`, but counts as a single member.
    return parts_of(hint) if isinstance(node, UnionNode) and node.wrapped is None else (hint,)


def _class_of(hint: Any) -> Any:
    """Return the class of a type, `Literal`, `Union`, or the annotation itself if it has no class, as for `Any`."""
    match node := node_of(hint):
        case Choice(is_literal=True):
            return Literal
        case UnionNode():
            return Union
    return node.inner if node.cls is object else node.cls


def _counterpart(member: Any, candidates: tuple[Any, ...], report: _Report) -> Any:
    """Return the member of the implementation's union that corresponds to one of the interface's, or `Any`."""
    choices = [each for each in candidates if each is not types.NoneType and _can_apply_to(each, member)]
    if member is types.NoneType or member in candidates:
        return Any
    # Prefer the exact class: for the member `int`, choose `int` from `int | float`. With `PositiveInt | Literal[-1]`,
    # that would wrongly reject -1, so keep all choices if one is a Literal. Also keep all choices for `str`, because
    # one may be `EmailStr`, which accepts strings but is another class.
    if _class_of(member) is not str and Literal not in map(_class_of, choices):
        choices = [each for each in choices if _class_of(each) is _class_of(member)] or choices
    if len(choices) == 1:
        return choices[0]
    if choices and _can_check_twice(choices) and _class_of(member) in (str, int, float):
        return Annotated[_class_of(member), SecondCheck(Union[tuple(choices)])]  # noqa: UP007  # a tuple of members
    if any(
        _may_validate(each) or _is_stricter(each, member) for each in candidates if each is not types.NoneType
    ):
        report(" | ".join(map(label, candidates)))
    return Any


def _can_check_twice(choices: list[Any]) -> bool:
    """Return whether pydantic can enforce all notes of some types without running user code."""
    notes = [note for each in choices for note in _unwrapped(each).notes]
    return not any(_has_function(note) or type(note).__module__ == "msgspec" for note in notes)


def _may_validate(hint: Any, depth: int = 0) -> bool:
    """Return whether a type contains a note, a message class, an enum or a class with its own pydantic schema."""
    inner, notes = _unwrapped(hint)
    is_checked = (
        notes
        or class_kind_of(inner)
        or isinstance(inner, enum.EnumType)
        or hasattr(inner, "__get_pydantic_core_schema__")
    )
    return bool(is_checked) or (
        depth < _MAX_DEPTH and any(_may_validate(part, depth + 1) for part in parts_of(inner))
    )


def _can_apply_to(implemented: Any, declared: Any) -> bool:
    """Return whether the metadata of the implementation's type can apply to the values of the interface's."""
    declared_cls, implemented_cls = _class_of(declared), _class_of(implemented)
    if Any in (declared_cls, implemented_cls) or declared_cls is implemented_cls:
        return True
    if Literal in (declared_cls, implemented_cls):
        literal, cls = (
            (implemented, declared_cls) if implemented_cls is Literal else (declared, implemented_cls)
        )
        values = node_of(literal).arguments
        classes = (int, float) if cls is float else getattr(cls, "__mro__", ())
        return any(type(each) in classes or cls is object for each in values)
    if label(implemented_cls).endswith(_REFINEMENTS):
        # `EmailStr` refines `str`. All other refinements are dates or datetimes.
        return declared_cls in (
            (str,) if label(implemented_cls).endswith("Str") else (datetime.date, datetime.datetime)
        )
    groups = ((int, float), (*ARRAYS, *SETS, tuple, Iterable), MAPS)
    is_similar = any(declared_cls in group and implemented_cls in group for group in groups)
    return is_similar or _is_base(implemented_cls, declared_cls)


def _is_stricter(implemented: Any, declared: Any) -> bool:
    """Return whether a type, such as a `Literal` or `EmailStr`, validates more than the interface's type."""
    if _class_of(implemented) is Literal:
        allowed = set(node_of(implemented).arguments)
        return _class_of(declared) is not Literal or not allowed.issuperset(node_of(declared).arguments)
    if implemented == declared or is_reference(declared) or _is_base(implemented, _class_of(declared)):
        return False
    # If the interface declares `str` and the implementation expects `Path`, the method still receives a `str`. An
    # unrelated class therefore counts as stricter, so that it is reported. Abstract classes and protocols are
    # exempt: a `list` satisfies `Sized`, for example, without inheriting from it.
    is_unrelated_class = (
        isinstance(implemented, type)
        and not inspect.isabstract(implemented)
        and not is_protocol(implemented)
        and not _can_apply_to(implemented, declared)
    )
    return is_unrelated_class or _may_validate(implemented)


def _is_base(base: Any, cls: Any) -> bool:
    """Return whether a class inherits from a type. The MRO of a `TypedDict` omits its bases, so its keys decide."""
    if class_kind_of(base) == class_kind_of(cls) == "typed dict":
        has_keys = base.__annotations__.items() <= cls.__annotations__.items()
        return bool(has_keys and base.__required_keys__ <= cls.__required_keys__)
    return base in getattr(cls, "__mro__", ())


def _is_rule(note: Any) -> bool:
    """Return whether a note is a constraint or a validator."""
    return (
        type(note).__module__ == "msgspec"
        or bool(_constraint_names(note))
        or hasattr(note, "__get_pydantic_core_schema__")
    )


def _is_new(note: Any, known: list[Any], report: _Report) -> bool:
    if _identity(note) in map(_identity, known):
        return False
    if type(note).__name__ in _ENCODINGS:
        report(type(note).__name__)
        return False
    return True


def _overlaps(note: Any, known: list[Any]) -> bool:
    """Return whether a constraint would replace one of `known`, as in pydantic, or be rejected, as in msgspec."""
    return any(_constraint_names(note) & _constraint_names(each) for each in known)


def _constraint_names(note: Any) -> set[str]:
    """Return the names of the constraints in an annotation, without distinguishing inclusive bounds."""
    metadata = getattr(note, "metadata", None)  # pydantic's `Field` holds its constraints in this list
    parts = metadata if isinstance(metadata, list) else [note]
    return {
        {"ge": "gt", "le": "lt"}.get(name, name)
        for part in parts
        for name in (*constraints_in([part]), "max_digits", "decimal_places", "strict", "allow_inf_nan")
        if getattr(part, name, None) is not None
    }


def _without_items(hint: Any) -> Any:
    """Return a type without its metadata and item types, which must not be validated twice."""
    classes = [_class_of(each) for each in _members(hint) if each is not types.NoneType]
    if len(classes) > 1:
        return Any
    if classes[0] in ARRAYS:
        return list
    return dict if classes[0] in MAPS else classes[0]


def _identity(note: Any) -> Any:
    """Return a value that is equal for two copies of an annotation, so that a repeated validator runs once."""
    if (function := getattr(note, "func", None)) is not None:
        return type(note), equivalence_key(function)
    # The default `repr` shows an address, which differs between copies.
    if repr(note) == object.__repr__(note):
        return type(note), equivalence_key(object.__getstate__(note))
    return repr(getattr(note, "metadata", None) or note)  # the description of a `Field` does not matter


def _request_source(note: Any) -> Any:
    """Return the part of the request that a FastAPI marker such as `Query()` selects, or None for other notes."""
    is_marker = type(note).__module__ == "fastapi.params"
    return (type(note), note.alias, getattr(note, "embed", None)) if is_marker else None
