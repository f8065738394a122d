"""Decodes JSON as a declared type, with the same validation as the native format.

Pydantic models read their own JSON, so aliases behave as they do in FastAPI.

A string with a lone surrogate is rejected, and the error can wrongly say that the request was truncated.

As in FastAPI, a model reads the string "1e999" as infinity. The number 1e999 is only rejected in some short requests.

If a model has a registered class or an array as a field, pydantic validates it in Python mode, even for JSON
requests. If pydantic has its own JSON format for a registered class, such as `complex`, the model uses that format.

A null `struct_pb2.Value` in a union with None arrives as None.

If the validator of a `Decimal` reads the input, it receives a number as a float, as in FastAPI. It receives text if a
float would change the digits, as for 1.10.
"""

import contextlib
from collections.abc import Callable

import msgspec

from rpcfw._core.codec.common.errors import MessageError
from rpcfw._core.codec.common.functions import Convert, on_first_use
from rpcfw._core.codec.limits.bounds import unchecked_bytes
from rpcfw._core.codec.limits.costs import cost_model
from rpcfw._core.codec.limits.fail_fast import json_validator
from rpcfw._core.codec.limits.json import MAX_DEPTH, check_json, checking_copies
from rpcfw._core.codec.limits.protobuf import counting_messages
from rpcfw._core.codec.receive.explanations import abridged, explain_decoding
from rpcfw._core.codec.receive.json_literals import COARSE, Literals
from rpcfw._core.codec.receive.models import JSON, pydantic_reads_json
from rpcfw._core.codec.receive.targets import decoder_of
from rpcfw._core.hints.shape import class_kind_of
from rpcfw._core.tree import Model, Node, Record, node_of
from rpcfw._core.tree.traits import holds_secrets, is_pydantic_class_or_list, runs_validators

_LONG_NUMBER = b"0" * 19
"""An integer with fewer digits than this always fits in 64 bits."""
_MAX_EXPLAINED_BYTES = 1 << 20
_LONG_BYTES = 200
"""From this size on, a document is long enough for `_in_one_step` to save time."""
_LONG_BYTES_WITH_VALIDATORS = 4096
"""The size for types with validators. It is higher, because `_in_one_step` runs them again if a document is invalid."""


def _fields_of_model(value: object) -> object:
    """Return a model's values for `_check_range` to visit, or None to skip any other unknown object."""
    if class_kind_of(type(value)) != "model":
        return None
    return [*vars(value).values(), getattr(value, "__pydantic_extra__", None)]


_check_range = msgspec.msgpack.Encoder(enc_hook=_fields_of_model).encode
"""Raises OverflowError if a value has an integer that the other formats cannot carry. It runs no serializers."""


def json_reader(node: Node, explain_overflow: Callable[..., MessageError], *, is_arguments: bool) -> Convert:
    """Return a function that parses and validates JSON as a type. The function raises MessageError.

    Args:
        node: The type.
        explain_overflow: Locates an integer that is too large in a decoded value.
        is_arguments: Whether the type is the Struct for the arguments of a method, which are returned as a tuple.
    """
    if isinstance(node, Model) and not node.wrapped and pydantic_reads_json(node):
        parse = json_validator(node)
    else:
        parse = _in_one_step(node, decoder_of(node, JSON), is_arguments)
    parse = checking_copies(node, parse)
    literals = Literals(node)
    # Corrects literals that the parser would misread, such as 1.10 for a Decimal. None if the type has no such case.
    rewrite = literals.before_decoding
    costs = cost_model(node)
    max_unchecked_bytes = unchecked_bytes(costs)
    has_secrets = holds_secrets(node)

    def without_secrets(problem: MessageError) -> MessageError:
        return problem.without_value() if has_secrets else problem

    def decode(data: bytes, may_retry: bool = True) -> object:
        # In `coarse`, every digit is "0" and "{" is "[", so simple searches find long numbers and count containers.
        coarse = data.translate(COARSE)
        # Each level of nesting takes at least one byte, so the brackets of a shorter document need not be counted.
        if len(data) > max_unchecked_bytes or (len(data) > MAX_DEPTH and coarse.count(b"[") > MAX_DEPTH):
            check_json(data, costs)
        # Seven digits in a row may be a time such as 23:59:59.9999999, which `rewrite` truncates before msgspec can
        # round it up. They may also be part of an integer that exceeds 64 bits, which is checked below. `find` is
        # faster than `in`, which first tries to convert its operand to an integer.
        has_seven_digits = coarse.find(b"0000000") >= 0
        try:
            value = parse(data if rewrite is None else rewrite(data, coarse, has_seven_digits))
        except Exception as error:
            error = abridged(error)  # under the same name, so that the long error is freed
            # JSON Schema counts 2.0 as an integer, but msgspec does not. Rewrite such numbers and try once more.
            if (
                may_retry
                and "got `float`" in str(error)
                and (rewritten := literals.after_failure(data)) is not data
            ):
                return decode(rewritten, may_retry=False)
            raise without_secrets(_explain(error, data, parse, node)) from None
        if is_arguments:
            value = msgspec.structs.astuple(value)
        if has_seven_digits and _LONG_NUMBER in coarse:  # apply the native format's integer range
            try:
                _check_range(value)
            except OverflowError as error:
                raise without_secrets(explain_overflow(error, value)) from None
        return value

    return counting_messages(node, decode)


