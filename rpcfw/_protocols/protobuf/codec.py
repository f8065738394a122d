"""Builds the functions that encode and decode one protobuf message.

Simple types are converted directly. Types with constraints, validators or secrets pass through the native codec, so
that they behave as in native calls. So does any value that the direct conversion rejects, such as a dict in place of a
dataclass.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import msgspec
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from rpcfw._core.codec import MessageError, Plan, encode_value
from rpcfw._core.codec.constraints import rules_of
from rpcfw._core.codec.containers import ContainersError
from rpcfw._core.codec.plan import ArgumentsPlan
from rpcfw._core.codec.unset import expose_marks, find_mark
from rpcfw._protocols.protobuf.converter import ABSENT, Convert, Converter, FieldError
from rpcfw._protocols.protobuf.expansion import MessageTooLarge, parser_of
from rpcfw._protocols.protobuf.forms import Form


def message_codec(
    descriptor: Any, form: Form, plan: Plan, build: Callable[[Converter], tuple[Convert, Convert]]
) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    """Return the encoder and decoder of a message. Both raise MessageError.

    Args:
        descriptor: The message's descriptor.
        form: The form of the values.
        plan: The native codec of the values.
        build: Returns the writer and the reader. The reader can return `ABSENT`, which is passed on.
    """
    cls, parse = GetMessageClass(descriptor), parser_of(descriptor)
    write_plain, read_plain = build(Converter(plain=True))

    def encode_plain(value: Any) -> bytes:
        try:
            packed = plan.encode(value)
        except Exception as error:
            problem = plan.encoding_error(error, value)
            if (found := _protobuf_message_in(value)) is not None:
                name = f"{type(found).__module__}.{type(found).__name__}"
                problem = MessageError(
                    f"{problem}; {name} is a protobuf message, use the interface's own class"
                )
            raise problem from None
        packed, fields = packed if isinstance(packed, bytes) else b"".join(packed), None
        try:
            if isinstance(plan, ArgumentsPlan) and find_mark(packed):
                packed = expose_marks(packed) or packed
            fields = write_plain(msgspec.msgpack.decode(packed))
            return _serialized(cls, fields)
        except Exception as error:
            raise MessageError(str(_located(descriptor, fields) or error)) from None

    def decode_plain(data: bytes) -> Any:
        try:
            plain = read_plain(parse(data))
        except Exception as error:
            raise _decoding_error(descriptor, error) from None
        if plain is ABSENT:
            return plain
        packed = encode_value(plain)
        try:
            return plan.decode(packed)
        except ContainersError as error:
            raise MessageTooLarge(str(error)) from None
        except Exception as error:
            raise plan.decoding_error(error, packed) from None

    if rules_of(plan.type) or any(part.needs_plan for part in form.walk()):
        return encode_plain, decode_plain
    write, read = build(Converter(plain=False))
    serialize: Callable[[Any], bytes] = cls.SerializeToString

    def encode(value: Any) -> bytes:
        try:
            return serialize(cls(**write(value)))
        except Exception:
            return encode_plain(value)

    def decode(data: bytes) -> Any:
        try:
            return read(parse(data))
        except Exception as error:
            raise _decoding_error(descriptor, error) from None

    return encode, decode


def _protobuf_message_in(value: Any) -> Message | None:
    """Return a protobuf message that was passed in place of a dataclass, which often has the same name."""
    pending, seen = [value], set[int]()
    while pending:
        value = pending.pop()
        if isinstance(value, Message):
            return value
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, list | tuple | dict):
            pending += value.values() if isinstance(value, dict) else value
        elif dataclasses.is_dataclass(value):
            pending += [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return None


def _serialized(cls: Any, fields: Any) -> bytes:
    data: bytes = cls.SerializeToString(fields if isinstance(fields, Message) else cls(**fields))
    return data


def _decoding_error(descriptor: Any, error: Exception) -> MessageError:
    if isinstance(error, MessageError):
        return error
    if isinstance(error, DecodeError):
        return MessageError(f"the data is not a valid {descriptor.full_name} message")
    return MessageError(str(error))


def _located(descriptor: Any, fields: Any) -> FieldError | None:
    """Return an error that names the first field that protobuf rejects, because its own errors do not."""
    for name, value in fields.items() if isinstance(fields, dict) else ():
        try:
            GetMessageClass(descriptor)(**{name: value})
        except Exception as error:
            inner = descriptor.fields_by_name[name].message_type
            is_nested = inner is not None and not inner.GetOptions().map_entry
            items = (value if isinstance(value, list) else [value]) if is_nested else []
            return FieldError(name, next(filter(None, (_located(inner, item) for item in items)), error))
    return None
