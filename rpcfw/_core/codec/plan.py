"""The `Plan` class, which holds the encoder and decoder for one type."""

# A plan is created once per type and consists mostly of C functions. The declared type determines the library: msgspec
# for built-in types, dataclasses and Structs, and pydantic-core for pydantic models.

from __future__ import annotations

import contextlib
import copy
import dataclasses
import enum
import functools
from collections.abc import Callable, Container, Sequence
from typing import Annotated, Any, get_origin

import msgspec

from rpcfw._core.codec.array_data import receiving_arrays, sending_arrays
from rpcfw._core.codec.choices import types_at
from rpcfw._core.codec.compiled_decoder import quick_decoder
from rpcfw._core.codec.containers import GUARDED_BYTES, check_msgpack, guarded
from rpcfw._core.codec.encoders import (
    Buffer,
    Encoded,
    bytes_encoder,
    checked,
    encoder_of,
    reducer_of,
    vectored,
)
from rpcfw._core.codec.instances import revealing
from rpcfw._core.codec.limits.costs import cost_model, holds_models
from rpcfw._core.codec.limits.expansion import counting_messages
from rpcfw._core.codec.model_inputs import layout_of
from rpcfw._core.codec.models import encode_revealing, encode_value
from rpcfw._core.codec.problems import MessageError, explain_decoding, explain_encoding
from rpcfw._core.codec.projection import Purpose, projection_of, reduced
from rpcfw._core.codec.pydantic_types import holds_arrays, holds_secrets
from rpcfw._core.codec.structure import LISTS, bare, fields_of, parts_of
from rpcfw._core.codec.targets import Dialect, converter_of, decoder_of
from rpcfw._core.codec.unset import expose_marks, find_mark, without_marks
from rpcfw._core.codec.validators import BUILT_IN, MARKED, validator_of
from rpcfw._core.codec.walker import Convert, same
from rpcfw._core.hints import MAPS
from rpcfw._core.hints.shape import sort_of
from rpcfw._core.speedups.choice import records

_BINARY_HEAD_BYTES = 5
_EMPTY_BINARY = b"\xc4\x00"
_ONE_ITEM = b"\x91"
"""The first byte of an array with one item."""
_BATCH = Annotated[list[msgspec.Raw], msgspec.Meta(max_length=GUARDED_BYTES)]
_IMMUTABLE = (str, bytes, int, float, type(None), enum.Enum)


def size_of(body: Encoded) -> int:
    """Return the total size of an encoded body in bytes."""
    return len(body) if isinstance(body, bytes) else sum(map(len, body))


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class Plan:
    """Encodes and decodes values of one declared type."""

    # `encode` and `decode` raise the underlying library's errors, so valid messages incur no overhead. Pass those
    # errors to `encoding_error` or `decoding_error` to locate the invalid value. `decode_small` is a faster `decode`
    # for messages of up to `GUARDED_BYTES`.

    type: Any
    encode: Callable[[Any], Encoded]
    decode: Callable[[Buffer], Any]
    decode_small: Callable[[Buffer], Any]
    read: Any = None
    """The type to decode if it differs from `type`, as for a list of items."""
    open_stream: Callable[[], tuple[Callable[[Any], Any], Callable[[int | None], None]]] | None = (
        dataclasses.field(default=None, kw_only=True)
    )
    """Only set for stream items that contain references. Returns an encoder, and a callback for the items sent."""
    decode_unlimited: Callable[[Buffer], Any] | None = dataclasses.field(default=None, kw_only=True)

    def decode_stored(self, data: Buffer) -> Any:
        """Decode data that was accepted and stored earlier. No limit on messages applies."""
        return (self.decode_unlimited or self.decode_small)(data)

    def decode_parts(self, head: bytes, binary: memoryview) -> Any:
        """Decode a message whose trailing binary value was received in a separate buffer.

        Args:
            head: The part of the message that precedes the binary value.
            binary: The binary value, as a view of an entire `bytes` object. If the value is annotated as `bytes`, that
                object is returned without copying.
        """
        if self.type is bytes and len(head) == _BINARY_HEAD_BYTES:
            return binary.obj
        return self.decode(head + binary)

    def reducer(self, finish: Convert, *, reveal: bool) -> Convert:
        """Return a function that removes undeclared fields from a value, for another format. It raises PlacedError.

        `finish` is applied to the result unless that is the value itself.
        """
        projection, check = projection_of(self.type), checked(self.type)
        passes = projection.passes
        reduce: Convert = lambda value: finish(reduced(projection, check(value)))  # noqa: E731
        reduce = revealing(reduce) if reveal else reduce
        return lambda value: value if passes(value) else reduce(value)

    def converter(self, dialect: Dialect) -> Convert:
        """Return a function that validates the built-in data of another format. It raises ValueError."""
        is_model = sort_of(self.type) == "model"
        return functools.partial(dialect.hook, self.type) if is_model else converter_of(self.type, dialect)

    def encoding_error(self, error: Exception, value: Any, references: Container[int] = ()) -> MessageError:
        """Convert an exception from `encode` to an error that says which part of the value cannot be serialized."""
        return error if isinstance(error, MessageError) else explain_encoding(error, value, references)

    def decoding_error(self, error: Exception, data: Buffer) -> MessageError:
        """Convert an exception from `decode` to an error that says which field of the message is invalid."""
        return explain_decoding(error, data, self.decode, self.read or self.type)