def _in_one_step(node: Node, parse: Convert, is_arguments: bool) -> Convert:
    """Wrap a parser so that pydantic reads the models of a long document straight from its text.

    `parse` would create built-in data first, and encode it again for each model. It still reports all errors.
    """
    if not any(map(_is_read_whole, node.children if is_arguments else [node])):
        return parse
    make_parser: Callable[..., Convert] = _arguments_parser if is_arguments else _text_parser
    attempt = on_first_use(lambda: make_parser(node))
    long_bytes = _LONG_BYTES_WITH_VALIDATORS if node.holds(runs_validators) else _LONG_BYTES

    def parse_long(data: bytes) -> object:
        if len(data) >= long_bytes:
            with contextlib.suppress(ValueError, msgspec.DecodeError):
                return attempt(data)
        return parse(data)

    return parse_long


def _is_read_whole(node: Node) -> bool:
    return is_pydantic_class_or_list(node) and not node.wrapped and pydantic_reads_json(node)


def _text_parser(node: Node) -> Convert:
    validate = json_validator(node)

    def parse_text(data: bytes) -> object:
        # pydantic accepts NaN and Infinity, which are not valid JSON. msgspec rejects them unless they are in a string.
        if data.find(b"NaN") >= 0 or data.find(b"Infinity") >= 0:
            msgspec.json.decode(data, type=msgspec.Raw)
        return validate(data)

    return parse_text


def _arguments_parser(node: Record) -> Convert:
    """Return a parser that leaves each argument with models as raw JSON text, and passes that text to pydantic."""
    validators = {
        field.name: json_validator(field.node) for field in node.fields if _is_read_whole(field.node)
    }
    make_field: Callable[..., object] = msgspec.field
    with_texts = []
    for field, info in zip(node.fields, msgspec.structs.fields(node.cls), strict=True):
        default = make_field(default=info.default, default_factory=info.default_factory)
        with_texts.append((field.name, msgspec.Raw if field.name in validators else field.type, default))
    record = msgspec.defstruct("arguments", with_texts, kw_only=True, forbid_unknown_fields=node.shape.closed)
    parse = decoder_of(node_of(record), JSON)

    def parse_arguments(data: bytes) -> object:
        values = msgspec.structs.asdict(parse(data))
        for name, validate in validators.items():
            if type(values[name]) is msgspec.Raw:  # otherwise, it is the default
                values[name] = validate(bytes(values[name]))
        return node.cls(**values)

    return parse_arguments


def _explain(error: Exception, data: bytes, parse: Convert, node: Node) -> MessageError:
    if isinstance(error, msgspec.DecodeError) and not isinstance(error, msgspec.ValidationError):
        return MessageError(f"invalid JSON ({error})")
    packed = b""  # `explain_decoding` looks up the invalid value in a msgpack message
    if len(data) <= _MAX_EXPLAINED_BYTES:
        with contextlib.suppress(ValueError, OverflowError, msgspec.DecodeError):
            packed = msgspec.msgpack.encode(msgspec.json.decode(data))
    return explain_decoding(
        error, packed, lambda part: parse(msgspec.json.encode(msgspec.msgpack.decode(part))), node
    )
