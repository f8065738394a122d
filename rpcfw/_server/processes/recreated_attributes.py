"""Infers which attributes of a service its constructor should recreate in a pool process, instead of receiving a copy.

Programs for releases 0.2.0 to 0.4.0 rely on this inference, because 0.2.0 called the constructor in each process. Do
not extend it; `on_process_start` is the explicit way to create state there.

Copying is not always possible or right: a connection cannot be pickled, a model may be huge, and copies of a random
number generator repeat each other. So a process creates a "default instance" by calling the class without arguments,
compares it with the served instance, and only takes the attributes that the program has configured.

The constructor may also run in a temporary process.

| Attribute | In a pool process |
|---|---|
| Over 1 MiB, and reproduced by the constructor or attached to shared memory | Recreated |
| Different each time, such as random weights | Recreated with a warning, unless the lifespan changes it |
| Over 1 MiB, and different in each process | Recreated with a warning, unless the lifespan changes it |
| Unpicklable, or a `numpy.memmap` over 1 MiB | Recreated without later changes, which may go undetected |
| A random number generator without a seed | Recreated, so a later seed may be ignored |

A process also warns if a class attribute differs from the server's, or if all processes would draw the same random
numbers. If the service has an `on_process_start` method, even an empty one, none of these warnings is logged.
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

_MAX_COPIED_BYTES = 1 << 20
"""The size limit for copying an attribute, if the class has no constructor parameters.

