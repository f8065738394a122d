"""Buffers for large bodies. They have the right size from the start, so what is read into them is not copied again.

A body that ends with one binary value may be received in two parts: what goes before, and the value as `bytes`. Where
`bytes` are declared, the caller gets that value without a copy.
"""

from __future__ import annotations

import contextlib
import functools
import io
import mmap
from collections.abc import Callable

import msgpack

from rpcfw._core.budget import LARGE_BYTES

_KEPT_BYTES = 8 * 1024 * 1024
_BINARY = 0xC6
_BINARY_HEAD_BYTES = 5
_MAX_HEAD_BYTES = 4096


class LargeBody:
    """A large body on its way.

    Attributes:
        head: what goes before `view`; empty where that takes the whole body.
        view: where the bytes go.
        taken: how much memory the buffer took at once; 0 when it takes it as bytes come.
    """

    __slots__ = ("_store", "head", "taken", "view")

    def __init__(
        self, size: int, first: bytes | memoryview, *, taken: bool, may_part: bool, of_arguments: bool = True
    ) -> None:
        """Take a buffer. Raises MemoryError or OSError where the system has none.

        Args:
            size: of the body.
            first: what has come of it. It is not put into the buffer.
            taken: whether to take the memory at once, which is much faster.
            may_part: whether it may be received in parts.
            of_arguments: a map in it is one of arguments. In a result it may be a message, whose parts must be joined
                again: that takes too long for a body whose memory is not taken at once, which may have any size.
        """
        self.head = b""
        self.taken = size if taken else 0
        self._store: _Store | None = None
        start = binary_start(bytes(first[:_MAX_HEAD_BYTES]), size) if may_part else 0
        if start and (taken or of_arguments or start == _BINARY_HEAD_BYTES):
            self.head = bytes(first[:start])
            # It takes these bytes over as they are, for nobody else has them, and gives them out again in the end. The
            # system gives memory for many of them page by page, when they are written.
            self._store = _Store(_allocators()[0](size - start))
            self.view = self._store.getbuffer()
        else:
            self.view = memoryview(_allocators()[1](size)) if taken else lazy_buffer(size)

    def whole(self) -> memoryview:
        """What the view has, now that all has come, with `head` of a `bytes`. Write nothing to `view` any more."""
        if self._store is None:
            return self.view
        self.view.release()  # while there is a view of it, the store gives out a copy
        return memoryview(self._store.getvalue())


class _Store(io.BytesIO):
    """Bytes that are written through a view of them.

    The garbage collector may close it while the view exists, where both are dropped with a connection.
    """

    __slots__ = ()

    def close(self) -> None:
        with contextlib.suppress(BufferError):
            super().close()


_Allocators = tuple[Callable[[int], bytes], Callable[[int], bytearray]]


@functools.cache
def _allocators() -> _Allocators:
    """How to make `bytes`, and a `bytearray`, of a size for a body that fills all of it before anybody sees it."""
    _keep_memory()
    return _unfilled() or (bytes, bytearray)


def _unfilled() -> _Allocators | None:
    """Of CPython's own, which leave the memory as it is: to zero it takes a large part of the time to receive it.

    None where `ctypes` cannot reach them.
    """
    try:
        import ctypes  # takes milliseconds, and most processes never see a large message

        # new function objects, as those of `pythonapi` are shared by all its users
        prototype = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t)
        new_bytes = prototype(("PyBytes_FromStringAndSize", ctypes.pythonapi))
        new_bytearray = prototype(("PyByteArray_FromStringAndSize", ctypes.pythonapi))
    except Exception:  # whatever a platform without them raises
        return None
    return functools.partial(new_bytes, None), functools.partial(new_bytearray, None)


def _keep_memory() -> None:
    """Once there are large messages, have the C library keep the memory of some of them when they are freed.

    glibc takes the largest block that was mapped and freed as the measure of what is worth keeping, and else gives back
    the end of its heap whenever two megabytes of it are free: the next message is then faulted in page by page, which
    takes longer than to copy it. The block here is never touched, so it costs no memory.
    """
    bytearray(_KEPT_BYTES)


def lazy_buffer(size: int) -> memoryview:
    """A buffer that the system gives memory page by page, when it is written to, not when it is asked for."""
    if size < LARGE_BYTES:
        return memoryview(bytearray(size))
    return memoryview(mmap.mmap(-1, size, access=mmap.ACCESS_COPY))  # private: shared pages cost a third more


class _Map(list[tuple[object, object]]):
    """A map as its pairs, so that it is told from an array, and a key that comes twice counts twice."""


def binary_start(first: bytes, size: int) -> int:
    """Where in a msgpack message of `size` bytes the content of the binary value begins that is all of it, or the last
    value of the map that it is; 0 where there is no such.

    Args:
        first: the message's first bytes, enough to reach the binary value.
        size: of the message.
    """
    at = first.find(_BINARY)
    while at >= 0:
        start = at + _BINARY_HEAD_BYTES
        if start <= len(first) and int.from_bytes(first[at + 1 : start], "big") == size - start:
            try:
                value = msgpack.unpackb(first[:at] + b"\xc0", object_pairs_hook=_Map)
            except (ValueError, RecursionError, msgpack.UnpackException):
                return 0
            if type(value) is _Map:
                value = value[-1][1]
            return start if value is None else 0
        at = first.find(_BINARY, at + 1)
    return 0
