"""Copies the arguments and results of calls between a server and its process pool.

Encoding is fast, but may run serializers again, and masks secrets. Values with those are pickled if
possible. Stream items travel over a socket, so they are always encoded.
"""

from __future__ import annotations

import contextlib
import io
import pickle  # noqa: TID251  # only between a server and its own pool, never for a peer's bytes
from collections.abc import Callable
from typing import Any

from rpcfw._core.codec import MessageError, encode_copy
from rpcfw._core.codec.array_data import receiving_arrays
from rpcfw._core.codec.instances import narrowing
from rpcfw._core.codec.pydantic_types import holds_writers
from rpcfw._core.codec.structure import remembered
from rpcfw._core.codec.walker import same
from rpcfw._core.method_codec import MethodCodec
from rpcfw.errors import Code, RpcError

_PICKLED = b"\xc1"
"""The first byte of pickled values. No msgpack message starts with it."""


def pack_arguments(codec: MethodCodec, arguments: tuple[Any, ...]) -> bytes:
    """Return a copy of a call's arguments. Raises RpcError INVALID_ARGUMENT."""
    types = [parameter.type for parameter in codec.spec.parameters]
    return _pickled(types, arguments) or codec.encode_arguments(arguments)


def unpack_arguments(codec: MethodCodec, data: bytes) -> Any:
    """Return the arguments that `pack_arguments` has copied."""
    return (
        _unpickled(data)
        if data.startswith(_PICKLED)
        else receiving_arrays(codec.arguments.decode_stored)(data)
    )


def pack_result(codec: MethodCodec, result: Any) -> bytes:
    """Return a copy of a call's result. Raises RpcError INTERNAL."""
    return _pickled([codec.spec.result], (result,)) or encode_item(codec, result)


def unpack_result(codec: MethodCodec, data: bytes) -> Any:
    """Return the result that `pack_result` has copied. Raises RpcError INTERNAL."""
    return _unpickled(data)[0] if data.startswith(_PICKLED) else decode_item(codec, data)


def encode_item(codec: MethodCodec, item: Any) -> bytes:
    """Encode a stream item or a result. Raises RpcError INTERNAL."""
    try:
        return encode_copy(codec.spec.result, item)
    except Exception as error:
        raise _misfit(codec, codec.result.encoding_error(error, item)) from error


def decode_item(codec: MethodCodec, data: bytes) -> Any:
    """Decode a stream item or a result. Raises RpcError INTERNAL."""
    try:
        return receiving_arrays(codec.result.decode_stored)(data)
    except Exception as error:
        raise _misfit(codec, codec.result.decoding_error(error, data)) from error


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: Any, /) -> Any:
        if type(value) is object:
            raise pickle.PicklingError("a copy of a sentinel would be another object")
        return NotImplemented


def _pickled(types: list[Any], values: tuple[Any, ...]) -> bytes:
    """Return pickled values, or empty bytes if they must be encoded."""
    if any(map(holds_writers, types)):
        with contextlib.suppress(Exception):  # a class is local, or the codec will explain the error
            exact = tuple(_narrowing(declared)(value) for declared, value in zip(types, values, strict=True))
            data = io.BytesIO()
            data.write(_PICKLED)
            _Pickler(data, pickle.HIGHEST_PROTOCOL).dump(exact)
            _unpickled(data.getvalue())  # some objects can only be written
            return data.getvalue()
    return b""


def _unpickled(data: bytes) -> Any:
    return pickle.loads(memoryview(data)[1:])


@remembered
def _narrowing(declared: Any) -> Callable[[Any], Any]:
    return narrowing(declared, same)


def _misfit(codec: MethodCodec, problem: MessageError) -> RpcError:
    return RpcError(
        Code.INTERNAL, f"{codec.path}: the result does not match the declared return type: {problem.summary}"
    )
