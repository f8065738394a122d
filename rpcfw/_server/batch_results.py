"""Divides the results of a batch among its callers, as `batched(copy=True)` or `batched(copy=False)` specifies.

Results may share objects with each other, or a buffer with the next batch, so callers may need copies. A result may
also hold a remote object, which is passed by reference. If its caller was cancelled, that object must be released,
unless another caller receives it too.

These rules apply at every depth:

| Part of a result | With `copy=True` |
|---|---|
| A built-in collection, a numpy array or a byte buffer | Copied |
| A message, such as a model or a dataclass | Copied with all its attributes, whether or not they are fields |
| An object that is passed by reference, is a service, or has a cleanup hook | Shared |
| A SQLAlchemy row | Shared |
| Another object from the standard library, such as a lock or a file | Shared |
| A subclass of `dict`, `list`, `UserDict` or `UserList` | Copied with `copy.deepcopy` |
| Another collection of your own class that has further attributes | Shared |
| An object that computes its attributes in `__getattr__` | Shared |
| Any other object that defines `__deepcopy__` | Copied with that method |
| Any other object that defines `__new__` or `__del__` | Shared |
| Any other object | Copied with all its attributes |

If `copy.deepcopy` fails for an object, or a result is too deep, only its collections, arrays, buffers and the fields of
its messages are copied.
"""

import contextlib
import copy
import enum
import functools
import inspect
import sys
from collections import Counter, UserDict, UserList
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from rpcfw._core.hints.shape import class_kind_of
from rpcfw._core.interface.declare import RELEASE_HOOK
from rpcfw._core.interface.implementation.lineage import hooks_of, lineage_of
from rpcfw._core.interface.markers import is_service
from rpcfw._core.snapshot import (
    ROW,
    UNSENT,
    Copier,
    FieldsRule,
    Found,
    copier_of,
    copy_carefully,
    copy_with,
    slots_of,
    snapshot,
)
from rpcfw._core.text.logs import get_logger
from rpcfw._core.tree import node_of


class BatchCaller(NamedTuple):
    """One caller of a batch.

    Attributes:
        declared: The result type of its call, which shows the objects that may be passed by reference.
        is_waiting: False if it has been cancelled.
    """

    declared: object
    is_waiting: bool


class BatchResults(NamedTuple):
    """The results of one batch.

    Attributes:
        items: The result of each caller.
        disposable: The IDs of the objects that can be released for a cancelled caller without affecting another.
    """

    items: list[Any]
    disposable: set[int]


def divide(items: list[Any], callers: Sequence[BatchCaller], *, copies: bool) -> BatchResults:
    """Return the result of each caller, or a copy of it. The copies replace the originals in `items`."""
    references = {each for caller in callers for each in copier_of(caller.declared).references}
    disposable = _disposable(items, callers) if references else set[int]()
    if copies:
        rules = _copier_for(frozenset(references))
        # Replace the items one by one. Keeping all originals beside their copies would trigger more garbage
        # collections.
        for index, item in enumerate(items):
            items[index] = _copied(rules, item)
    return BatchResults(items, disposable)


def remote_objects_in(result: object, declared: object) -> Found:
    """Return the objects in a result that the declared type may pass by reference, each with its interface."""
    found: Found = []
    if copier_of(declared).references:
        snapshot(result, declared, found)
    # `snapshot` also lists ORM rows, with `ROW` in place of an interface.
    return [(each, interface) for each, interface in found if interface is not ROW]


def _has_cleanup_hook(cls: type) -> bool:
    """Return whether a class has an `on_release` method."""
    return bool(
        hooks_of(cls, lineage_of(cls), lambda each: inspect.isfunction(each) and RELEASE_HOOK.is_on(each))
    )


def _disposable(items: list[Any], callers: Sequence[BatchCaller]) -> set[int]:
    """Return the IDs of the remote objects that are in one result only, or that no waiting caller receives."""
    receivers = Counter[int]()
    awaited = set[int]()
    # The lengths can differ, because the results of a cancelled batch have not been checked.
    for item, caller in zip(items, callers, strict=False):
        keys = {id(each) for each, _ in remote_objects_in(item, caller.declared)}
        receivers.update(keys)
        if caller.is_waiting:
            awaited |= keys
    return {key for key, count in receivers.items() if count == 1 or key not in awaited}


class _BatchCopier(Copier):
    """Also copies instances of ordinary classes, because a caller may read any attribute of its result."""

    def __init__(self, references: Iterable[Any]) -> None:
        # `UNSENT` is like `Any`, but copies keep their classes, because user code reads them instead of an encoder.
        super().__init__(node_of(UNSENT))
        self.references = [*references]

    def _rule(self, cls: Any) -> Any:
        """Return the function that copies the instances of a class, or None if they are shared instead."""
        # Such an object may be passed by reference, so it must keep its identity.
        if _has_cleanup_hook(cls) or is_service(cls):
            return None
        is_standard = str(cls.__module__).partition(".")[0] in sys.stdlib_module_names
        # Only the class itself knows how the attributes of such a collection relate to its items.
        if issubclass(cls, UserDict | UserList) or (issubclass(cls, dict | list) and not is_standard):
            return _deep_copy
        if issubclass(cls, tuple) and class_kind_of(cls) and cls.__dictoffset__:
            return _copy_named_tuple
        if (rule := super()._rule(cls)) is not None:
            return rule
        if is_standard or issubclass(cls, enum.Enum):
            return None
        if hasattr(cls, "__deepcopy__"):
            return _deep_copy
        # A class with `__new__` may keep state outside its attributes, and `__del__` would run for each copy.
        if cls.__new__ is object.__new__ and not hasattr(cls, "__del__"):
            return self._fields_rule(cls)
        return None

    def _fields_rule(self, cls: type) -> FieldsRule:
        """Return the rule that copies every attribute, such as a private one or one that `__post_init__` sets."""
        keys = ... if cls.__dictoffset__ else None
        return (), tuple(slots_of(cls)), keys


_copier_for = functools.lru_cache(maxsize=64)(_BatchCopier)


def _copied(rules: Copier, result: object) -> object:
    # The fast path fails for a reference cycle or an iterator. Any other error is raised again below.
    with contextlib.suppress(Exception):
        return copy_with(rules, [], result)
    try:
        return copy_carefully(rules, [], result)
    except Exception as error:  # for example, it is too deep
        get_logger("rpcfw").debug("only the fields of %s are copied: %r", type(result).__qualname__, error)
    return snapshot(result, UNSENT)


def _deep_copy(rules: Copier, found: Found, value: object) -> object:
    # `rules` and `found` are unused, but every rule of a `Copier` receives them.
    try:
        return copy.deepcopy(value)
    except Exception:  # for example, it holds a lock
        return snapshot(value, UNSENT)


def _copy_named_tuple(rules: Copier, found: Found, value: tuple[object, ...]) -> object:
    """Copy an instance of a named tuple's subclass, which can have attributes besides its items."""
    new = tuple.__new__(type(value), rules.visit(rules, found, [*value]))
    vars(new).update(rules.visit(rules, found, vars(value)))
    return new
