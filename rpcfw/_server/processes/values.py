"""Converts the arguments and results of calls in the process pool to bytes, and back.

A value is encoded as its declared type, which is fast and also converts rows and dicts. But decoding omits private
attributes and subclasses, and runs validators again. If that would change the value, it is pickled instead.
"""

import pickle  # noqa: TID251  # only between a server and its own pool, never for a peer's bytes
from collections import deque
from collections.abc import Callable, Collection, Iterator
from typing import Any

from rpcfw._core.codec import plan_of
from rpcfw._core.codec.common.arrays import receiving_arrays
from rpcfw._core.codec.send.conform import writable_maker
from rpcfw._core.codec.send.undeclared import is_untyped, may_hold_untyped_messages, with_loaded_rows
from rpcfw._core.failures.public import internal
from rpcfw._core.method_codec import MethodCodec
from rpcfw._core.result_copy import changed_field, check_computed_values, decode_copy, encode_copy
from rpcfw._core.tree import Node, node_of
from rpcfw._core.tree.traits import runs_serializers, runs_validators
from rpcfw._server.processes.attributes import PYDANTIC_PRIVATE
from rpcfw.errors import Code, RpcError

_PICKLED = b"\xc1"
"""The prefix of a pickled value. It is invalid in MessagePack."""


def pack_arguments(codec: MethodCodec, arguments: tuple[Any, ...]) -> bytes:
    """Return the arguments of a call as bytes. Raises RpcError if they cannot be passed on unchanged."""
    data = codec.encode_arguments(arguments)
    if not any(node.holds(_may_change) for node in codec.arguments.nodes):
        return data
    if _is_restored(codec.arguments.decode_stored, data, arguments):
        return data
    if pickled := _pickled(arguments):
        return pickled
    try:
        restored = unpack_arguments(codec, data)
    except Exception:  # the pool process fails in the same way, and reports the error
        return data
    field = changed_field(data, codec.encode_arguments(restored))
    if not field:
        field = next(_changed_attributes(arguments, restored), "")
    if field:
        message = (
            f"{codec.path}: an argument cannot be pickled, and a copy changes {field}; remove the attribute that "
            "cannot be pickled, or the validator or serializer that changes its own output"
        )
        raise internal(RpcError(Code.INTERNAL, message, executed=False))
    return data


def unpack_arguments(codec: MethodCodec, data: bytes) -> Any:
    """Return the arguments that `pack_arguments` has packed."""
    return _unpacked(codec.arguments.decode_stored, data)


def pack_result(declared: Any, result: Any) -> bytes:
    """Return a result or stream item as bytes. Raises an exception if it cannot be passed on unchanged."""
    node = node_of(declared)
    has_untyped_messages = node.holds(is_untyped) and may_hold_untyped_messages(node, result)
    if not has_untyped_messages and not node.holds(_may_change):
        return encode_copy(declared, result)
    # Rows can only be read in this process, and a dict would not equal the model that it is decoded as.
    result = with_loaded_rows(writable_maker(node)(result))
    data = encode_copy(declared, result)
    if _is_restored(plan_of(declared, stored=True).decode_stored, data, result):
        return data
    if pickled := _pickled(result):
        return pickled
    # The difference may be harmless, such as a lock in a private attribute. These raise an error if it is not.
    check_computed_values(declared, result, data)
    decode_copy(declared, data)
    return data


def unpack_result(declared: Any, data: bytes) -> Any:
    """Return the result that `pack_result` has packed."""
    return _unpacked(plan_of(declared, stored=True).decode_stored, data)


def _may_change(node: Node) -> bool:
    """Return whether a decoded value of a type, without its children, can differ from the original."""
    has_private_attributes = bool(getattr(node.cls, "__private_attributes__", None))
    return has_private_attributes or runs_validators(node) or runs_serializers(node)


def _is_restored(decode: Callable[[bytes], Any], data: bytes, value: object) -> bool:
    """Return whether data decodes to a value. pydantic also compares the classes and the private attributes."""
    try:
        return bool(_unpacked(decode, data) == value)
    except Exception:  # a validator may reject its own output, and arrays cannot be compared
        return False


def _changed_attributes(original: object, copy: object) -> Iterator[str]:
    """Yield the names of the picklable private attributes in a value that differ in its copy."""
    copied = getattr(copy, PYDANTIC_PRIVATE, None) or {}
    for name, value in (getattr(original, PYDANTIC_PRIVATE, None) or {}).items():
        if not _pickled(value):
            continue
        if name not in copied or not _is_equal(value, copied[name]):
            yield f"{type(original).__name__}.{name}"
    for part, copied_part in zip(_parts(original, type(copy)), _parts(copy, type(copy)), strict=False):
        yield from _changed_attributes(part, copied_part)


def _parts(value: object, cls: type) -> Collection[object]:
    """Return the items of an ordered collection, or the values of the fields that `cls` declares."""
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, list | tuple | deque):
        return value
    for declaration in ("__pydantic_fields__", "__dataclass_fields__", "__struct_fields__"):
        if names := getattr(cls, declaration, None):
            return [getattr(value, name, None) for name in names]
    return ()


def _is_equal(value: object, other: object) -> bool:
    """Return whether two values are equal or have the same pickle, as a class may have no `__eq__`."""
    try:
        return _pickled(value) == _pickled(other) or bool(value == other)
    except Exception:  # arrays cannot be compared
        return False


def _pickled(value: object) -> bytes | None:
    """Return a pickled value with its prefix, or None if it cannot be pickled and restored."""
    try:
        data = pickle.dumps(value)
        pickle.loads(data)
    except Exception:  # a class's own `__reduce__` may raise anything
        return None
    return _PICKLED + data


def _unpacked(decode: Callable[[bytes], Any], data: bytes) -> Any:
    if data[:1] == _PICKLED:
        return pickle.loads(memoryview(data)[1:])
    return receiving_arrays(decode)(data)
