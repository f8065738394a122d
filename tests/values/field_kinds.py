"""Finds the unusual kinds of field in a value, so that a run can prove that each one has arrived everywhere."""

from __future__ import annotations

from tests.values.prelude import NOT_GIVEN
from tests.values.shapes import MISTYPED

FIELD_KINDS = {
    "excluded field": lambda place: place.field and place.field.is_excluded and not place.is_optional,
    "default of another type": lambda place: place.shape is MISTYPED and place.value is not NOT_GIVEN,
    "unset sentinel": lambda place: place.value is NOT_GIVEN,
    "replaced sentinel": lambda place: (
        place.field and place.field.default == "NOT_GIVEN" and not place.is_optional
    ),
    "extended table": lambda place: "table=False" in place.shape.options,
    "iterable": lambda place: place.shape.kind == "iterable" and place.children(),
    "union as key": lambda place: place.shape.has_key_union and place.value,
}


def kinds_in(root):
    """Return the kinds in the part of a value that is sent. An excluded field counts even if it is omitted."""
    kinds = {kind for place in root.walk() for kind, applies in FIELD_KINDS.items() if applies(place)}
    if any(map(FIELD_KINDS["excluded field"], root._replace(is_response=False).walk())):
        kinds.add("excluded field")
    return kinds
