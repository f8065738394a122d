"""Copies a service instance to the worker processes that run its ``offload="process"`` methods.

Attributes are pickled one by one, because a service often holds a lock or a connection next to its configuration.
"""

from __future__ import annotations

import contextlib
import copyreg
import functools
import hashlib
import importlib
import inspect
import io
import mmap
import os
import pickle  # noqa: TID251  # only between a server and its own pool, never for a peer's bytes
import threading
import types
from collections import defaultdict
from collections.abc import Collection, Hashable, Mapping
from typing import Any, NamedTuple, NoReturn

from rpcfw._core.text.logs import get_logger
from rpcfw._server.worker_state import start_hooks

logger = get_logger("rpcfw")

_MAX_REBUILT_BYTES = 1 << 20
"""The size limit for copying an attribute, if the class has no constructor parameters.

The constructor recreates larger attributes in the worker process. They are only copied if the result differs.
"""
_MAX_WATCHED_BYTES = 1024
"""The size up to which each pool call checks an attribute for changes in place."""
_FEW_ITEMS = 16
_MIN_TABLE_ITEMS = 1024
"""The length from which a collection is tried with `_table_digest`."""
_COLLECTIONS = frozenset({dict, list, tuple, set, frozenset})
_REENTRANT: dict[type, bool] = {type(threading.Lock()): False, type(threading.RLock()): True}
_HOOKS = ("__getstate__", "__reduce__", "__reduce_ex__")
_FIX = "define __getstate__ and __setstate__ to recreate it in the other process, or use @rpcfw.in_thread"
_DIFFERS = "may differ between the server and a worker process, because"


class MissingAttributes(Exception):
    """The arguments name large attributes that must be copied, because the constructor creates other values."""

    def __init__(self, *names: str, default: object) -> None:
        super().__init__(*names)
        self.default = default  # the constructed instance, for the next `restore`


class Snapshot:
    """The server's record of the state that it gives to pool processes. Create it before the lifespan starts."""

    def __init__(self, served: object) -> None:
        self.served = served
        self._values = _attributes(served)
        self._copy: ObjectCopy | None = None
        self._digests: dict[str, _Digest] = {}
        self._watched: dict[str, bytes | None] = {}
        self._reported: set[str] = set()

    def before_lifespan(self) -> None:
        """Record the current content, so that `take` finds what the lifespan has changed in place."""
        self._digests = {} if _is_customized(type(self.served)) else _digests(self.served)

    def take(self) -> ObjectCopy:
        """Capture and return the current state, so that all processes start with the same one."""
        before, self._values = self._values, _attributes(self.served)
        self._watched = {name: _pickled(value, _MAX_WATCHED_BYTES) for name, value in self._values.items()}
        copy = ObjectCopy.of(self.served)
        loaded = {name for name, value in self._values.items() if before.get(name) is not value}
        for name, digest in self._digests.items():
            if digest != copy.digests.get(name) or not (copy.attributes.get(name) or name in copy.large):
                loaded.add(name)
        self._copy = copy._replace(loaded=frozenset(loaded))
        return self._copy

    def copy(self, large: Collection[str] = ()) -> ObjectCopy:
        """Return the captured state. From now on, it includes the named large attributes."""
        copy = self._copy or self.take()
        added = {name: _pickled(self._values[name]) for name in copy.large.intersection(large)}
        self._copy = copy._replace(
            attributes={**copy.attributes, **added},
            large=copy.large.difference(large),
            requested=copy.requested.union(added),
        )
        return self._copy

    def report_changes(self) -> None:
        """Log one warning for each attribute that has changed since the state was captured."""
        copy, values = self._copy or self.take(), _attributes(self.served)
        for name in (values.keys() | self._values.keys()) - self._reported:
            value = values.get(name)
            if data := self._watched.get(name):
                has_changed = _pickled(value, _MAX_WATCHED_BYTES) != data
            else:
                has_changed = value is not self._values.get(name)
            if has_changed:
                self._reported.add(name)
                logger.warning(
                    "%s.%s has changed, but worker processes keep its value from startup; if an @rpcfw.in_process "
                    "method uses it, pass it as an argument or use @rpcfw.in_thread",
                    *(copy.qualname, name),
                )