def plan_of(declared: Any, *, reveal: bool = False, stored: bool = False) -> Plan:
    """Return the encoder and decoder for a type, as a `Plan`. Raises TypeError if it cannot be serialized.

    Secrets are masked unless `reveal` is true. Set `stored` for a value that rpcfw stores or copies for its own use,
    so that the user's serializers do not change it. Both kinds of plan decode the same data.
    """
    purpose = Purpose.STORE if stored else Purpose.SEND
    try:
        hash(declared)
    except TypeError:  # not hashable, because the metadata of an Annotated may be any object
        return _make_plan(declared, reveal, purpose)
    return _known_plan(declared, reveal, purpose)


def _make_plan(declared: Any, reveal: bool, purpose: Purpose) -> Plan:
    decode, decode_small, unlimited = _decoders(declared)

    encode = encoder_of(declared, encode_revealing if reveal else encode_value, purpose)
    if holds_arrays(declared):
        return Plan(declared, sending_arrays(encode), decode, decode_small, decode_unlimited=unlimited)
    write = bytes_encoder(encode) if declared is bytes else encode
    return Plan(declared, write, decode, decode_small, decode_unlimited=unlimited)


_known_plan = functools.lru_cache(maxsize=4096)(_make_plan)


def plan_of_items(item: Any, *, reveal: bool = False) -> Plan:
    """Return the codec for a stream's item type. It encodes one item at a time, and decodes arrays of items."""
    batch = plan_of(list[item])
    encode = encode_value if item is bytes else plan_of(item, reveal=reveal).encode  # as one buffer
    if holds_arrays(item):
        encode = in_one_buffer(encode)
    return Plan(
        item, encode, batch.decode, batch.decode_small, list[item], decode_unlimited=batch.decode_stored
    )


def in_one_buffer(encode: Callable[[Any], Encoded]) -> Callable[[Any], bytes]:
    """Wrap an encoder so that its result is a copy, which later changes to an array do not affect."""

    def encode_joined(value: Any) -> bytes:
        encoded = encode(value)
        return encoded if isinstance(encoded, bytes) else b"".join(encoded)

    return encode_joined


def fitting_items(plan: Plan, batch: Buffer) -> list[Any]:
    """Decode a batch of stream items up to the first invalid item, and return the valid items."""
    items: list[Any] = []
    with contextlib.suppress(Exception):
        check_msgpack(cost_model(plan.read), bytes(batch))  # the items together must be within the limits
        for item in msgspec.msgpack.decode(batch, type=_BATCH):
            items += plan.decode(_ONE_ITEM + bytes(item))
    return items


def halves_of(batch: Buffer) -> list[bytes]:
    """Split a batch of stream items in two. The result is empty if it has a single item or is invalid."""
    with contextlib.suppress(msgspec.DecodeError, RecursionError):
        items = msgspec.msgpack.decode(batch, type=_BATCH)
        if middle := len(items) // 2:
            return [encode_value(items[:middle]), encode_value(items[middle:])]
    return []


def plan_of_arguments(
    name: str,
    fields: Sequence[tuple[str, Any, Any]],
    required: Any,
    *,
    reveal: bool = True,
    stored: bool = False,
) -> ArgumentsPlan:
    """Return the codec for a call's arguments, which are a tuple in Python and a map on the wire.

    Args:
        name: The name to use in error messages.
        fields: The name, declared type and default of each argument.
        required: The sentinel that means "no default".
        reveal: Whether to send the values of secrets.
        stored: Whether rpcfw stores or copies the arguments for its own use, as in `plan_of`.
    """
    purpose = Purpose.STORE if stored else Purpose.SEND
    if not all(default is required or isinstance(default, _IMMUTABLE) for _, _, default in fields):
        return _make_arguments_plan(name, fields, required, reveal, purpose)
    exactly: tuple[Any, ...] = tuple(
        (field, declared, type(default), default) for field, declared, default in fields
    )
    try:
        hash(exactly)
    except TypeError:  # not hashable, because the metadata of an Annotated may be any object
        return _make_arguments_plan(name, fields, required, reveal, purpose)
    return _known_arguments_plan(exactly, required, reveal, purpose)


