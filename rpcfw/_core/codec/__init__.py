"""Serialization of values to and from msgpack, based on their type annotations."""

from rpcfw._core.codec.containers import GUARDED_BYTES
from rpcfw._core.codec.encoders import Buffer, Encoded
from rpcfw._core.codec.models import encode_revealing, encode_value
from rpcfw._core.codec.plan import (
    ArgumentsPlan,
    Plan,
    fitting_items,
    plan_of,
    plan_of_arguments,
    plan_of_items,
    size_of,
)
from rpcfw._core.codec.problems import MessageError

__all__ = [
    "GUARDED_BYTES",
    "ArgumentsPlan",
    "Buffer",
    "Encoded",
    "MessageError",
    "Plan",
    "encode_revealing",
    "encode_value",
    "fitting_items",
    "plan_of",
    "plan_of_arguments",
    "plan_of_items",
    "size_of",
]