class ObjectCopy(NamedTuple):
    """A snapshot of a service instance, used to recreate the object in another process.

    Attributes:
        module: the module of the object's class.
        qualname: the qualified name of the object's class.
        attributes: the pickled attributes; None for those that cannot be pickled.
        outlines: a description of each attribute that cannot be pickled, for comparison with the same attribute of a
            default instance.
        whole: the whole pickled object. It is used instead of `attributes` if the class customizes pickling.
        digests: the digest of each value that a process may create itself, including class attributes.
        large: the attributes that were left out because of their size.
        loaded: the attributes that the lifespan has changed, or may have changed if they cannot be pickled.
        requested: the large attributes that were added because a process has found that they differ.
    """

    module: str
    qualname: str
    attributes: Mapping[str, bytes | None]
    outlines: Mapping[str, str]
    digests: Mapping[str, _Digest]
    whole: bytes | None = None
    large: frozenset[str] = frozenset()
    loaded: frozenset[str] = frozenset()
    requested: frozenset[str] = frozenset()

    @classmethod
    def of(cls, served: object) -> ObjectCopy:
        """Capture the current state of an object. Log a warning if a possibly required attribute cannot be pickled."""
        kind = type(served)
        digests = {name: _digest(value) for name, value in _class_data(served).items()}
        if _is_customized(kind) and (whole := _pickled(served)):
            return cls(kind.__module__, kind.__qualname__, {}, {}, digests, whole)
        attributes = _pickled_attributes(served)
        left_out = _outlines(served, attributes) if _has_parameters(kind) else {}
        if left_out:
            logger.warning(
                "%s runs methods in worker processes, but its attribute %s cannot be pickled; "
                "if those methods use the attribute, %s",
                *(kind.__qualname__, ", ".join(left_out), _FIX),
            )
        digests |= _digests(served)
        omitted = {name for name, data in attributes.items() if data is None and name not in left_out}
        omitted = {name for name in omitted if digests[name].size > _MAX_REBUILT_BYTES}
        large = frozenset(name for name in omitted if _can_pickle(_attributes(served)[name]))
        return cls(kind.__module__, kind.__qualname__, attributes, left_out, digests, large=large)

    def restore(self, default: object = None) -> Any:
        """Recreate the object in the current process. Raises MissingAttributes if that requires more data."""
        made = self._create(default)
        for name, value in _class_data(made).items():
            if name not in self.attributes and self.digests.get(name) not in (None, _digest(value)):
                self._warn(name, f"{_DIFFERS} class attributes are not copied")
        return made

    def _warn(self, name: str, problem: str) -> None:
        fix = "if an @rpcfw.in_process method uses it, create it in an @rpcfw.on_process_start method instead"
        logger.warning("%s.%s %s; %s", self.qualname, name, problem, fix)

    def _create(self, default: object) -> Any:
        if self.whole is not None:
            return pickle.loads(self.whole)
        kind: Any = importlib.import_module(self.module)
        for part in self.qualname.split("."):
            kind = getattr(kind, part)
        values: dict[str, Any] = {}
        readers: dict[str, _Unpickler] = {}
        for name, data in self.attributes.items():
            with contextlib.suppress(Exception):  # on failure, treat it as unpicklable
                if data is not None:
                    readers[name] = _Unpickler(io.BytesIO(data))
                    values[name] = readers[name].load()
        missing = self.attributes.keys() - values.keys()
        if _has_parameters(kind) and (_requires_arguments(kind) or not (missing or _generators(values))):
            made = kind.__new__(kind)
        else:
            made = kind() if default is None else default
            values, missing = self._differences(made, values, missing)
            for name in _attributes(made).keys() - self.attributes.keys():
                object.__delattr__(made, name)
        for name in values if start_hooks(made) else ():
            if _full_name(kind) in readers[name].names:
                self._warn(name, "contains a separate copy of the service, whose start hooks do not run")
        for name in missing:
            values[name] = _Unavailable(f"{self.qualname}.{name}")
        for name, value in values.items():
            object.__setattr__(made, name, value)
        return made

    def _differences(
        self, default: object, values: dict[str, Any], missing: set[str]
    ) -> tuple[dict[str, Any], set[str]]:
        """Compare the captured state with a default instance of the class.

        Returns a tuple of two items: the attribute values to set on the default instance, and the names of the
        attributes that could not be copied and have no usable default.
        """
        own, pickled, digests = _attributes(default), _pickled_attributes(default), _digests(default)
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
            varying = {name for name, _ in digests.items() ^ _digests(other).items()} - self.loaded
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
                self._warn(name, "is copied, so all worker processes draw the same random numbers from it")
        # An attribute that cannot be pickled, such as a closure, may refer to one that is replaced.
        unchecked = (missing - self.large) & (missing if copied & differing & own.keys() else self.loaded)
        for name in sorted((differing | unchecked) - copied - replaced):
            self._warn(name, f"{_DIFFERS} each process calls the constructor to create it")
        return {name: values[name] for name in values.keys() & copied}, replaced


