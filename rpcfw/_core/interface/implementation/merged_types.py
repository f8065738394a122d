"""Adds the constraints and validators of an implementation's annotation to the type that the interface declares."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import datetime
import enum
import inspect
import types
from collections.abc import Callable, Iterable
from typing import Annotated, Any, Literal, Union

from rpcfw._core.hints import (
    ARRAYS,
    MAPS,
    SETS,
    UnresolvedAnnotation,
    aliased,
    is_alias,
    parts_of,
    rebuilt,
    without_annotations,
)
from rpcfw._core.hints.shape import class_kind_of
from rpcfw._core.interface.constraints import constraints_in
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
"""pydantic's classes that stand for a built-in type with a constraint."""
_MAX_DEPTH = 8
"""Stops the expansion of recursive aliases."""


def merged_type(declared: Any, own: Any, report: Callable[[str], None], depth: int = 0) -> Any:
    """Return `declared` with the metadata of `own`.

    `report` is called with the name of each part of `own` that is stricter than the result.
    """
    if own is Any or declared is ... or own == declared or depth > _MAX_DEPTH:
        return declared
    (inner, notes), (other, others) = _unwrapped(declared), _unwrapped(own)
    members, candidates = _members(inner), _members(other)
    if others and not any(_includes(each, member) for each in candidates for member in members):
        report(label(own))
        return declared
    if len(members) > 1 and len(candidates) == 1:  # the constraints only apply to one member
        candidates = (Annotated[(other, *rules)] if (rules := [*filter(_is_rule, others)]) else other,)
        others = [note for note in others if not _is_rule(note)]
    known = [*notes, *(note for each in members for note in _unwrapped(each)[1])]
    added: list[Any] = []
    for note in others:  # a repeated constraint also applies to the output of a new validator
        if _is_new(note, known, report) or (_limited(note) and any(map(_replaces_output, added))):
            added.append(note)
    added = [_SecondCheck(_without_items(inner), note) if _overlaps(note, known) else note for note in added]
    for note in others:  # its constraints were dropped or moved above, but its source still applies
        if _source(note) and _overlaps(note, known) and _source(note) not in map(_source, known):
            added.append(copy.copy(note))
            added[-1].metadata = []
    # msgspec would reject it.
    if len(members) == 1 and (inner in (Any, object) or (inner, other) == (int, float)):
        cls = int if inner is int else _without_items(other)
        added = [_SecondCheck(cls, note) if type(note).__module__ == "msgspec" else note for note in added]
    merged = inner
    if len(members) > 1 or len(candidates) > 1:
        parts = []
        for member in members:
            noted = Annotated[(member, *notes)] if notes else member
            part = merged_type(noted, _counterpart(member, candidates, report), report, depth + 1)
            parts.append(member if part is noted else _without(part, notes))
        merged = rebuilt(inner, tuple(parts)) if len(parts) > 1 else parts[0]
    elif (
        _class_of(other) is tuple is not _class_of(inner) and ... not in parts_of(other) and _has_rules(other)
    ):
        report(label(other))
    elif (ours := parts_of(inner)) and (theirs := parts_of(other)):
        pairs = zip(
            ours,
            [theirs[0]] * len(ours)
            if theirs[1:] in ((), (...,)) and _class_of(inner) is tuple
            else (*theirs, *[Any] * len(ours)),
            strict=False,
        )
        merged = rebuilt(inner, tuple(merged_type(*pair, report, depth + 1) for pair in pairs))
    elif _is_stricter(other, inner):
        if _class_of(other) is Literal or label(other).endswith(_REFINEMENTS):
            added.insert(0, _SecondCheck(other))
        else:
            report(label(other))
    if merged == inner and not added:
        return declared
    return Annotated[(merged, *notes, *added)] if notes or added else merged


def _replaces_output(note: Any) -> bool:
    return hasattr(note, "func") and type(note).__name__ != "BeforeValidator"