@functools.lru_cache(maxsize=4096)
def _known_arguments_plan(
    fields: tuple[tuple[str, Any, type, Any], ...], required: Any, reveal: bool, purpose: Purpose
) -> ArgumentsPlan:
    """Return a cached codec for call arguments, shared by all methods with the same parameters.

    The cache key includes the types of the defaults, because 1 equals True.
    """
    return _make_arguments_plan(
        "arguments",
        [(name, declared, default) for name, declared, _, default in fields],
        required,
        reveal,
        purpose,
    )


def _make_arguments_plan(
    name: str, fields: Sequence[tuple[str, Any, Any]], required: Any, reveal: bool, purpose: Purpose
) -> ArgumentsPlan:
    specs: list[tuple[str, Any, Any]] = []
    for field, declared, default in fields:
        specs.append((field, declared, msgspec.field() if default is required else _default(default)))
    optional = [default is not required for _, _, default in fields]
    in_order = optional == sorted(optional)
    record = msgspec.defstruct(name, specs, frozen=True, kw_only=not in_order)
    names = tuple(field for field, _, _ in fields)
    decode, decode_record, unlimited = _decoders(
        record, [spec[1] for spec in specs], names if in_order else ()
    )
    write = encode_revealing if reveal else encode_value

    def encode_in_order(values: tuple[Any, ...]) -> Encoded:
        return write(record(*values))

    def encode_by_name(values: tuple[Any, ...]) -> Encoded:
        return write(dict(zip(names, values, strict=True)))

    encode: Callable[[tuple[Any, ...]], Encoded] = encode_in_order if in_order else encode_by_name
    if in_order and records is not None:
        encode = functools.partial(records.encode_arguments, record, write)
    binaries = [(encode_value(name), place) for place, name in enumerate(names) if fields[place][1] is bytes]
    binaries.sort(key=lambda binary: -len(binary[0]))
    if binaries:
        encode = vectored(names, encode, write)
    reduce = reducer_of([(field, declared) for field, declared, _ in fields], purpose, reveal=reveal)
    if reduce is not None:
        encode = _after(reduce, encode)
    if any(holds_arrays(declared) for _, declared, _ in fields):
        encode = sending_arrays(encode, borrow=reveal)
    return ArgumentsPlan(
        record,
        encode,
        _to_tuple(decode),
        _to_tuple(decode_record),
        names=names,
        binaries=tuple(binaries),
        decode_record=decode_record,
        decode_unlimited=_to_tuple(unlimited),
    )


def _to_tuple(decode: Callable[[Buffer], Any]) -> Callable[[Buffer], tuple[Any, ...]]:
    astuple = msgspec.structs.astuple
    return lambda data: astuple(decode(data))


def _after(
    reduce: Callable[[tuple[Any, ...]], tuple[Any, ...]], encode: Callable[[tuple[Any, ...]], Encoded]
) -> Callable[[tuple[Any, ...]], Encoded]:
    return lambda values: encode(reduce(values))


def _default(value: Any) -> Any:
    """Convert a default to a msgspec field. Mutable defaults are copied for each call that uses them."""
    if isinstance(value, type(msgspec.field())):
        return value
    if isinstance(value, _IMMUTABLE):
        return msgspec.field(default=value)
    return msgspec.field(default_factory=lambda: copy.deepcopy(value))


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class ArgumentsPlan(Plan):
    """Encodes and decodes the arguments of a call.

    `decode_small` returns the arguments as a tuple. `decode_record` returns them as a `msgspec.Struct`, which is
    faster.
    """

    names: tuple[str, ...] = ()
    binaries: tuple[tuple[bytes, int], ...] = ()
    """The parameters declared as `bytes`: their encoded names and their positions. Longer names come first."""
    decode_record: Callable[[Buffer], Any] = dataclasses.field(kw_only=True)

    def reducer(self, finish: Convert, *, reveal: bool) -> Convert:
        """Return a function that removes undeclared fields from the arguments, and returns them by name."""
        names = self.names
        reduce = (
            reducer_of([(field.name, field.type) for field in fields_of(self.type)], reveal=reveal) or same
        )

        def reduce_by_name(values: tuple[Any, ...]) -> Any:
            result = reduce(values)
            by_name = dict(zip(names, result))  # noqa: B905  # `strict` is slow
            return by_name if result is values else finish(by_name)

        return reduce_by_name

    def converter(self, dialect: Dialect) -> Convert:
        """Return a function that validates the built-in data of arguments by name, and returns a tuple."""
        return _to_tuple(converter_of(self.type, dialect))

    def record(self, values: Sequence[Any]) -> Any:
        """Return the arguments as an instance of `type`, which is a `msgspec.Struct`."""
        return self.type(**dict(zip(self.names, values, strict=True)))

    def decode_parts(self, head: bytes, binary: memoryview) -> Any:
        """Decode the arguments of a call from two buffers.

        `binary` holds the content of the last argument, and `head` holds the rest of the message.
        """
        before = head[:-_BINARY_HEAD_BYTES]
        for name, place in self.binaries:
            if before.endswith(name):
                values: tuple[Any, ...] = self.decode(before + _EMPTY_BINARY)
                return (*values[:place], binary.obj, *values[place + 1 :])
        return self.decode(head + binary)

    def encoding_error(self, error: Exception, value: Any, references: Container[int] = ()) -> MessageError:
        """Convert an exception from `encode` to a `MessageError` that identifies the invalid argument."""
        return Plan.encoding_error(self, error, dict(zip(self.names, value, strict=True)), references)