class _Unavailable:
    """A placeholder for an attribute that could not be pickled. Using the placeholder raises TypeError."""

    def __init__(self, name: str) -> None:
        self.__name = name

    def _fail(self, *args: object, **kwargs: object) -> NoReturn:
        raise TypeError(f"{self.__name} cannot be pickled, so it is unavailable in worker processes; {_FIX}")

    __getattr__ = __call__ = __bool__ = __len__ = __iter__ = __getitem__ = __enter__ = __exit__ = _fail
    __eq__ = __hash__ = __str__ = _fail


class _Buffer(io.BytesIO):
    def __init__(self, limit: int | None) -> None:
        super().__init__()
        self._limit = limit

    def write(self, data: Any, /) -> int:
        if self._limit is not None and self.tell() + memoryview(data).nbytes > self._limit:
            raise OverflowError
        return super().write(data)


class _Pickler(pickle.Pickler):
    limit: int | None = None

    def reducer_override(self, value: Any, /) -> Any:
        """Override pickling for locks, so that each one is restored as a new, unlocked lock."""
        if self.limit == _MAX_WATCHED_BYTES and hasattr(type(value), "nbytes") and value.nbytes > self.limit:
            raise OverflowError  # before an array copies its content
        return (_new_lock, (_REENTRANT[type(value)],)) if type(value) in _REENTRANT else NotImplemented


class _Unpickler(pickle.Unpickler):
    names: frozenset[str] = frozenset()

    def find_class(self, module: str, name: str, /) -> Any:
        """Return a class or function, and record its name."""
        found = super().find_class(module, name)
        self.names |= {_full_name(found, name)}
        return found


class _Digest(NamedTuple):
    size: int
    sha256: bytes
    has_generator: bool
    is_mapped: bool


class _DigestPickler(pickle.Pickler):
    owner: object = None
    has_generator = is_mapped = False
    table_bytes = 0
    substitutes: dict[int, tuple[object, object]]  # holds the original too, so that its ID is not reused

    def persistent_id(self, value: Any, /) -> Any:
        """Sort sets, because their order differs between processes, and replace tables with their digests."""
        if (kind := type(value)) not in _COLLECTIONS:
            return None
        is_set = kind is set or kind is frozenset
        if not is_set and len(value) < _MIN_TABLE_ITEMS:
            return None
        if id(value) not in self.substitutes:
            is_simple = is_set and {str, int}.issuperset(map(type, value))
            items = sorted(value, key=repr if is_simple else _sort_key) if is_set else None
            if is_simple and len(value) <= _FEW_ITEMS:
                return f"{kind.__name__}{items}"
            if table := _table_digest(items or value):
                self.table_bytes += table.size
            parts = [table.sha256] if table else items
            self.substitutes[id(value)] = value, parts and [kind.__name__, *parts]
        return self.substitutes[id(value)][1]

    def reducer_override(self, value: Any, /) -> Any:
        """Substitute the type's name for the service, a random number generator or a part that cannot be pickled."""
        if value is str:
            return NotImplemented
        if isinstance(value, (type, types.FunctionType)):
            cells = (
                (value.__closure__, value.__defaults__, value.__kwdefaults__)
                if not isinstance(value, type) and "<locals>" in value.__qualname__
                else None
            )
            return str, (_full_name(value) + _outline(value, int(not isinstance(value, type))),), cells
        if type(value).__name__ == "ndarray":
            self.is_mapped |= _is_mapped(value)
        if type(value).__name__ == "memmap" and value.mode in ("r", "r+", "w+"):  # processes share the file
            start = value.offset + value.ctypes.data - getattr(value.base, "ctypes", value.ctypes).data
            return str, (f"{value.filename} {start} {value.strides} {value.shape} {value.dtype}",)
        if type(value) is types.MappingProxyType:
            return str, (), dict(value)
        if type(value) is defaultdict:  # as a dict, it can be a table
            return str, (), (value.default_factory, dict(value))
        if type(value) is types.CellType:
            with contextlib.suppress(ValueError):  # the variable is not set
                return str, (), [value.cell_contents]
        if _is_random(type(value).__module__):
            self.has_generator = True
        elif value is not self.owner:
            with contextlib.suppress(Exception):
                reduce = copyreg.dispatch_table.get(type(value))
                parts = reduce(value) if reduce else value.__reduce_ex__(5)
                if isinstance(parts, str):
                    return str, (_full_name(value, parts),)
                return str, (parts[:2],), *parts[2:]
        return str, (type(value).__qualname__,)


