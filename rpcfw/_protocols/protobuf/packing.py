"""Serializes, parses and packs single messages outside a call."""

import functools
from collections.abc import Callable
from typing import Any, Final

from google.protobuf import any_pb2, empty_pb2, field_mask_pb2
from google.protobuf.message import Message

from rpcfw._core.codec import MessageError, plan_of
from rpcfw._core.tree import node_of
from rpcfw._protocols.protobuf.codec import Codec
from rpcfw._protocols.protobuf.converter import Direction
from rpcfw._protocols.protobuf.forms import Forms
from rpcfw._protocols.protobuf.messages import BOUND, AnyMessage, Empty, FieldMask
from rpcfw._protocols.protobuf.method import _whole

TYPE_PREFIX: Final = "type.googleapis.com/"
_WELL_KNOWN: Final[dict[type, Any]] = {
    AnyMessage: any_pb2.Any,
    Empty: empty_pb2.Empty,
    FieldMask: field_mask_pb2.FieldMask,
}


def serialize(message: object) -> bytes:
    """Return a generated dataclass or a ``_pb2`` message in protobuf's binary format.

    Raises:
        ValueError: The .proto file does not allow the value of a field.
    """
    _, (encode, _) = _codec(type(message))
    try:
        return encode(message)
    except MessageError as error:
        raise ValueError(f"cannot serialize {type(message).__qualname__}: {error}") from None


def parse[T](data: bytes, cls: type[T]) -> T:
    """Return the generated dataclass or ``_pb2`` message in binary data. Raises ValueError if the data is invalid."""
    _, (_, decode) = _codec(cls)
    try:
        message: T = decode(data)
    except MessageError as error:
        raise ValueError(f"cannot parse {cls.__qualname__}: {error}") from None
    return message


def pack(message: object) -> AnyMessage:
    """Return an ``Any`` that holds a generated dataclass or a ``_pb2`` message."""
    name, _ = _codec(type(message))
    return AnyMessage(TYPE_PREFIX + name, serialize(message))


def unpack[T](packed: AnyMessage | any_pb2.Any, cls: type[T]) -> T | None:
    """Return the message in an ``Any``, or None if it is not a `cls`. Raises ValueError if the data is invalid."""
    return parse(packed.value, cls) if packed.type_url.rpartition("/")[2] == _codec(cls)[0] else None


def _new_codec(cls: Any) -> tuple[str, Codec]:
    """Return the full name and the codec of a message class."""
    if not isinstance(cls, type):
        raise TypeError(f"expected a message class as the second argument, got {cls!r:.60}")
    if issubclass(cls, Message) or cls in _WELL_KNOWN:
        descriptor = _WELL_KNOWN.get(cls, cls).DESCRIPTOR
    elif base := next((each for each in cls.__mro__ if each in BOUND), None):
        descriptor = BOUND[base]()
    else:
        raise TypeError(
            f"{cls.__qualname__} is not a protobuf message; use a _pb2 class or a generated dataclass"
        )
    # Like a request, the message keeps the values of secrets. `is_described=False` omits the additional fields in which
    # rpcfw reports which fields of a pydantic model are set.
    direction = Direction(is_request=True, is_described=False)
    return descriptor.full_name, _whole(descriptor, Forms().of(node_of(cls)), plan_of(cls), direction)


_codec: Callable[[Any], tuple[str, Codec]] = functools.lru_cache(maxsize=4096)(_new_codec)
