"""Infers which attributes of a service its constructor should recreate in a pool process, instead of receiving a copy.

Programs for releases 0.2.0 to 0.4.0 rely on this inference, because 0.2.0 called the constructor in each process. Do
not extend it; `on_process_start` is the explicit way to create state there.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Mapping
from typing import Any, NamedTuple

from rpcfw._core.text.logs import get_logger
from rpcfw._server.processes.attribute_digests import Digest, digest_of, is_random, outline_of, table_digest
from rpcfw._server.processes.pickled_attributes import attributes_of, can_pickle, pickled_or_none
from rpcfw._server.processes.worker_state import start_hooks

logger = get_logger("rpcfw")

_MAX_REBUILT_BYTES = 1 << 20
"""The size limit for copying an attribute, if the class has no constructor parameters.

The constructor recreates larger attributes in the worker process. They are only copied if the result differs.
"""
DIFFERS = "may differ between the server and a worker process, because"


class MissingAttributes(Exception):
    """The arguments name large attributes that must be copied, because the constructor creates other values."""

    def __init__(self, *names: str, default: object) -> None:
        super().__init__(*names)
        self.default = default  # the constructed instance, for the next `restore`


class CapturedAttributes(NamedTuple):
    """The attributes of a served instance, with the data for comparing them with those of a default instance.

    Attributes:
        attributes: The pickled attributes; None for those that are large or cannot be pickled.
        outlines: A description of each attribute that cannot be pickled.
        digests: The digest of each value that a process may create itself.
        large: The attributes that were left out because of their size.
        loaded: The attributes that the lifespan has changed, or may have changed if they cannot be pickled.
        requested: The large attributes that were added because a process has found that they differ.
    """

    attributes: Mapping[str, bytes | None]
    outlines: Mapping[str, str]
    digests: Mapping[str, Digest]
    large: frozenset[str] = frozenset()
    loaded: frozenset[str] = frozenset()
    requested: frozenset[str] = frozenset()

    @classmethod
    def of(cls, served: object) -> CapturedAttributes:
        """Capture the current attributes of an object."""
        values, attributes = attributes_of(served), _pickled_attributes(served)
        outlines = _outlines(served, attributes) if _has_parameters(type(served)) else {}
        digests = digests_of(served)
        omitted = {name for name, data in attributes.items() if data is None and name not in outlines}
        omitted = {name for name in omitted if digests[name].size > _MAX_REBUILT_BYTES}
        large = frozenset(name for name in omitted if table_digest(values[name]) or can_pickle(values[name]))
        return cls(attributes, outlines, digests, large)

    def after_lifespan(self, assigned: set[str], earlier: Mapping[str, Digest]) -> CapturedAttributes:
        """Record the attributes that the lifespan has assigned, or has changed since the `earlier` digests."""
        loaded = {*assigned}
        for name, digest in earlier.items():
            is_opaque = not (self.attributes.get(name) or name in self.large)
            if is_opaque or digest != self.digests.get(name):
                loaded.add(name)
        return self._replace(loaded=frozenset(loaded))

    def including(self, values: Mapping[str, object]) -> CapturedAttributes:
        """Add large attributes that a process has requested."""
        added = {name: pickled_or_none(value) for name, value in values.items()}
        return self._replace(
            attributes={**self.attributes, **added},
            large=self.large.difference(added),
            requested=self.requested.union(added),
        )

    def needs_constructor(self, kind: type, values: Mapping[str, object]) -> bool:
        """Return whether a process calls the constructor. `values` has the attributes that it could unpickle."""
        if not _has_parameters(kind):
            return True
        is_incomplete = self.attributes.keys() - values.keys() or _generators(values)
        return bool(is_incomplete) and not _requires_arguments(kind)

    def differences(
        self, default: object, values: dict[str, Any], missing: set[str]
    ) -> tuple[dict[str, Any], set[str]]:
        """Compare the captured state with a default instance of the class.

        Returns a tuple of two items: the attribute values to set on the default instance, and the names of the
        attributes that could not be copied and have no usable default.
        """
        own, pickled, digests = attributes_of(default), _pickled_attributes(default), digests_of(default)
        differing = {name for name in self.attributes if digests.get(name) != self.digests[name]}
        # A copy of an equal attribute would lose its links to the service and to other attributes.
        same = {name for name in self.attributes.keys() - differing if not digests[name].has_generator}
        varying: set[str] = set()
        changed = {
            name
            for name, value in values.items()
            if pickled.get(name) != self.attributes[name] and not (name in own and _equal(own[name], value))
        } - same
        outlines = _outlines(default, pickled)
        changed |= {name for name, outline in self.outlines.items() if outlines.get(name) != outline}
        suspects = (changed | (differing & (values.keys() | self.large)) - self.loaded) & own.keys()
        if suspects - self.requested:
            # Values that differ between two default instances, such as random generators, are not configuration.
            try:
                other = type(default)()
            except Exception:  # it only works once per process, for example because it registers a metric
                if any(self.digests[name].has_generator for name in changed - self.requested):
                    raise
                other = default
            second = _pickled_attributes(other)
            changed -= {name for name, _ in pickled.items() ^ second.items()}
            changed -= {name for name, _ in outlines.items() ^ _outlines(other, second).items()}
            varying = {name for name, _ in digests.items() ^ digests_of(other).items()} - self.loaded
        mapped = {name for name in self.large & own.keys() if self.digests[name].is_mapped}
        varying |= {name for name in mapped if digests[name].is_mapped}
        # State that depends on the process, such as the hashes of strings, is not configuration either.
        kind: Any = type(default)
        unexplained = {name for name in own if (name in values if pickled[name] else name in self.large)}
        unexplained &= differing - varying - changed - self.loaded
        if unexplained and not _has_parameters(kind) and (elsewhere := _digests_elsewhere(kind)):
            varying |= {name for name in unexplained if elsewhere.get(name) != digests[name]}
        if needed := (differing - varying) & self.large:
            raise MissingAttributes(*needed, default=default)
        replaced = {name for name in missing - same if name not in own or pickled[name] is not None}
        has_parameters = _has_parameters(type(default))
        if has_parameters and (changed | replaced) & own.keys():
            # With other arguments, the constructor might have built the missing attributes differently.
            return values, missing
        copied = changed | (values.keys() - _generators(values) if has_parameters else set())
        large = {name for name in changed & own.keys() if pickled[name] is None}
        for name in values.keys() & ((differing - varying) | (self.loaded - same)) - (copied - large):
            copied.add(name)
            if self.digests[name].has_generator and self.attributes[name] != pickled.get(name):
                report_difference(
                    default, name, "is copied, so all worker processes draw the same random numbers from it"
                )
        # An attribute that cannot be pickled, such as a closure, may refer to one that is replaced.
        unchecked = (missing - self.large) & (missing if copied & differing & own.keys() else self.loaded)
        for name in sorted((differing | unchecked) - copied - replaced):
            report_difference(default, name, f"{DIFFERS} each process calls the constructor to create it")
        return {name: values[name] for name in values.keys() & copied}, replaced


def report_difference(service: object, name: str, problem: str) -> None:
    """Warn about an attribute in a pool process, unless the service prepares its own state there."""
    if not start_hooks(service):
        logger.warning(
            "%s.%s %s; add an @rpcfw.on_process_start method that creates the state of the @rpcfw.in_process "
            "methods, or an empty one if they do not use this attribute",
            *(type(service).__qualname__, name, problem),
        )


def digests_of(instance: object) -> dict[str, Digest]:
    """Return the digest of each attribute, unless a process cannot call the constructor."""
    if _has_parameters(type(instance)) and _requires_arguments(type(instance)):
        return {}
    return {name: digest_of(value, instance) for name, value in attributes_of(instance).items()}


@functools.cache
def _digests_elsewhere(kind: Any) -> Any:
    """Return the digests of a default instance in another process, or None if they are unavailable."""
    from rpcfw._server.processes.pool import in_new_process  # imported here, as few servers need it

    return in_new_process(_default_digests, kind)


def _default_digests(kind: type) -> dict[str, Digest]:
    return digests_of(kind())


def _pickled_attributes(instance: object) -> dict[str, bytes | None]:
    limit = None if _has_parameters(type(instance)) else _MAX_REBUILT_BYTES
    return {name: pickled_or_none(value, limit) for name, value in attributes_of(instance).items()}


def _outlines(instance: object, pickled: Mapping[str, bytes | None]) -> dict[str, str]:
    return {
        name: outline_of(value) for name, value in attributes_of(instance).items() if pickled[name] is None
    }


def _generators(values: Mapping[str, object]) -> set[str]:
    """Return the names of the attributes that hold random number generators.

    Copies of a generator would produce the same numbers in every process.
    """
    return {name for name, value in values.items() if is_random(type(value).__module__)}


def _equal(one: object, other: object) -> bool:
    try:
        return type(one) is type(other) and bool(one == other)
    except Exception:  # arrays have no truth value
        return False


def _has_parameters(kind: Any) -> bool:
    # A Protocol gives its subclasses a placeholder that accepts any arguments.
    if kind.__init__ is object.__init__ or getattr(kind.__init__, "__module__", "") == "typing":
        return False
    return len(inspect.signature(kind.__init__).parameters) > 1


def _requires_arguments(kind: Any) -> bool:
    try:
        inspect.signature(kind.__init__).bind(None)
    except TypeError:
        return True
    return False
