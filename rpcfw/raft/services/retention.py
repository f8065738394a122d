"""Keeps the corrections of removed attributes, and applies them if the attributes return.

A removed attribute stays as it was, while the others change. So a correction that shares an object between them may
only write to the attributes that were removed with it. It reads the others, even if a later deploy removes them too.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Set
from itertools import groupby
from typing import Any, NamedTuple

from rpcfw.raft.services import values
from rpcfw.raft.services.corrections import SHARED, Correction, Place
from rpcfw.raft.services.private_attributes.declarations import private_names, private_type
from rpcfw.raft.services.private_attributes.loading import StateCorrector
from rpcfw.raft.services.relocation import PRIVATE, is_private


class _Retention(NamedTuple):
    """The data of a `SHARED` correction that is kept for removed attributes.

    Attributes:
        targets: the attributes that the correction may write to.
        class_name: the class of `copy`.
        copy: the encoded object, if a target only refers to it in a private attribute, and so has no copy of its own.
    """

    targets: list[str]
    class_name: str = ""
    copy: bytes | None = None


def _retention_of(correction: Correction, kept: Container[str]) -> _Retention:
    """Return a correction's data, with only those targets that the snapshot keeps as removed attributes."""
    kind, data, places = correction
    if kind == SHARED and data:
        retention = _Retention(*data)
    else:
        retention = _Retention(sorted(_attributes_in(places)))
    return retention._replace(targets=[name for name in retention.targets if name in kept])


def _attributes_in(places: list[Place]) -> set[str]:
    return {place[0] for place in places}


def unexpired(corrections: list[Correction], present: Set[str], kept: Set[str]) -> list[Correction]:
    """Omit the corrections that were only kept for attributes that the snapshot no longer keeps.

    Their other places date from an earlier snapshot, and may now hold unrelated objects.
    """
    remaining = []
    for correction in corrections:
        kind, data, places = correction
        was_kept = kind == SHARED and data is not None
        is_current = not was_kept and _attributes_in(places) <= present
        if is_current or _retention_of(correction, kept).targets:
            remaining.append(correction)
    return remaining


class RetainingCorrector(StateCorrector):
    """Also applies the corrections of attributes that the snapshot's writer had removed."""

    def _apply_stored(self, corrections: list[Correction]) -> None:
        outdated = [each for each in corrections if not self._is_current(each[2])]
        super()._apply_stored([each for each in corrections if self._is_current(each[2])])
        self.apply(each for each in outdated if each[0] != SHARED)
        kept = self._outdated
        shared = [(_retention_of(each, kept), each[2]) for each in outdated if each[0] == SHARED]
        # The latest removal comes first. Its attributes are then the current ones for those removed before.
        for targets, group in groupby(shared, lambda each: each[0].targets):
            self._outdated = targets
            objects = []
            for retention, places in group:
                self._restore_outdated_references(places, retention)
                objects.append(places)
            self._share(objects)
        self._outdated = kept

    def _restore_outdated_references(self, places: list[Place], retention: _Retention) -> None:
        """Give the private attributes in the targets the object that they referred to."""
        references = [place for place in places[1:] if is_private(place) and self._is_outdated(place)]
        references = [place for place in references if self._exists(place[:-2])]
        if not references:
            return
        source = self._find_source(places, retention)
        if source is None:
            source = self._restore_copy(references, retention)
        if source is not None:
            for place in references:
                self._restore(place, SHARED, source)

    def _find_source(self, places: list[Place], retention: _Retention) -> Place | None:
        """Return a place that still has the object."""
        first, *others = places
        stored = [first, *(place for place in others if not is_private(place))]
        for place in filter(self._is_outdated, stored):
            if self._exists(place):
                return place
        if not self._exists(first):
            return None
        # A path with an index, such as `orders[0]`, may now lead to a different object.
        if self._has_index(first) and _encoded(self._get(first)) != retention.copy:
            return None
        return first

    def _restore_copy(self, references: list[Place], retention: _Retention) -> Place | None:
        """Decode the object's copy into one private attribute, and return its place. Raises `ValueError`."""
        for place in references:
            model = self._get(place[:-2])
            name = place[-1]
            if retention.copy is None or name not in private_names(type(model)):
                continue
            problem = ValueError(
                f"the private attribute {type(model).__name__}.{name} refers to a {retention.class_name} that has "
                f"moved since {place[0]} was removed; annotate it with that class, or remove it to discard its values"
            )
            try:
                value = values.decode(name, private_type(model, name), retention.copy)
            except ValueError as error:
                raise problem from error
            if type(value).__name__ != retention.class_name:
                raise problem
            getattr(model, PRIVATE)[name] = value
            return place
        return None

    def retained(self, corrections: list[Correction], removed: Set[str]) -> list[Correction]:
        """Return the corrections of the attributes that this version lacks, for its next snapshot."""
        remaining: list[Correction] = []
        for correction in corrections if removed else ():
            kind, data, places = correction
            retention = _retention_of(correction, self._outdated)
            previous = retention.targets or sorted(_attributes_in(places))
            retention = retention._replace(targets=[name for name in previous if name in removed])
            if not retention.targets:
                continue
            if kind == SHARED:
                # These attributes still have the object, but can change from now on.
                holders = (place for place in places if place[0] in previous and place[0] not in removed)
                is_referred_to = any(is_private(place) and place[0] in removed for place in places)
                if is_referred_to and retention.copy is None:
                    retention = self._with_copy(retention, holders)
                data = [*retention]
            remaining.append((kind, data, places))
        return remaining

    def _with_copy(self, retention: _Retention, holders: Iterable[Place]) -> _Retention:
        for place in filter(self._exists, holders):
            value = self._get(place)
            return retention._replace(class_name=type(value).__name__, copy=_encoded(value))
        return retention


def _encoded(value: object) -> bytes | None:
    try:
        return bytes(values.encode("value", Any, value))
    except ValueError:  # a shared object may be of any class
        return None
