"""Infers which parts of a batch's results to copy, if `batched` has no `copy` argument.

Programs for release 0.4.0 rely on this inference. Do not extend it; `batch_results` has the explicit rules.

Buffers are copied, because the next batch may overwrite them. An object that the service keeps is not copied, because
its caller may have loaded it to modify it. Only its reference count distinguishes it from an object that was created
for this batch, which is called "new" here. A new object is copied if the results of several callers contain it.

| Part of a result | Without `copy` |
|---|---|
| An array or a byte buffer that is the result, or is inside new objects | Copied |
| A new collection or message that several callers receive | Copied |
| An object that the service keeps | Shared, with a warning if it has a view of a buffer |
| An object in a reference cycle, or a mapping proxy | Shared, with a warning if it has a view of a buffer |
| An object that is passed by reference | Shared |
| A remote object of a cancelled call that nothing else holds | Released |
| Any other remote object of a cancelled call | Not released, with a warning if it has a cleanup hook |
"""

from __future__ import annotations

import array
import contextlib
import functools
import itertools
import sys
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from numbers import Number
from types import MappingProxyType
from typing import Any

from rpcfw._core.interface.dependencies import warn_once
from rpcfw._core.interface.markers import is_service
from rpcfw._core.snapshot import SCALARS, UNSENT, copier_of, is_mapped, slots_of, snapshot
from rpcfw._server.batch_results import BatchCaller, BatchResults, has_cleanup_hook

_MAX_DEPTH = 16
"""How many levels of a result are searched for new objects. Deeper objects count as kept by the service."""
_cached_by_class: Callable[[Any], Callable[[type], Any]] = functools.lru_cache(maxsize=256)
_Parts = list[tuple[Any, Any, Any]]
"""The mutable parts of an object, as `(put, key, part)`.

``put(holder, key, other)`` replaces the part. `put` is None for the item of a tuple and the base of a buffer.
"""
_MAX_CHECKED_ATTRIBUTES = 100


def divide_by_inference(results: Iterable[Any], callers: Sequence[BatchCaller]) -> BatchResults:
    """Return the result of each caller, with copies of the parts that the batch may reuse."""
    inference = _Inference(results, callers)
    return BatchResults(inference.items, inference.disposable)


def report_unreleased(path: str, unreleased: Iterable[object]) -> None:
    """Warn if the inference has prevented a cleanup hook from running for a cancelled call."""
    if any(has_cleanup_hook(type(each)) for each in unreleased):
        warn_once(
            f"{path} was cancelled during its batch, and its result's cleanup hook did not run because other code may "
            "hold the object; to run it unless another caller receives the object, pass copy=True or copy=False to "
            "@rpcfw.batched"
        )


