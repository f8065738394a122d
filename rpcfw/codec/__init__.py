"""Encoding typed values to bytes and decoding them, with one plan for each declared type."""

from rpcfw.codec.containers import GUARDED_BYTES
from rpcfw.codec.encoders import Buffer, Encoded, encode_value
from rpcfw.codec.plan import (
    ArgumentsPlan,
    Plan,
    fitting_items,
    plan_of,
    plan_of_arguments,
    plan_of_items,
    size_of,
)
from rpcfw.codec.problems import MessageError

__all__ = [
    "GUARDED_BYTES",
    "ArgumentsPlan",
    "Buffer",
    "Encoded",
    "MessageError",
    "Plan",
    "encode_value",
    "fitting_items",
    "plan_of",
    "plan_of_arguments",
    "plan_of_items",
    "size_of",
]