def copied_type(declared: Any, merged: Any, is_changed: bool = False, depth: int = 0) -> Any:
    """Return the type for copies of a validated value, which an added validator may have moved out of its limits."""
    if (merged == declared and not is_changed) or declared is ... or depth > _MAX_DEPTH:
        return declared
    (inner, notes), (other, others) = _unwrapped(declared), _unwrapped(merged)
    is_changed = is_changed or any(hasattr(note, "func") and note not in notes for note in others)
    ours, theirs = parts_of(inner), parts_of(other)
    pairs = zip(ours, theirs if len(ours) == len(theirs) else ours, strict=True)
    parts = tuple(copied_type(*pair, is_changed, depth + 1) for pair in pairs)
    kept = [note for note in notes if not (is_changed and _limited(note))]
    if parts != tuple(ours):
        inner = rebuilt(inner, parts)
    elif len(kept) == len(notes):
        return declared
    return Annotated[(inner, *kept)] if kept else inner


def _unwrapped(hint: Any) -> tuple[Any, list[Any]]:
    inner, notes = without_annotations(hint)
    with contextlib.suppress(UnresolvedAnnotation):
        if is_alias(inner):
            inner, others = _unwrapped(aliased(inner))
            notes = others + notes
    return inner, notes


def _without(hint: Any, notes: list[Any]) -> Any:
    inner, found = without_annotations(hint)
    kept = [note for note in found if not any(note is each for each in notes)]
    return Annotated[(inner, *kept)] if kept else inner


def _members(hint: Any) -> tuple[Any, ...]:
    node = node_of(hint)
    return parts_of(hint) if isinstance(node, UnionNode) and node.wrapped is None else (hint,)


def _class_of(hint: Any) -> Any:
    """Return the class of a type, `Literal`, `Union`, or the annotation itself if it has no class, as for `Any`."""
    match node := node_of(hint):
        case Choice(is_literal=True):
            return Literal
        case UnionNode():
            return Union
    return node.inner if node.cls is object else node.cls


def _counterpart(member: Any, candidates: tuple[Any, ...], report: Callable[[str], None]) -> Any:
    """Return the member of the implementation's union that corresponds to one of the interface's, or `Any`."""
    choices = [each for each in candidates if each is not types.NoneType and _includes(each, member)]
    if member is types.NoneType or member in candidates:
        return Any
    if _class_of(member) is not str and Literal not in map(_class_of, choices):
        choices = [each for each in choices if _class_of(each) is _class_of(member)] or choices
    if len(choices) == 1:
        return choices[0]
    notes = [note for each in choices for note in _unwrapped(each)[1]]
    is_repeatable = not any(hasattr(note, "func") or type(note).__module__ == "msgspec" for note in notes)
    if choices and is_repeatable and _class_of(member) in (str, int, float):
        return Annotated[_class_of(member), _SecondCheck(Union[tuple(choices)])]  # noqa: UP007  # a tuple of members
    if any(
        _has_rules(each) or _is_stricter(each, member) for each in candidates if each is not types.NoneType
    ):
        report(" | ".join(map(label, candidates)))
    return Any


def _has_rules(hint: Any, depth: int = 0) -> bool:
    """Return whether a type has metadata or a message class at any depth."""
    inner, notes = _unwrapped(hint)
    is_checked = (
        notes
        or class_kind_of(inner)
        or isinstance(inner, enum.EnumType)
        or hasattr(inner, "__get_pydantic_core_schema__")
    )
    return bool(is_checked) or (
        depth < _MAX_DEPTH and any(_has_rules(part, depth + 1) for part in parts_of(inner))
    )


def _includes(own: Any, declared: Any) -> bool:
    """Return whether the metadata of the implementation's type can apply to the values of the interface's."""
    ours, theirs = _class_of(declared), _class_of(own)
    if Any in (ours, theirs) or ours is theirs:
        return True
    if Literal in (ours, theirs):
        literal, cls = (own, ours) if theirs is Literal else (declared, theirs)
        values = node_of(literal).arguments
        classes = (int, float) if cls is float else getattr(cls, "__mro__", ())
        return any(type(each) in classes or cls is object for each in values)
    if label(theirs).endswith(_REFINEMENTS):
        return ours in ((str,) if label(theirs).endswith("Str") else (datetime.date, datetime.datetime))
    groups = ((int, float), (*ARRAYS, *SETS, tuple, Iterable), MAPS)
    is_similar = any(ours in group and theirs in group for group in groups)
    return is_similar or theirs in getattr(ours, "__mro__", ())