class _Inference:
    """The analysis of one batch's results.

    Attributes:
        items: The results, with copies of their buffers and of the new objects that several of them contain.
        disposable: The IDs of the new objects that can be released for a cancelled caller without affecting another.
    """

    def __init__(self, results: Iterable[Any], callers: Sequence[BatchCaller]) -> None:
        # These copiers are only used to recognize objects that are sent as a `Ref`, which `_rebuilt` must not copy.
        copiers = (copier_of(caller.declared) for caller in callers)
        self._copiers = {id(each): each for each in copiers if each.references}.values()
        numpy = sys.modules.get("numpy")
        # A `void` is one record of a structured array, and views its memory. Without numpy, `()` matches no class.
        arrays = getattr(numpy, "ndarray", ()), getattr(numpy, "void", ())
        self._buffer_classes: Any = (memoryview, bytearray, array.array, *arrays)
        # These three are keyed by `id()`, because further references would distort the reference counts.
        self._new: dict[int, _Parts] = {}  # the parts of each new object
        self._links = Counter[int]()  # how often the results and new objects refer to an object
        self._receivers: dict[int, set[int]] = {}  # the indexes of the callers that receive a new object
        self._classes: set[type] = set()
        items = [*results]
        self._find_new(items)
        for item in items:
            # `_parts` cannot look inside a mapping proxy, so even a new one is returned unchanged.
            if id(item) not in self._new or type(item) is MappingProxyType:
                self._report_views(item)
        has_buffers = any(issubclass(cls, self._buffer_classes) for cls in self._classes)
        # Nothing needs a copy if there are no buffers, and no new object occurs twice.
        if not has_buffers and all(self._links[key] == 1 for key in self._new):
            self.items = items
            self.disposable = set(self._new)
            return
        for index, item in enumerate(items):
            self._add_receiver(item, index)
        waiting = {index for index, caller in enumerate(callers) if caller.is_waiting}
        self.disposable = {
            key
            for key, receivers in self._receivers.items()
            if len(receivers) == 1 or not receivers & waiting
        }
        self.items = [self._version_for_caller(item, copies={}, max_receivers=1) for item in items]

    def _find_new(self, items: list[Any]) -> None:
        """Find the objects that only the results and other new objects refer to."""
        # Measure the count of an object that only one collection holds, in the same way as for `level` below.
        (base_count,) = map(sys.getrefcount, [object()])
        self._links.update(map(id, items))
        level = {id(item): item for item in items if not _is_leaf(type(item))}
        for _ in range(_MAX_DEPTH):
            self._classes.update(map(type, level.values()))
            counts = zip(level, [*map(sys.getrefcount, level.values())], strict=True)
            # An object is new if the known links explain its whole count. Each link accounts for two references: the
            # original one, and the one that this class holds in `items` or in a list of parts.
            keys = [key for key, count in counts if count <= base_count + 2 * self._links[key]]
            for key in keys:
                self._new[key] = self._parts(level[key])
            self._links.update(id(part) for key in keys for _, _, part in self._new[key])
            level = {
                id(part): part for key in keys for _, _, part in self._new[key] if id(part) not in self._new
            }
            if not level:
                break

    def _report_views(self, value: Any) -> None:
        """Warn if a result that is returned unchanged has an attribute that views another buffer."""
        state = value if type(value) is MappingProxyType else getattr(value, "__dict__", {})
        parts = [*itertools.islice(state.values(), _MAX_CHECKED_ATTRIBUTES)]
        if any(issubclass(type(each), self._buffer_classes) and _base_of(each) is not None for each in parts):
            warn_once(
                f"a batched method returned a {type(value).__qualname__} with a view of a buffer, which is not copied "
                "because the object is kept elsewhere or is in a reference cycle; pass copy=True to "
                "@rpcfw.batched if the method reuses that buffer, or copy=False if it does not"
            )

    def _parts(self, value: Any) -> _Parts:
        cls: Any = type(value)
        if issubclass(cls, self._buffer_classes):
            return [] if (base := _base_of(value)) is None else [(None, None, base)]
        groups: list[tuple[Any, Any]] = []
        for base in (dict, list, deque, tuple):
            if issubclass(cls, base):
                pairs = dict.items(value) if base is dict else enumerate(base.__iter__(value))
                groups.append((getattr(base, "__setitem__", None), pairs))
        if cls.__dictoffset__:  # its instances have a `__dict__`
            groups.append((_set_attribute, getattr(value, "__dict__", {}).items()))
        for slot in _slots(cls):
            with contextlib.suppress(AttributeError):  # the slot is empty
                groups.append((_set_slot, [(slot, slot.__get__(value))]))
        return [
            (put, key, part)
            for put, pairs in groups
            for key, part in pairs
            if type(part) not in SCALARS and not _is_leaf(type(part))
        ]

    def _add_receiver(self, value: Any, index: int) -> None:
        """Record that the caller with this index receives a new object and the new objects in it."""
        if id(value) not in self._new:
            return
        receivers = self._receivers.setdefault(id(value), set())
        if index not in receivers:
            receivers.add(index)
            for _, _, part in self._new[id(value)]:
                self._add_receiver(part, index)

    def _version_for_caller(self, value: Any, copies: dict[int, Any], max_receivers: int) -> Any:
        """Return one caller's version of a value.

        `copies` caches that caller's versions by the ID of the original. `max_receivers` is how many callers may share
        the value. It is 1, except inside an object that cannot be copied, whose receivers all share its parts.
        """
        if id(value) not in copies:
            if issubclass(type(value), self._buffer_classes):
                copies[id(value)] = (
                    value if self._is_shared_within_result(value, max_receivers) else snapshot(value, UNSENT)
                )
            else:
                copies[id(value)] = (
                    self._rebuilt(value, copies, max_receivers) if id(value) in self._new else value
                )
        return copies[id(value)]

    def _is_shared_within_result(self, buffer: Any, max_receivers: int) -> bool:
        """Return whether a buffer shares its memory with other parts of the same result, and with nothing else.

        For example, a result may hold an array and a slice of that array. Copies of the two would no longer share
        memory, so neither is copied.
        """
        while id(buffer) in self._new and isinstance(base := _base_of(buffer), self._buffer_classes):
            buffer = base
        # `buffer` is now the innermost base. It belongs to the result if it owns its memory and no further caller
        # receives it. More than one link means that several parts of the result use it.
        is_own = _base_of(buffer) is None and len(self._receivers.get(id(buffer), ())) == max_receivers
        return is_own and self._links[id(buffer)] > 1

    def _rebuilt(self, value: Any, copies: dict[int, Any], max_receivers: int) -> Any:
        """Return one caller's version of an object in `_new`, which is a copy if it is shared or its parts change."""
        parts = self._new[id(value)]
        receiver_count = len(self._receivers[id(value)])
        # An object whose identity matters is never copied. Its parts are replaced in place instead.
        keeps_identity = (
            _has_identity(type(value))
            or weakref.getweakrefcount(value) > 0
            or any(each.interface_of(value) for each in self._copiers)
        )
        if keeps_identity:
            max_receivers = receiver_count
        changes = [
            (put, key, replacement)
            for put, key, part in parts
            if (replacement := self._version_for_caller(part, copies, max_receivers)) is not part
        ]
        if isinstance(value, tuple):
            items = dict(enumerate(value)) | {
                key: replacement for put, key, replacement in changes if put is None
            }
            # `tuple.__new__` would lose any attributes that a subclass stores besides its items.
            is_simple = not getattr(value, "__dict__", None) and not _slots(type(value))
            return tuple.__new__(type(value), items.values()) if changes and is_simple else value
        if not keeps_identity and (changes or receiver_count > max_receivers):
            value = snapshot(value, UNSENT, kept=[part for _, _, part in parts])
        for put, key, replacement in changes:
            with contextlib.suppress(AttributeError):  # the slot is read-only
                put(value, key, replacement)
        return value


