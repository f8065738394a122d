"""Encodes and decodes values as their declared types, in msgpack and JSON, and prepares them for protobuf.

pydantic creates models and writes their JSON, and msgspec does everything around them. For msgpack and protobuf, rpcfw
reads the fields of a model itself. All parts learn about types from `rpcfw._core.tree`.

Each of these imports only those after it: `plan` and `arguments`, `send`, `receive`, `limits`, `common`.

| Folder | Content |
|---|---|
| `send/` | Filtering, the conversion of dicts and rows, serializers, and the writers |
| `receive/` | Validation, unset fields, and the explanation of errors |
| `limits/` | The memory estimate, and validators that stop at the first invalid item |
| `common/` | Errors, the `Walker` that conversions are built on, and access to pydantic and msgspec |
"""

from rpcfw._core.codec.arguments import ArgumentsPlan, plan_of_arguments
from rpcfw._core.codec.common.errors import MessageError, MessageTooLarge
from rpcfw._core.codec.common.functions import Buffer, Encoded
from rpcfw._core.codec.common.packing import encode_revealing, encode_value
from rpcfw._core.codec.limits.bounds import GUARDED_BYTES
from rpcfw._core.codec.plan import Plan, json_encoder, plan_of, plan_of_items, plan_of_request, size_of
from rpcfw._core.codec.send.json import encode_json

__all__ = [
    "GUARDED_BYTES",
    "ArgumentsPlan",
    "Buffer",
    "Encoded",
    "MessageError",
    "MessageTooLarge",
    "Plan",
    "encode_json",
    "encode_revealing",
    "encode_value",
    "json_encoder",
    "plan_of",
    "plan_of_arguments",
    "plan_of_items",
    "plan_of_request",
    "size_of",
]