def _is_stricter(own: Any, declared: Any) -> bool:
    """Return whether a type, such as a `Literal` or `EmailStr`, validates more than the interface's type."""
    if _class_of(own) is Literal:
        allowed = set(node_of(own).arguments)
        return _class_of(declared) is not Literal or not allowed.issuperset(node_of(declared).arguments)
    if own == declared or is_reference(declared) or own in getattr(_class_of(declared), "__mro__", ()):
        return False
    is_class = isinstance(own, type) and not inspect.isabstract(own) and not _includes(own, declared)
    return is_class or _has_rules(own)


def _is_rule(note: Any) -> bool:
    return (
        type(note).__module__ == "msgspec"
        or bool(_limited(note))
        or hasattr(note, "__get_pydantic_core_schema__")
    )


def _is_new(note: Any, known: list[Any], report: Callable[[str], None]) -> bool:
    if _identity(note) in map(_identity, known):
        return False
    if type(note).__name__ in _ENCODINGS:
        report(type(note).__name__)
        return False
    return True


def _overlaps(note: Any, known: list[Any]) -> bool:
    """Return whether a constraint would replace one of `known`, as in pydantic, or be rejected, as in msgspec."""
    return any(_limited(note) & _limited(each) for each in known)


def _limited(note: Any) -> set[str]:
    """Return the names of the constraints in an annotation, without distinguishing inclusive bounds."""
    parts = inner if isinstance(inner := getattr(note, "metadata", None), list) else [note]
    return {
        {"ge": "gt", "le": "lt"}.get(name, name)
        for part in parts
        for name in (*constraints_in([part]), "max_digits", "decimal_places", "strict", "allow_inf_nan")
        if getattr(part, name, None) is not None
    }


@dataclasses.dataclass(frozen=True, slots=True)
class _SecondCheck:
    """An annotation that makes pydantic check a validated value against another type and its constraint."""

    hint: Any
    note: Any = None

    def __get_pydantic_core_schema__(self, source: Any, handler: Any) -> Any:
        second = handler.generate_schema(Annotated[self.hint, self.note])
        if type(self.note).__module__ == "msgspec":  # pydantic ignores it, but uses the same names
            second = {**second, **constraints_in([self.note]), "regex_engine": "python-re"}
            if self.note.tz is not None:
                second["tz_constraint"] = "aware" if self.note.tz else "naive"
        second = {
            "type": "function-wrap",
            "function": {"type": "no-info", "function": _keep_class},
            "schema": second,
        }
        return {"type": "chain", "steps": [handler(source), {"type": "nullable", "schema": second}]}


def _keep_class(value: Any, validate: Callable[[Any], Any]) -> Any:
    return result if type(result := validate(value)) is type(value) else value


def _without_items(hint: Any) -> Any:
    """Return a type without its metadata and item types, which must not be validated twice."""
    classes = [_class_of(each) for each in _members(hint) if each is not types.NoneType]
    if len(classes) > 1:
        return Any
    return list if classes[0] in ARRAYS else dict if classes[0] in MAPS else classes[0]


def _identity(note: Any) -> Any:
    """Return a value that is equal for two copies of an annotation, so that a repeated validator runs once."""
    if (function := getattr(note, "func", None)) is not None:
        return type(note), equivalence_key(function)
    if repr(note) == object.__repr__(note):
        return type(note), equivalence_key(object.__getstate__(note))
    return repr(getattr(note, "metadata", None) or note)  # the description of a `Field` does not matter


def _source(note: Any) -> Any:
    """Return what one of FastAPI's parameter markers says about the place of its value, or None for other notes."""
    is_marker = type(note).__module__ == "fastapi.params"
    return (type(note), note.alias, getattr(note, "embed", None)) if is_marker else None