The constructor recreates larger attributes in the worker process. They are only copied if the result differs.
"""
DIFFERS = "may differ between the server and a worker process, because"


class MissingAttributes(Exception):
    """Raised in a pool process to request large attributes for which the constructor creates different values.

    `args` holds the attribute names. The server adds their pickles with `CapturedAttributes.including`, and the process
    then tries again to restore the service.
    """

    def __init__(self, *names: str, default: object) -> None:
        super().__init__(*names)
        self.default = default  # the constructed instance, for the next `restore`


class CapturedAttributes(NamedTuple):
    """The attributes of a served instance, with the data for comparing them with those of a default instance.

    Attributes:
        attributes: The pickled attributes; None for those that are large or cannot be pickled.
        outlines: A description of each attribute that cannot be pickled. Empty if the constructor has no parameters.
        digests: The digest of each value that a process may create itself.
        large: The attributes that were left out because of their size.
        changed_by_lifespan: The attributes that the lifespan has changed. One that cannot be pickled counts as
            changed, because its digest may not show a change.
        requested: The large attributes that were added because a process has found that they differ.
    """

    attributes: Mapping[str, bytes | None]
    outlines: Mapping[str, str]
    digests: Mapping[str, Digest]
    large: frozenset[str] = frozenset()
    changed_by_lifespan: frozenset[str] = frozenset()
    requested: frozenset[str] = frozenset()

    @classmethod
    def of(cls, served: object) -> CapturedAttributes:
        """Capture the current attributes of an object."""
        values = attributes_of(served)
        attributes = _pickled_attributes(served)
        # Outlines reveal whether a constructor argument, as in `Model("large")`, has affected an attribute that cannot
        # be pickled. A constructor without parameters has no arguments to detect.
        outlines = _outlines(served, attributes) if _has_parameters(type(served)) else {}
        digests = digests_of(served)
        # A missing pickle means that the value is too large or cannot be pickled. `large` only keeps the first kind. A
        # table can always be pickled, and `table_digest` is the faster test.
        omitted = {name for name, data in attributes.items() if data is None and name not in outlines}
        omitted = {name for name in omitted if digests[name].size > _MAX_COPIED_BYTES}
        large = frozenset(name for name in omitted if table_digest(values[name]) or can_pickle(values[name]))
        return cls(attributes, outlines, digests, large)

    def after_lifespan(self, assigned: set[str], earlier: Mapping[str, Digest]) -> CapturedAttributes:
        """Record the attributes that the lifespan has assigned, or has changed since the `earlier` digests."""
        changed_by_lifespan = {*assigned}
        for name, digest in earlier.items():
            is_unpicklable = not (self.attributes.get(name) or name in self.large)
            if is_unpicklable or digest != self.digests.get(name):
                changed_by_lifespan.add(name)
        return self._replace(changed_by_lifespan=frozenset(changed_by_lifespan))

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
        is_incomplete = self.attributes.keys() - values.keys() or _rng_attributes(values)
        return bool(is_incomplete) and not _requires_arguments(kind)

    def differences(
        self, default: object, values: dict[str, Any], missing: set[str]
    ) -> tuple[dict[str, Any], set[str]]:
        """Compare the captured state with a default instance of the class.

        Returns a tuple of two items: the attribute values to set on the default instance, and the names of the
        attributes that could not be copied and have no usable default.
        """
        return _DefaultComparison(self, default, values).resolve(missing)


class _DefaultComparison:
    """Sorts the attributes of a served instance by how they compare with those of a default instance.

    There are two comparisons. Pickles show whether a copy would change anything. Digests also cover values that are
    large or cannot be pickled, and ignore the state of random number generators.

    Args:
        served: The captured state of the served instance.
        default: The default instance.
        values: The attributes of the served instance that this process could unpickle.

    Attributes:
        differing: The attributes whose digests differ.
        same: Those with equal digests and no generator. They are never copied, because a copy would lose its links to
            the service and to other attributes.
        configured: Those whose pickles or outlines differ, presumably because the program has set them.
        varying: Those whose digests differ even between default instances, so that a difference means nothing.
    """

    def __init__(self, served: CapturedAttributes, default: object, values: dict[str, Any]) -> None:
        self._served = served
        self._default = default
        self._served_values = values
        self._default_values = attributes_of(default)
        self._default_pickles = _pickled_attributes(default)
        self._default_digests = digests_of(default)
        self.differing = {
            name for name in served.attributes if self._default_digests.get(name) != served.digests[name]
        }
        equal = served.attributes.keys() - self.differing
        self.same = {name for name in equal if not self._default_digests[name].has_rng}
        self.configured = {name for name in values if not self._equals_default(name)} - self.same
        self._default_outlines = _outlines(default, self._default_pickles)
        self.configured |= {
            name for name, each in served.outlines.items() if self._default_outlines.get(name) != each
        }
        self.varying: set[str] = set()

    def resolve(self, missing: set[str]) -> tuple[dict[str, Any], set[str]]:
        """Return the values to set on the default instance, and the `missing` attributes that it cannot supply."""
        if self._needs_second_instance():
            second = self._second_instance()
            self._ignore_variation_between_instances(second)
        self._ignore_mapped_memory()
        self._ignore_variation_between_processes()
        if needed := (self.differing - self.varying) & self._served.large:
            raise MissingAttributes(*needed, default=self._default)
        # A default that can be pickled, such as None, is no substitute for a value that could not be.
        unavailable = {
            name
            for name in missing - self.same
            if name not in self._default_values or self._default_pickles[name] is not None
        }
        overridden_defaults = (self.configured | unavailable) & self._default_values.keys()
        if _has_parameters(type(self._default)) and overridden_defaults:
            # The served instance may have been created with arguments, as in `Model("large")`, so the attributes of
            # `Model()` are no substitute. Use every copied value, and report every missing attribute as unavailable.
            return self._served_values, missing
        copied = self._select_copies()
        for name in sorted(self._possibly_different(missing, copied) - copied - unavailable):
            report_difference(
                self._default, name, f"{DIFFERS} each process calls the constructor to create it"
            )
        return {name: self._served_values[name] for name in self._served_values.keys() & copied}, unavailable

    def _equals_default(self, name: str) -> bool:
        if self._default_pickles.get(name) == self._served.attributes[name]:
            return True
        return name in self._default_values and _equal(self._default_values[name], self._served_values[name])

    def _needs_second_instance(self) -> bool:
        """Return whether a second default instance is needed, to test if the constructor's own results vary.

        The attributes in `requested` need no test. A process examined them before it raised `MissingAttributes`.
        """
        copyable = self._served_values.keys() | self._served.large
        unexplained = (self.differing & copyable) - self._served.changed_by_lifespan
        suspects = (self.configured | unexplained) & self._default_values.keys()
        return bool(suspects - self._served.requested)

    def _second_instance(self) -> object:
        try:
            return type(self._default)()
        except Exception:
            # Some constructors only work once per process, for example because they register a metric. All differences
            # then count as configuration, which is not acceptable if that would copy a random number generator.
            if any(self._served.digests[name].has_rng for name in self.configured - self._served.requested):
                raise
            return self._default

    def _ignore_variation_between_instances(self, second: object) -> None:
        """Exclude the values that differ between two default instances, such as random number generators."""
        pickled = _pickled_attributes(second)
        self.configured -= _unequal_keys(self._default_pickles, pickled)
        self.configured -= _unequal_keys(self._default_outlines, _outlines(second, pickled))
        self.varying |= (
            _unequal_keys(self._default_digests, digests_of(second)) - self._served.changed_by_lifespan
        )

    def _ignore_mapped_memory(self) -> None:
        """Exclude large arrays in shared memory or mapped files, because a copy would miss their updates."""
        for name in self._served.large & self._default_values.keys():
            if self._served.digests[name].is_mapped and self._default_digests[name].is_mapped:
                self.varying.add(name)

    def _ignore_variation_between_processes(self) -> None:
        """Exclude state that depends on the process, such as the hashes of strings."""
        kind: Any = type(self._default)
        small_in_both = {
            name
            for name in self._default_values
            if self._default_pickles[name] and name in self._served_values
        }
        large_in_both = {
            name
            for name in self._default_values
            if not self._default_pickles[name] and name in self._served.large
        }
        explained = self.varying | self.configured | self._served.changed_by_lifespan
        unexplained = (small_in_both | large_in_both) & (self.differing - explained)
        if unexplained and not _has_parameters(kind) and (elsewhere := _digests_in_new_process(kind)):
            self.varying |= {
                name for name in unexplained if elsewhere.get(name) != self._default_digests[name]
            }

    def _select_copies(self) -> set[str]:
        """Return the attributes to take from the served instance, and warn about the generators in modified ones."""
        served = self._served
        copied = set(self.configured)
        if _has_parameters(type(self._default)):
            copied |= self._served_values.keys() - _rng_attributes(self._served_values)
        # A copy of a generator that the program has configured needs no warning. But if a default has no pickle, two
        # default instances could not be compared, so the attribute may only appear to be configured.
        without_pickle = {name for name, data in self._default_pickles.items() if data is None}
        copied_silently = copied - (self.configured & without_pickle)
        changed = (self.differing - self.varying) | (served.changed_by_lifespan - self.same)
        modified = self._served_values.keys() & changed
        for name in modified - copied_silently:
            if served.digests[name].has_rng and served.attributes[name] != self._default_pickles.get(name):
                report_difference(
                    self._default,
                    name,
                    "is copied, so all worker processes draw the same random numbers from it",
                )
        return copied | modified

    def _possibly_different(self, missing: set[str], copied: set[str]) -> set[str]:
        """Return the attributes whose default may not match the server's value."""
        unpicklable = missing - self._served.large
        replaced_defaults = copied & self.differing & self._default_values.keys()
        if replaced_defaults:
            # An attribute that cannot be pickled, such as a closure, may refer to a default that a copy replaces.
            return self.differing | unpicklable
        return self.differing | (unpicklable & self._served.changed_by_lifespan)