def _decoders(
    declared: Any, parts: Sequence[Any] = (), positional: Sequence[str] = ()
) -> tuple[Callable[[Buffer], Any], ...]:
    """Return three decoders for a type: for messages of any size, for small messages, and without limits."""
    # `parts` are the field types, if `declared` is a class generated for one method.
    # `positional` has the names of those fields, if the class accepts them by position.
    decode = _model_decoder(declared) or decoder_of(declared, BUILT_IN)
    parts = parts or [declared]
    if any(map(holds_models, parts)):
        decode = _with_unset_fields(declared, parts, decode)

    def finished(inner: Callable[[Buffer], Any]) -> Callable[[Buffer], Any]:
        quick = quick_decoder(declared, inner, list(zip(positional, parts, strict=False)))
        return _without_values_in_errors(declared, quick) if any(map(holds_secrets, parts)) else quick

    limited = guarded(declared, decode, small=True)  # the C decoder needs no guard: it requires every field
    limited = counting_messages(parts, limited)
    small = finished(limited)
    large = guarded(declared, small)
    unlimited = small if limited is decode else finished(decode)
    return receiving_arrays(large) if any(map(holds_arrays, parts)) else large, small, unlimited


def _with_unset_fields(
    declared: Any, parts: Sequence[Any], decode: Callable[[Buffer], Any]
) -> Callable[[Buffer], Any]:
    """Wrap a decoder so that decoded pydantic models have the same `model_fields_set` as on the sender."""
    decode_marked = decoder_of(declared, MARKED)
    types = list(types_at(bare(declared), []))
    has_other_maps = any(map(_has_other_maps, parts))
    # Both decoders report the same errors.
    decode_pruned = decoder_of(declared, BUILT_IN) if sort_of(declared) == "model" else decode
    layout = functools.cache(lambda: layout_of(declared))  # on first use, as a model may not be complete yet

    def decode_any(data: Buffer) -> Any:
        if not find_mark(data):
            return decode(data)
        if (
            records is not None
            and (known := layout())
            and (pruned := records.without_defaults(known, bytes(data)))
        ):
            return decode_pruned(pruned)
        if (exposed := expose_marks(bytes(data))) is None:
            return decode(data)
        if has_other_maps:  # the sender may have a model where the receiver declares something else
            exposed = encode_value(without_marks(msgspec.msgpack.decode(exposed), types))
        return decode_marked(exposed)

    return decode_any


def _has_other_maps(declared: Any) -> bool:
    """Return whether a type contains a dict, a dataclass or any other type that is serialized as a map.

    pydantic models and their fields are ignored.
    """
    targets = [get_origin(part) or part for part in parts_of(declared)]
    is_open = any(part in (*LISTS, tuple) for part in parts_of(declared))  # it has no item type
    return is_open or any(cls in (Any, object, *MAPS) or sort_of(cls) not in ("", "model") for cls in targets)


def _without_values_in_errors(declared: Any, decode: Callable[[Buffer], Any]) -> Callable[[Buffer], Any]:
    """Wrap a decoder to keep secrets out of its errors, because msgspec and pydantic errors quote the input."""

    def decode_quietly(data: Buffer) -> Any:
        try:
            return decode(data)
        except Exception as error:
            summary = explain_decoding(error, data, decode, declared).summary
        raise MessageError(summary)  # outside of the handler, so that it has no context

    return decode_quietly


def _model_decoder(declared: Any) -> Callable[[Buffer], Any] | None:
    """Return a fast decoder for a pydantic model, which calls the model's validator directly."""
    # msgspec reads dataclasses itself
    is_model = isinstance(declared, type) and not dataclasses.is_dataclass(declared)
    validate = validator_of(declared) if is_model else None
    if validate is None:
        return None
    decode_plain: Callable[[Buffer], Any] = msgspec.msgpack.Decoder().decode

    def decode_model(data: Buffer) -> Any:
        return validate(decode_plain(data))

    return decode_model