def _base_of(buffer: Any) -> Any:
    """Return the object whose memory a buffer views, None if it owns its memory, or `...` for an untracked owner.

    The slices of a memoryview share one reference to their base, so its reference count does not reveal them. The base
    is therefore only tracked for a view of a whole bytearray.
    """
    if isinstance(buffer, memoryview):
        return buffer.obj if isinstance(buffer.obj, bytearray) and buffer.nbytes == len(buffer.obj) else ...
    return getattr(buffer, "base", None)


def _set_attribute(value: Any, name: str, part: Any) -> None:
    vars(value)[name] = part


def _set_slot(value: Any, slot: Any, part: Any) -> None:
    slot.__set__(value, part)


@_cached_by_class
def _slots(cls: Any) -> list[Any]:
    # Some built-in classes, such as `SimpleNamespace`, expose `__dict__` as a slot. `_parts` reads that separately.
    return [slot for slot in slots_of(cls) if slot.__name__ != "__dict__"]


@_cached_by_class
def _is_leaf(cls: Any) -> bool:
    return cls in (*SCALARS, bytes) or issubclass(cls, BaseException | Number) or is_mapped(cls)


@_cached_by_class
def _has_identity(cls: Any) -> bool:
    """Return whether the objects of a class cannot be copied, or may be passed by reference."""
    return has_cleanup_hook(cls) or is_service(cls) or copier_of(UNSENT)[cls] is None
