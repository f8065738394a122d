"""Keeps the corrections of removed attributes, and applies them if the attributes return.

A removed attribute stays as it was, while the others change. So a correction that shares an object between them may
only write to the attributes that were removed with it. The object may also move, for example if its list is sorted.
A member therefore holds on to it, and each snapshot records where it is now.
"""

import contextlib
from collections.abc import Callable, Container, Generator, Iterator, Set
from itertools import chain, filterfalse, groupby
from typing import Any, NamedTuple

from rpcfw.raft.services import values
from rpcfw.raft.services.corrections import (
    MISSING,
    SHARED,
    Comparison,
    Correction,
    Place,
    ValueColumn,
    are_equal,
)
from rpcfw.raft.services.private_attributes.declarations import private_names, private_type
from rpcfw.raft.services.private_attributes.loading import StateCorrector
from rpcfw.raft.services.relocation import PRIVATE, is_private, self_contained


class _Retention(NamedTuple):
    """The data of a `SHARED` correction that is kept for removed attributes.

    Attributes:
        targets: the attributes that the correction may write to.
        sources: the object's places in other attributes, when the snapshot was taken. Empty if it has left the
            state. None if they are not known, because the object could not be followed.
        may_be_newer: whether the targets were removed later than the sources, so that their copies may be newer.
        class_name: the class of `copy`.
        copy: the encoded object, if it has left the state and a private attribute in a target refers to it.
    """

    targets: list[str]
    sources: list[Place] | None = None
    may_be_newer: bool = False
    class_name: str = ""
    copy: bytes | None = None


class Retained(NamedTuple):
    """A correction of removed attributes, and the object in the current state that it shares, or `MISSING`."""

    correction: Correction
    shared: Any = MISSING


def _is_retained(correction: Correction) -> bool:
    kind, data, _ = correction
    return kind == SHARED and data is not None


def _retention_of(correction: Correction, kept: Container[str]) -> _Retention:
    """Return a correction's data, with only those targets that the snapshot keeps as removed attributes."""
    _, data, places = correction
    retention = _Retention(*data) if _is_retained(correction) else _Retention(_attributes_in(places))
    return retention._replace(targets=[name for name in retention.targets if name in kept])


def _attributes_in(places: list[Place]) -> list[str]:
    return sorted({place[0] for place in places})


def still_valid(
    corrections: list[Correction], present: Set[str], kept: Set[str], has_sources: bool
) -> list[Correction]:
    """Omit the corrections that were only kept for attributes that the snapshot no longer keeps.

    Their other places date from an earlier snapshot, and may now hold unrelated objects. So do all sources, unless
    `has_sources` says that the snapshot's writer updated them.
    """
    remaining: list[Correction] = []
    for correction in corrections:
        kind, data, places = correction
        is_retained = _is_retained(correction)
        is_current = not is_retained and all(place[0] in present for place in places)
        if is_current or _retention_of(correction, kept).targets:
            if is_retained and not has_sources:
                data = [*_Retention(*data)._replace(sources=None)]
            remaining.append((kind, data, places))
    return remaining


def updated(retained: list[Retained], state: Comparison) -> list[Correction]:
    """Return the corrections of removed attributes for a snapshot, with the current places of their objects."""
    places_by_id = state.places_of({id(each.shared) for each in retained if each.shared is not MISSING})
    corrections: list[Correction] = []
    for (kind, data, places), shared in retained:
        if shared is not MISSING:
            retention = _Retention(*data)
            current = places_by_id.get(id(shared), [])
            retention = retention._replace(sources=[*current, *(retention.sources or ())])
            if not current:
                retention = _with_copy(retention, places, shared)
            data = [*retention]
        corrections.append((kind, data, places))
    return corrections


def merged(loaded: list[Retained], previous: list[Retained], unchanged: Set[str]) -> list[Retained]:
    """Combine the corrections of a loaded snapshot with a member's previous ones.

    The member keeps its own, newer values of the `unchanged` attributes, which only its own corrections describe.
    These come first, as those of a later removal do.
    """
    if not unchanged:
        return loaded
    certain: list[Retained] = []
    assumed: list[Retained] = []
    for each in previous:
        kind, _, places = each.correction
        retention = _retention_of(each.correction, unchanged)
        if not retention.targets:
            continue
        if kind != SHARED:
            certain.append(each)
        elif each.shared is MISSING and retention.sources == []:
            certain.append(Retained((SHARED, [*retention], places)))
        else:
            # The object belongs to the replaced state and cannot be followed any further. Its copies in the targets
            # are still one object.
            copies = [place for place in places if place[0] in retention.targets and not is_private(place)]
            if retention.sources is not None and len(copies) > 1:
                certain.append(Retained((SHARED, [*_Retention(retention.targets, [])], copies)))
            if each.shared is not MISSING:
                retention = _with_copy(retention, places, each.shared)
            assumed.append(Retained((SHARED, [*retention._replace(sources=None)], places)))
    others: list[Retained] = []
    for each in loaded:
        kind, data, places = each.correction
        if kind != SHARED:
            if places[0][0] not in unchanged:
                others.append(each)
        elif (retention := _without(_Retention(*data), unchanged)).targets:
            others.append(Retained((SHARED, [*retention], places), each.shared))
    return certain + assumed + others


