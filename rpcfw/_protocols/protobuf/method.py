"""`ProtoMethod`, the protobuf codec of one RPC method."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from rpcfw._core.interface import MethodSpec

NO_ITEM: Final = object()
"""Returned by `ProtoMethod.decode_item` for a message that only carries the arguments of a client stream."""


class ProtoMethod:
    """Converts the values of one method to and from serialized protobuf messages.

    The functions are on the hot path. They validate values as the native codec does, and raise MessageError.

    Attributes:
        path: The gRPC path, such as ``/shop.Orders/Get``.
        descriptor: The protobuf `MethodDescriptor`.
        has_header: Whether the method has a client stream and other parameters. The first message then carries them.
        encode_request: Encodes `Call.arguments`. The position of a client stream is ignored.
        decode_request: Returns the arguments, not including a client stream.
        encode_item: Encodes an item of the client stream.
        decode_item: Returns the item in a message of the client stream, or `NO_ITEM`.
        encode_result: Encodes the result, or an item of the server stream.
        decode_result: Returns the result, or an item of the server stream.
    """

    path: str
    descriptor: Any
    has_header: bool
    encode_request: Callable[[tuple[Any, ...]], bytes]
    decode_request: Callable[[bytes], tuple[Any, ...]]
    encode_item: Callable[[Any], bytes]
    decode_item: Callable[[bytes], Any]
    encode_result: Callable[[Any], bytes]
    decode_result: Callable[[bytes], Any]

    def request_from_json(self, data: bytes) -> bytes:
        """Convert a request from protobuf's JSON format to the binary format. Raises MessageError."""
        raise NotImplementedError

    def result_to_json(self, data: bytes) -> bytes:
        """Convert a response from protobuf's binary format to the JSON format."""
        raise NotImplementedError

    def encode_error(self, error: Exception) -> tuple[str, bytes]:
        """Return the full message name and the serialized fields of a declared error. Raises MessageError."""
        raise NotImplementedError

    def decode_error(self, name: str, data: bytes) -> Exception | None:
        """Return the declared error in a message, or None if `name` is not one. Raises MessageError."""
        raise NotImplementedError


def proto_method(spec: MethodSpec) -> ProtoMethod:
    """Return the cached protobuf codec of a method. Raises InterfaceError if protobuf cannot carry one of its types."""
    raise NotImplementedError
