"""Receive buffers for large messages, allocated at their full size to avoid copying."""

# A body that ends with a binary value may be received in two parts: the prefix, and the value as `bytes`. If the value
# is declared as `bytes`, the caller receives it without a copy.

import contextlib
import functools
import io
import mmap
from collections.abc import Callable
from typing import NamedTuple

import msgpack

from rpcfw._core.budget import LARGE_BYTES, keep_freed_memory
from rpcfw._core.speedups.choice import compiled

_BINARY = 0xC6
"""The msgpack type "bin 32", which is followed by a 4-byte length."""
_BINARY_HEAD_BYTES = 5
_MAX_HEAD_BYTES = 4096
_ARRAY_KEY = b"\xa4_pad"
"""The encoded map key "_pad", which precedes the data of a large NumPy array.

Such a message never gets a `lazy_buffer`, because mapping new pages for it would halve the throughput.
"""


class LargeBody:
    """The receive buffer for a large frame or message, allocated at its final size to avoid copies.

    Attributes:
        head: the prefix before `view`. Empty if `view` holds the whole body.
        view: the buffer to read into.
        preallocated_bytes: the number of bytes allocated up front, or 0 if the buffer is allocated lazily.
    """

    __slots__ = ("_store", "head", "preallocated_bytes", "view")

    def __init__(
        self,
        size: int,
        first: bytes | memoryview,
        *,
        preallocate: bool,
        may_part: bool,
        of_arguments: bool = True,
    ) -> None:
        """Allocate the buffer. Raises MemoryError or OSError if the system is out of memory.

        Args:
            size: the size of the body.
            first: the bytes received so far. They are not copied into the buffer.
            preallocate: whether to allocate the memory up front, which is much faster.
            may_part: whether the body may be received in parts.
            of_arguments: whether the body contains the arguments of a call, as opposed to its result.
        """
        self.head = b""
        self.preallocated_bytes = size if preallocate else 0
        self._store: _Store | None = None
        start = binary_start(bytes(first[:_MAX_HEAD_BYTES]), size) if may_part else 0
        # A result with fields before its binary value is joined again to be decoded. That copy is only acceptable for a
        # preallocated body, whose size is limited.
        needs_joining = not of_arguments and start > _BINARY_HEAD_BYTES
        if start and (preallocate or not needs_joining):
            self.head = bytes(first[:start])
            # The store adopts these bytes without copying, because nothing else references them, and returns the same
            # object in the end. For large sizes, the system allocates each page on first write.
            new_bytes, _ = _allocators()
            self._store = _new_store(new_bytes(size - start))
            self.view = self._store.getbuffer()
        elif preallocate or _ARRAY_KEY in bytes(first[:_MAX_HEAD_BYTES]):
            _, new_bytearray = _allocators()
            self.view = memoryview(new_bytearray(size))
        else:
            self.view = lazy_buffer(size)

    def whole(self) -> memoryview:
        """Return a memoryview of the received data. Do not write to the buffer afterwards."""
        # If `head` is set, the view is backed by a `bytes` object.
        if self._store is None:
            return self.view
        self.view.release()  # BytesIO returns a copy while a view exists
        return memoryview(self._store.getvalue())


class _Store(io.BytesIO):
    """A `BytesIO` that ignores the `BufferError` raised by closing it while a `memoryview` of it still exists."""

    # If the buffer and the view are dropped with their connection, the garbage collector may close the buffer while the
    # view still exists.

    __slots__ = ()

    def close(self) -> None:
        with contextlib.suppress(BufferError):
            super().close()


_new_store: Callable[[bytes], _Store] = _Store if compiled is None else compiled.BytesStore
COPIES_WHILE_VIEWED = compiled is None
"""Whether `LargeBody.whole` copies a trailing binary value if a view of it still exists."""


class _Allocators(NamedTuple):
    new_bytes: Callable[[int], bytes]
    new_bytearray: Callable[[int], bytearray]


@functools.cache
def _allocators() -> _Allocators:
    """Return functions that allocate `bytes` and `bytearray` buffers of a given size.

    The buffers may be uninitialized, so fill them completely before use.
    """
    keep_freed_memory()
    return _unfilled() or _Allocators(bytes, bytearray)


def _unfilled() -> _Allocators | None:
    """Return CPython's allocators for uninitialized buffers, or None if `ctypes` cannot access them.

    Zeroing a buffer would take a large part of the time needed to receive it.
    """
    try:
        import ctypes  # takes milliseconds, and most processes never see a large message

        # Create new function objects, because those of `pythonapi` are shared with other libraries.
        prototype = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t)
        new_bytes = prototype(("PyBytes_FromStringAndSize", ctypes.pythonapi))
        new_bytearray = prototype(("PyByteArray_FromStringAndSize", ctypes.pythonapi))
    except Exception:  # the exception depends on the platform
        return None
    return _Allocators(functools.partial(new_bytes, None), functools.partial(new_bytearray, None))


def lazy_buffer(size: int) -> memoryview:
    """Return a buffer whose pages are only allocated when they are first written."""
    if size < LARGE_BYTES:
        return memoryview(bytearray(size))
    return memoryview(mmap.mmap(-1, size, access=mmap.ACCESS_COPY))  # private: shared pages cost a third more


class _Map(list[tuple[object, object]]):
    """A msgpack map decoded as a list of pairs. This type distinguishes maps from arrays and keeps duplicate keys."""


def binary_start(first: bytes, size: int) -> int:
    """Return the offset at which the binary data at the end of a msgpack message starts, or 0 if there is none.

    The value must be the whole message, or the last value of a top-level map.

    Args:
        first: the first bytes of the message, enough to reach the binary value.
        size: the size of the message.
    """
    at = first.find(_BINARY)
    while at >= 0:
        start = at + _BINARY_HEAD_BYTES
        if start <= len(first) and int.from_bytes(first[at + 1 : start], "big") == size - start:
            try:
                # The match could be a coincidence. Replace it with nil (0xC0), and check that nil is the last value.
                value = msgpack.unpackb(first[:at] + b"\xc0", object_pairs_hook=_Map)
            except ValueError, RecursionError, msgpack.UnpackException:
                return 0
            if type(value) is _Map:
                value = value[-1][1]
            return start if value is None else 0
        at = first.find(_BINARY, at + 1)
    return 0