def _without(retention: _Retention, names: Set[str]) -> _Retention:
    targets = [name for name in retention.targets if name not in names]
    sources = retention.sources and [place for place in retention.sources if place[0] not in names]
    return retention._replace(targets=targets, sources=sources)


def _with_copy(retention: _Retention, places: list[Place], shared: object) -> _Retention:
    """Add a copy of the object if a target has none, because it only refers to it in a private attribute."""
    if any(is_private(place) and place[0] in retention.targets for place in places):
        return retention._replace(class_name=type(shared).__name__, copy=_encoded(shared))
    return retention


def _encoded(value: object) -> bytes | None:
    try:
        return bytes(values.encode("value", Any, value))
    except ValueError:  # a shared object may be of any class
        return None


def _objects_in(state: dict[str, Any]) -> dict[int, Any]:
    """Return all values in a state by their IDs, including those in private attributes."""
    found: dict[int, Any] = {}
    level: list[Any] = [state]
    while new := {id(value): value for value in level if id(value) not in found}:
        found.update(new)
        owners = [*new.values()]
        level = [value for column in ValueColumn("", owners, owners).children() for value in column.live]
        level += [getattr(owner, PRIVATE) for owner in owners if private_names(type(owner))]
    return found


class RetainingCorrector(StateCorrector):
    """Also applies the corrections of attributes that the snapshot's writer had removed."""

    def __init__(
        self,
        attributes: dict[str, Any],
        outdated: Container[str],
        has_changed: dict[str, bool],
        classes_of: Callable[[str], list[set[str]]],
    ) -> None:
        super().__init__(attributes, outdated, has_changed, classes_of)
        # The places in removed attributes that have received a newer object.
        self._replaced: set[tuple[Any, ...]] = set()
        # The private attributes that have their own copy of an object, rather than only a reference to it.
        self._stored: set[tuple[Any, ...]] = set()
        # The error for each model whose private attribute could not be restored.
        self._failures: list[tuple[Any, ValueError]] = []

    def _split(self, corrections: list[Correction]) -> tuple[list[Correction], list[Correction]]:
        """Return the corrections of current attributes, and those that were kept for removed ones."""
        current = [each for each in corrections if self._is_current(each[2])]
        return current, [each for each in corrections if not self._is_current(each[2])]

    def _apply_stored(self, corrections: list[Correction]) -> None:
        current, outdated = self._split(corrections)
        super()._apply_stored(current)
        for kind, data, places in outdated:
            if kind != SHARED:
                self._stored.add(tuple(places[0]))
                with self._deferring_failure(places):
                    self._correct(places[0], kind, data)
        self._share_outdated([each for each in outdated if each[0] == SHARED])
        # An old copy does not matter if newer objects have replaced it everywhere.
        remaining = _objects_in(self._attributes) if self._failures else {}
        for model, error in self._failures:
            if id(model) in remaining:
                raise error

    @contextlib.contextmanager
    def _deferring_failure(self, places: list[Place]) -> Generator[None]:
        try:
            yield
        except ValueError as error:
            self._failures += [(self._get(place[:-2]), error) for place in places]

    def _share_outdated(self, corrections: list[Correction]) -> None:
        kept = self._outdated
        shared = [(_retention_of(each, kept), each[2]) for each in corrections]
        # The latest removal comes first. Its attributes then count as current for those that were removed before.
        for targets, group in groupby(shared, lambda each: each[0].targets):
            self._outdated = targets
            if any(name in self._attributes for name in targets):
                objects = (self._prepare_sharing(places, retention) for retention, places in group)
                self._share([*filter(None, objects)])
        self._outdated = kept

    def _equal_places(self, places: list[Place], retention: _Retention) -> list[Place]:
        """Return an object's place, followed by those in the targets that have an equal copy of it."""
        source = next(filter(self._exists, retention.sources or ()), None)
        if source is None:
            return []
        self._certain_sources.add(tuple(source))
        shared = self._get(source)
        existing = filter(self._exists, filter(self._is_outdated, places))
        return [source, *(place for place in existing if are_equal(shared, self._get(place)))]

    def _prepare_sharing(self, places: list[Place], retention: _Retention) -> list[Place]:
        """Restore the private attributes in the targets that refer to an object. Return the places to share it in."""
        if retention.may_be_newer:
            return self._equal_places(places, retention)
        is_followed = retention.sources is not None
        references = [place for place in places[1:] if is_private(place) and self._is_outdated(place)]
        # This also omits the models that have already been replaced with current ones.
        references = [place for place in references if self._exists(place[:-1])]
        source = self._find_source(places, retention)
        if source is None:
            with self._deferring_failure(references):
                source = self._restore_copy(references, retention)
                if source is None and is_followed:
                    self._reject_lost_references(references, places)
        if source is None:
            return [] if is_followed else places
        for place in references:
            self._restore(place, SHARED, source)
        if not is_followed:
            return places
        self._certain_sources.add(tuple(source))
        return [source, *filter(self._is_outdated, places)]

    def _find_source(self, places: list[Place], retention: _Retention) -> Place | None:
        """Return a place that has the object now, or else one that has its old copy."""
        first, *others = places
        copies = [
            first,
            *(place for place in others if not is_private(place) or tuple(place) in self._stored),
        ]
        sources = retention.sources
        if sources is None:  # assume that the object has stayed, unless it was in a list
            elsewhere = filter(self._exists, filterfalse(self._is_outdated, copies))
            sources = [*filterfalse(self._has_index, elsewhere)]
        candidates = chain(filter(self._is_as_stored, sources), filter(self._is_outdated, copies))
        return next(filter(self._exists, candidates), None)

    def _put_everywhere(self, places: list[Place], source: Place, shared: Any) -> None:
        super()._put_everywhere(places, source, shared)
        if not self._is_current(places) and not self._is_outdated(source):
            self._replaced.update(map(tuple, filter(self._is_outdated, places)))

    def _is_as_stored(self, place: Place) -> bool:
        """Return False if a place in a removed attribute now leads into a newer object, which may have changed."""
        return self._replaced.isdisjoint(tuple(place[:end]) for end in range(1, len(place)))

    def _restore_copy(self, references: list[Place], retention: _Retention) -> Place | None:
        """Decode the object's copy into one private attribute, and return its place. Raises `ValueError`."""
        if retention.copy is None:
            return None
        for place in references:
            model = self._get(place[:-2])
            name = place[-1]
            if name not in private_names(type(model)):
                continue
            problem = ValueError(
                f"the private attribute {type(model).__name__}.{name} refers to a {retention.class_name} that was "
                f"deleted or replaced while {place[0]} was removed; "
                "annotate it with that class, or remove it to discard its values"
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

    def retained(self, corrections: list[Correction], removed: Set[str]) -> list[Retained]:
        """Return the corrections of the attributes that this version lacks, for its next snapshots."""
        current, outdated = self._split(corrections)
        just_removed = sorted(name for name in removed if name not in self._outdated)
        remaining: list[Retained] = []
        for correction in chain(self_contained(current, just_removed) if just_removed else (), outdated):
            kind, _, places = correction
            if not _is_retained(correction) and not any(place[0] in removed for place in places):
                continue
            if kind != SHARED:
                remaining.append(Retained(correction))
            else:
                remaining += self._retain_shared(correction, removed)
        return remaining

    def _retain_shared(self, correction: Correction, removed: Set[str]) -> Iterator[Retained]:
        places = correction[2]
        retention = _retention_of(correction, self._outdated)
        if not retention.targets:  # the attributes are removed now, so all places are current
            retention = _Retention(_attributes_in(places), [])
        targets = [name for name in retention.targets if name in removed]
        if retention.sources is None:
            if targets:
                yield Retained((SHARED, [*retention._replace(targets=targets)], places))
            return
        holders = [*retention.sources, *(place for place in places if place[0] in retention.targets)]
        shared = next(map(self._get, filter(self._exists, holders)), MISSING)
        # The places in attributes that were removed later stay valid.
        later = [place for place in retention.sources if place[0] in removed]
        if targets:
            yield Retained((SHARED, [*retention._replace(targets=targets, sources=later)], places), shared)
        # A target has returned before the attributes that had its object, so it now has its own copy.
        if later and shared is not MISSING and not any(map(self._exists, retention.sources)):
            reverse = _Retention(_attributes_in(later), [], may_be_newer=True)
            yield Retained((SHARED, [*reverse], later), shared)