def _full_name(value: Any, name: str = "") -> str:
    """Return the name of a class or function in the server. A script's module has another name in a pool process."""
    return f"{getattr(value, '__module__', '')}.{name or value.__qualname__}".replace(
        "__mp_main__", "__main__"
    )


def _sort_key(value: Any, depth: int = 3) -> str:
    """Return a key that orders the members of a set. `repr` would follow every path through a graph of objects."""
    if isinstance(value, (str, int, float, type, os.PathLike)):
        return repr(value)
    if not depth or isinstance(value, (dict, list, set)):
        return ""
    if isinstance(value, frozenset):
        return " ".join(sorted(_sort_key(part, 0) for part in value)) if len(value) <= _FEW_ITEMS else ""
    if parts := value if isinstance(value, tuple) else [*_attributes(value).values()]:
        return " ".join([_sort_key(part, depth - 1) for part in parts[:_FEW_ITEMS]])
    return repr(value) if isinstance(value, Hashable) else ""


class _TablePickler(pickle.Pickler):
    def reducer_override(self, value: Any, /) -> NoReturn:
        """Reject all values except the built-in ones, for which pickle does not call this method."""
        raise TypeError


def _unpack_records(table: Any) -> object:
    """Replace the items of a collection with their fields, if they are instances of one ordinary class."""
    keys, rows = (table, table.values()) if type(table) is dict else ((), table)
    kinds: set[Any] = {*map(type, rows)}
    kind = kinds.pop()
    if not kinds and kind.__reduce__ is object.__reduce__ and kind.__reduce_ex__ is object.__reduce_ex__:
        if kind.__new__ is object.__new__:
            next(iter(rows)).__reduce_ex__(5)  # raises TypeError if the class keeps its state in C
            return _full_name(kind), [*keys], [*map(kind.__getstate__, rows)]
        if kind.__base__ is tuple and not kind.__dictoffset__:  # a named tuple
            return _full_name(kind), [*keys], [*map(tuple, rows)]
    return table


def _table_digest(value: Any) -> _Digest | None:
    """Return the digest of a long collection of built-in values or records without sets, or else None.

    This is several times faster than `_DigestPickler`, because it needs no memo and no Python call for each item.
    """
    if type(value) not in _COLLECTIONS or len(value) < _MIN_TABLE_ITEMS:
        return None
    digest, seen, size = hashlib.sha256(), list[object](), 0

    def write(data: bytes) -> None:
        nonlocal size
        size += len(data) + 5 * len(seen)  # at least the size with a memo
        # The size is limited because shared items are written repeatedly.
        if size > 512 * len(value) or not {set, frozenset}.isdisjoint(map(type, seen)):
            raise OverflowError
        digest.update(data)
        seen.clear()

    file: Any = types.SimpleNamespace(write=write)
    pickler: Any = _TablePickler(file, 5)
    pickler.fast, pickler.persistent_id = True, seen.append
    with contextlib.suppress(Exception):
        pickler.dump(_unpack_records(value))
        return _Digest(size, digest.digest(), has_generator=False, is_mapped=False)
    return None


def _digest(value: object, owner: object = None) -> _Digest:
    """Return a digest of a value's content, for comparison with a value in another process."""
    digest, sizes = hashlib.sha256(), list[int]()

    def write(data: Any) -> None:
        view = pickle.PickleBuffer(data).raw()
        digest.update(view)
        sizes.append(len(view))

    file: Any = types.SimpleNamespace(write=write)
    pickler = _DigestPickler(file, 5)
    pickler.owner, pickler.substitutes = owner, {}
    try:
        pickler.dump(value)
    except Exception:  # it cannot be compared, so it counts as different
        write(os.urandom(16))
    return _Digest(
        sum(sizes) + pickler.table_bytes, digest.digest(), pickler.has_generator, pickler.is_mapped
    )