def _unequal_keys(one: Mapping[str, object], other: Mapping[str, object]) -> set[str]:
    return {name for name, _ in one.items() ^ other.items()}


def report_difference(service: object, name: str, problem: str) -> None:
    """Warn about an attribute in a pool process, unless the service prepares its own state there."""
    if not start_hooks(service):
        logger.warning(
            "%s.%s %s; add an @rpcfw.on_process_start method that creates the state of the @rpcfw.in_process "
            "methods, or an empty one if they do not use this attribute",
            type(service).__qualname__,
            name,
            problem,
        )


def digests_of(instance: object) -> dict[str, Digest]:
    """Return the digest of each attribute, unless a process cannot call the constructor."""
    if _has_parameters(type(instance)) and _requires_arguments(type(instance)):
        return {}
    return {name: digest_of(value, instance) for name, value in attributes_of(instance).items()}


@functools.cache
def _digests_in_new_process(kind: Any) -> Any:
    """Return the digests of a default instance in another process, or None if they are unavailable."""
    from rpcfw._server.processes.pool import in_new_process  # imported here, as few servers need it

    return in_new_process(_digests_of_new_instance, kind)


def _digests_of_new_instance(kind: type) -> dict[str, Digest]:
    return digests_of(kind())


def _pickled_attributes(instance: object) -> dict[str, bytes | None]:
    limit = None if _has_parameters(type(instance)) else _MAX_COPIED_BYTES
    return {name: pickled_or_none(value, limit) for name, value in attributes_of(instance).items()}


def _outlines(instance: object, pickled: Mapping[str, bytes | None]) -> dict[str, str]:
    return {
        name: outline_of(value) for name, value in attributes_of(instance).items() if pickled[name] is None
    }


def _rng_attributes(values: Mapping[str, object]) -> set[str]:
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
