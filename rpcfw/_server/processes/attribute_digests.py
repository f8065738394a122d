"""Summarizes a value, so that a pool process can compare it with the server's without receiving it.

A digest is the hash of a pickle that is never loaded. It only has to be equal for equal values in two processes, so
parts that vary or cannot be pickled are replaced with descriptions. A "table" is a long collection of simple items,
which has a faster path.
"""

from __future__ import annotations

import contextlib
import copyreg
import functools
import hashlib
import mmap
import os
import pickle  # noqa: TID251  # only between a server and its own pool, never for a peer's bytes
import types
from collections import defaultdict
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple, NoReturn

from rpcfw._server.processes.pickled_attributes import attributes_of, full_name

_FEW_ITEMS = 16
"""An arbitrary bound on the items that are converted to text, to describe a small set or to build a sort key."""
_MIN_TABLE_ITEMS = 1024
"""The length from which a collection is tried with `table_digest`."""
_MAX_BYTES_PER_ITEM = 512
_MEMO_ENTRY_BYTES = 5
"""The most bytes that pickle needs to record an object in its memo, or to refer to it."""
_PROTOCOL = 5
_COLLECTIONS = frozenset({dict, list, tuple, set, frozenset})


class Digest(NamedTuple):
    """The size and hash of a value, and whether it contains a random number generator or mapped memory."""

    size: int
    sha256: bytes
    has_rng: bool
    is_mapped: bool


class _DigestPickler(pickle.Pickler):
    """Pickles a value in a form that is the same in every process. `owner` is the service that holds the value."""

    owner: object = None
    has_rng = is_mapped = False
    table_bytes = 0
    substitutes: dict[int, tuple[object, object]]  # holds the original too, so that its ID is not reused

    def persistent_id(self, value: Any, /) -> Any:
        """Sort sets, because their order differs between processes, and replace tables with their digests."""
        if (kind := type(value)) not in _COLLECTIONS:
            return None
        is_set = kind is set or kind is frozenset
        if not is_set and len(value) < _MIN_TABLE_ITEMS:
            return None
        if id(value) in self.substitutes:
            _, known = self.substitutes[id(value)]
            return known
        items = value
        if is_set:
            is_simple = {str, int}.issuperset(map(type, value))
            sort_key: Callable[[Any], str] = repr if is_simple else _sort_key
            items = sorted(value, key=sort_key)
            # A small set is described in place, so its digest does not depend on whether the set is shared.
            if is_simple and len(value) <= _FEW_ITEMS:
                return f"{kind.__name__}{items}"
        substitute: list[object] | None = None  # None makes pickle write the collection as usual
        if table := table_digest(items):
            self.table_bytes += table.size
            substitute = [kind.__name__, table.sha256]
        elif is_set:
            substitute = [kind.__name__, *items]
        self.substitutes[id(value)] = value, substitute
        return substitute

    def reducer_override(self, value: Any, /) -> Any:
        """Substitute the type's name for the service, a random number generator or a part that cannot be pickled."""
        # A result has the form of `__reduce__`: a callable, its arguments, and optionally a state. `str` is only a
        # placeholder for the callable. It must itself be pickled as usual, or the recursion would not end.
        if value is str:
            return NotImplemented
        if isinstance(value, type):
            # The attributes of a class are ignored. At depth 0, the outline only adds the name of the metaclass, so the
            # text for an ordinary class `shop.Order` is "shop.Ordertype()".
            return str, (full_name(value) + outline_of(value, depth=0),), None
        if isinstance(value, types.FunctionType):
            is_local = "<locals>" in value.__qualname__
            captured = (value.__closure__, value.__defaults__, value.__kwdefaults__) if is_local else None
            # The outline adds the line and the closure, since all lambdas of a scope have the same name.
            return str, (full_name(value) + outline_of(value, depth=1),), captured
        if type(value).__name__ == "ndarray":
            self.is_mapped |= _is_mapped(value)
        # In these modes, all processes see the same file, so the position of the array in it identifies the content.
        if type(value).__name__ == "memmap" and value.mode in ("r", "r+", "w+"):
            # A slice such as `array[10:]` keeps the `offset` of its base array, so add the distance between their
            # addresses. The base of a whole array is an `mmap`, which has no `ctypes`, so the distance is 0.
            start = value.offset + value.ctypes.data - getattr(value.base, "ctypes", value.ctypes).data
            return str, (f"{value.filename} {start} {value.strides} {value.shape} {value.dtype}",)
        if type(value) is types.MappingProxyType:
            return str, (), dict(value)
        if type(value) is defaultdict:  # only a plain dict can use `table_digest`
            return str, (), (value.default_factory, dict(value))
        if type(value) is types.CellType:
            with contextlib.suppress(ValueError):  # the variable is not set
                return str, (), [value.cell_contents]
        if is_random(type(value).__module__):
            self.has_rng = True
        elif value is not self.owner:
            with contextlib.suppress(Exception):
                reduce = copyreg.dispatch_table.get(type(value))
                parts = reduce(value) if reduce else value.__reduce_ex__(_PROTOCOL)
                if isinstance(parts, str):  # the name of a global variable
                    return str, (full_name(value, parts),)
                constructor_call, state_and_items = parts[:2], parts[2:]
                return str, (constructor_call,), *state_and_items
        return str, (type(value).__qualname__,)