def _digests(instance: object) -> dict[str, _Digest]:
    """Return the digest of each attribute, unless a process cannot call the constructor."""
    if _has_parameters(type(instance)) and _requires_arguments(type(instance)):
        return {}
    return {name: _digest(value, instance) for name, value in _attributes(instance).items()}


@functools.cache
def _digests_elsewhere(kind: Any) -> Any:
    """Return the digests of a default instance in another process, or None if they are unavailable."""
    from rpcfw._server.pool_process import in_new_process  # imported here, as few servers need it

    return in_new_process(_default_digests, kind)


def _default_digests(kind: type) -> dict[str, _Digest]:
    return _digests(kind())


def _is_mapped(array: Any) -> bool:
    """Return whether an array uses shared memory or a mapped file, whose updates a copy would miss."""
    while (base := array.obj if isinstance(array, memoryview) else getattr(array, "base", None)) is not None:
        array = base
    return isinstance(array, mmap.mmap)


def _class_data(instance: object) -> dict[str, Any]:
    """Return the class attributes of an object, except methods, descriptors and those that the instance overrides."""
    found = {name: value for base in reversed(type(instance).__mro__) for name, value in vars(base).items()}
    names = found.keys() - _attributes(instance).keys()
    return {
        name: found[name]
        for name in names
        if not name.startswith("__") and not hasattr(type(found[name]), "__get__")
    }


def _new_lock(reentrant: bool) -> object:
    return threading.RLock() if reentrant else threading.Lock()


def _pickled(value: object, limit: int | None = None) -> bytes | None:
    pickler = _Pickler(buffer := _Buffer(limit))
    pickler.limit = limit
    try:
        pickler.dump(value)
    except Exception:
        return None
    return buffer.getvalue()


def _can_pickle(value: object) -> bool:
    if _table_digest(value):
        return True
    with contextlib.suppress(Exception):
        file: Any = types.SimpleNamespace(write=lambda data: None)
        _Pickler(file, 5).dump(value)
        return True
    return False


def _pickled_attributes(instance: object) -> dict[str, bytes | None]:
    limit = None if _has_parameters(type(instance)) else _MAX_REBUILT_BYTES
    return {name: _pickled(value, limit) for name, value in _attributes(instance).items()}


def _outlines(instance: object, pickled: Mapping[str, bytes | None]) -> dict[str, str]:
    return {name: _outline(value) for name, value in _attributes(instance).items() if pickled[name] is None}


def _outline(value: object, depth: int = 2) -> str:
    """Summarize an object that cannot be pickled, so that it can be compared with an object in another process.

    The summary holds its type, and the strings and numbers in its attributes or closure.
    """
    if isinstance(value, str | int | float):
        return repr(value)
    parts: list[object] = []
    if isinstance(value, types.FunctionType):
        with contextlib.suppress(ValueError):  # a variable of the closure is not set
            parts = [value.__code__.co_firstlineno, *(cell.cell_contents for cell in value.__closure__ or ())]
    elif depth:
        parts = [*getattr(value, "__dict__", {}).values()]
    return f"{type(value).__qualname__}({', '.join(_outline(part, depth - 1) for part in parts if depth)})"


def _attributes(instance: object) -> dict[str, Any]:
    state: Any = object.__getstate__(instance)
    parts = state if isinstance(state, tuple) else (state,)  # a tuple if the class has slots
    return {name: value for part in parts if part for name, value in part.items()}


def _generators(values: Mapping[str, object]) -> set[str]:
    """Return the names of the attributes that hold random number generators.

    Copies of a generator would produce the same numbers in every process.
    """
    return {name for name, value in values.items() if _is_random(type(value).__module__)}


@functools.cache
def _is_random(module: str) -> bool:
    return "random" in module.split(".")


def _equal(one: object, other: object) -> bool:
    try:
        return type(one) is type(other) and bool(one == other)
    except Exception:  # arrays have no truth value
        return False


def _is_customized(kind: type) -> bool:
    return any(getattr(kind, hook) is not getattr(object, hook) for hook in _HOOKS)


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