def _sort_key(value: Any, depth: int = 3) -> str:
    """Return a key that orders the members of a set. `repr` would follow every path through a graph of objects."""
    if isinstance(value, (str, int, float, type, os.PathLike)):
        return repr(value)
    if not depth or isinstance(value, (dict, list, set)):
        return ""
    if isinstance(value, frozenset):
        return " ".join(sorted(_sort_key(part, 0) for part in value)) if len(value) <= _FEW_ITEMS else ""
    parts = value if isinstance(value, tuple) else [*attributes_of(value).values()]
    if parts:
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
    if len(kinds) > 1:
        return table
    (kind,) = kinds
    has_default_pickling = kind.__reduce__ is object.__reduce__ and kind.__reduce_ex__ is object.__reduce_ex__
    if has_default_pickling:
        if kind.__new__ is object.__new__:
            next(iter(rows)).__reduce_ex__(_PROTOCOL)  # raises TypeError if the class keeps its state in C
            return full_name(kind), [*keys], [*map(kind.__getstate__, rows)]
        if kind.__base__ is tuple and not kind.__dictoffset__:  # a named tuple
            return full_name(kind), [*keys], [*map(tuple, rows)]
    return table


def table_digest(value: Any) -> Digest | None:
    """Return the digest of a long collection of built-in values or records without sets, or else None.

    This is several times faster than `_DigestPickler`, because it needs no memo and no Python call for each item.
    """
    if type(value) not in _COLLECTIONS or len(value) < _MIN_TABLE_ITEMS:
        return None
    digest = hashlib.sha256()
    seen: list[object] = []  # the objects that were pickled since the last write
    size = 0

    def write(data: bytes) -> None:
        nonlocal size
        # Include the memo that an ordinary pickle would have, so that the size of a copy is not underestimated.
        size += len(data) + _MEMO_ENTRY_BYTES * len(seen)
        # Give up if the output grows too much, since shared items are written repeatedly without a memo. Also give up
        # on sets, whose order differs between processes.
        if size > _MAX_BYTES_PER_ITEM * len(value) or not {set, frozenset}.isdisjoint(map(type, seen)):
            raise OverflowError
        digest.update(data)
        seen.clear()

    file: Any = types.SimpleNamespace(write=write)
    pickler: Any = _TablePickler(file, _PROTOCOL)
    pickler.fast = True  # disables the memo
    pickler.persistent_id = seen.append  # receives every object, and returns None to pickle it as usual
    with contextlib.suppress(Exception):
        pickler.dump(_unpack_records(value))
        return Digest(size, digest.digest(), has_rng=False, is_mapped=False)
    return None


def digest_of(value: object, owner: object = None) -> Digest:
    """Return a digest of a value's content, for comparison with a value in another process."""
    digest = hashlib.sha256()
    sizes: list[int] = []

    def write(data: Any) -> None:
        view = pickle.PickleBuffer(data).raw()
        digest.update(view)
        sizes.append(len(view))

    file: Any = types.SimpleNamespace(write=write)
    pickler = _DigestPickler(file, _PROTOCOL)
    pickler.owner = owner
    pickler.substitutes = {}
    try:
        pickler.dump(value)
    except Exception:  # it cannot be compared, so it counts as different
        write(os.urandom(16))
    return Digest(sum(sizes) + pickler.table_bytes, digest.digest(), pickler.has_rng, pickler.is_mapped)


def _is_mapped(array: Any) -> bool:
    """Return whether an array uses shared memory or a mapped file, whose updates a copy would miss."""
    while True:
        base = array.obj if isinstance(array, memoryview) else getattr(array, "base", None)
        if base is None:
            return isinstance(array, mmap.mmap)
        array = base


def outline_of(value: object, depth: int = 2) -> str:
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
    return f"{type(value).__qualname__}({', '.join(outline_of(part, depth - 1) for part in parts if depth)})"


@functools.cache
def is_random(module: str) -> bool:
    """Return whether a module defines random number generators."""
    return "random" in module.split(".")
