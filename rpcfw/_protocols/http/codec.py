"""Decodes the arguments of an operation from the URL and the body, and encodes its results."""

from __future__ import annotations

import codecs
import math
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, get_origin
from urllib.parse import parse_qsl

import msgspec

from rpcfw._core.codec import ArgumentsPlan, MessageError, plan_of, plan_of_arguments, unions
from rpcfw._core.codec.choices import choices_of
from rpcfw._core.codec.instances import instance_maker
from rpcfw._core.codec.json_reader import json_decoder
from rpcfw._core.codec.json_writer import check_representable, encode_json, json_encoder
from rpcfw._core.codec.limits.json_limits import check_json
from rpcfw._core.codec.pydantic_types import serializers_of, takes_input
from rpcfw._core.codec.serializers import serializer_of
from rpcfw._core.codec.structure import fields_of
from rpcfw._core.codec.walker import same
from rpcfw._core.hints.shape import sort_of
from rpcfw._core.interface import REQUIRED, Parameter
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.dispatcher.result_error import result_error
from rpcfw._protocols.http.encodings import JSON, MSGPACK, Encoding, as_utf8, text_decoder
from rpcfw._protocols.http.operations import Operation, form_of, item_type, members_of
from rpcfw.errors import Code, RpcError

_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,30}")
_NUMBER: Final = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?")
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "1", "yes", "on"), True),
    **dict.fromkeys(("false", "0", "no", "off"), False),
}
_FIELD: Final = re.compile(
    r"(?:the value|(?P<path>[^\s:\[]+(?:\[[^\]]*\][^\s:\[]*)*)): (?:object missing required field `(?P<missing>.*)`)?"
)


class OperationCodec:
    """Converts the requests of one operation to arguments, and its results to response bodies.

    Raises:
        TypeError: A parameter or the result cannot be represented in JSON.
    """

    def __init__(self, operation: Operation, method: ServedMethod, encodings: Mapping[str, Encoding]) -> None:
        if method.codec.has_references:
            raise TypeError("it passes objects by reference, which requires the native protocol")
        self.operation = operation
        self.method = method
        self._encodings = encodings
        spec, in_url = method.spec, (*operation.in_path, *operation.in_query)
        self._body_plan = _plan_of(operation.in_body)
        self._decode_body = json_decoder(self._body_plan)
        self._decode_url = json_decoder(_plan_of(in_url)) if in_url else None
        self._from_text = [(each.name, _identifier(each), _text_reader(each)) for each in in_url]
        self._message_fields = _message_fields(operation)
        names = [parameter.name for parameter in (*operation.in_body, *in_url)]
        given = () if operation.bind else spec.parameters
        self._order = [names.index(parameter.name) for parameter in given if not parameter.is_stream]
        check_representable(spec.result)
        self._encode = json_encoder(spec.result)
        has_serializers = serializers_of(spec.result, is_json=False)
        self.write_chunk = serializer_of(spec.result) if has_serializers else same
        self._is_in_order = self._order == sorted(self._order) and operation.bind is None
        whole = operation.in_body[0] if operation.is_whole_body else None
        self._decode_whole = None if whole is None else json_decoder(plan_of(whole.type, reveal=True))
        self._path_types = [parameter.type for parameter in in_url]
        self._is_plain_path = not operation.in_query and all(each in (int, str) for each in self._path_types)
        self.stream = stream = spec.stream_parameter
        self.decode_item = None if stream is None else json_decoder(plan_of(stream.type, reveal=True))

    def arguments(
        self, path_values: Sequence[str], query: str, body: bytes, content_type: tuple[str, str]
    ) -> tuple[Any, ...]:
        """Return the arguments of a request, not including a client stream.

        Raises:
            RpcError: INVALID_ARGUMENT. The name of the invalid field is in ``details["field"]``.
        """
        try:
            values = self._from_body(body, *content_type) if body or self.operation.in_body else ()
            if self._decode_url is not None:
                values += self._plain_path(path_values) or self._decode_url(
                    self._url_as_json(path_values, query)
                )
        except MessageError as error:
            raise self.invalid(error) from None
        if self._is_in_order:
            return values
        bind = self.operation.bind
        return (bind(values),) if bind else tuple(values[index] for index in self._order)

    def check_chunk(self, chunk: bytes) -> Any:
        """Validate a part of an uploaded body as an item of the stream. Raises RpcError INVALID_ARGUMENT."""
        assert self.stream is not None
        try:
            return instance_maker(self.stream.type)(chunk)
        except MessageError as error:
            raise self.invalid(error, f"{self.stream.name}: ") from None

    def invalid(self, error: MessageError, where: str = "") -> RpcError:
        """Return the error for invalid input, with the path of the invalid field in its details."""
        found = _FIELD.match(error.summary)
        field = ".".join(filter(None, found.groups())) if found else ""
        message = f"{self.method.path}: {where}{str(error).removeprefix('the value: ')}"
        return RpcError(Code.INVALID_ARGUMENT, message, {"field": field} if field else None)

    def encode(self, value: Any, media_type: str = JSON) -> bytes:
        """Encode a result or a stream item. Raises RpcError INTERNAL if it does not match its declared type."""
        method = self.method
        if media_type in MSGPACK:
            packed = method.encoded(value)
            return packed if isinstance(packed, bytes) else b"".join(packed)
        try:
            data = self._encode(value)
        except Exception as error:
            raise result_error(method.codec, method.written, error, value) from None
        return data if media_type == JSON else self._encodings[media_type].encode(msgspec.json.decode(data))

    def _from_body(self, body: bytes, media_type: str, charset: str) -> tuple[Any, ...]:
        operation = self.operation
        if body and media_type in MSGPACK:
            if operation.is_whole_body:
                body = b"\x81" + msgspec.msgpack.encode(operation.in_body[0].name) + body
            try:
                return tuple(self._body_plan.decode(body))
            except Exception as error:
                raise self._body_plan.decoding_error(error, body) from None
        if body and media_type != JSON:
            try:
                body = encode_json(self._encodings[media_type].decode(body))
            except Exception as error:
                raise MessageError(f"the request body is not valid {media_type} ({error})") from None
        elif charset or body[:1] != b"{":
            body = as_utf8(body, text_decoder(body, charset)).removeprefix(codecs.BOM_UTF8)
        if body and self._decode_whole is not None:
            try:
                return (self._decode_whole(body),)
            except MessageError:  # decode it again below, so that the error names the parameter
                pass
            body = encode_json({operation.in_body[0].name: _checked_json(body, "the request body")})
        elif operation.in_query and not operation.in_body and body not in (b"", b"{}"):
            example = f"?{operation.in_query[0].name}=..."
            raise MessageError(
                f"this route has no request body; pass the arguments in the URL, as in {example}"
            )
        values: tuple[Any, ...] = self._decode_body(body or b"{}")
        return values

    def _plain_path(self, texts: Sequence[str]) -> tuple[Any, ...]:
        """Convert path parameters that are unconstrained strings or small integers. Otherwise, return nothing."""
        if not self._is_plain_path:
            return ()
        values: tuple[Any, ...] = ()
        for declared, text in zip(self._path_types, texts):  # noqa: B905  # `strict` is slow
            if declared is int and not (text.isascii() and text.isdigit() and len(text) < 19):
                return ()
            values += (declared(text),)
        return values

    def _url_as_json(self, path_values: Sequence[str], query: str) -> bytes:
        texts: dict[str, list[str]] = {}
        try:
            for name, text in parse_qsl(query, keep_blank_values=True, errors="strict") if query else ():
                texts.setdefault(name, []).append(text)
        except ValueError:
            raise MessageError("the query string is not valid percent-encoded UTF-8") from None
        for name, owner in self._message_fields:
            if name in texts:
                raise MessageError(
                    f"{name}: this is a field of {owner!r}, not a query parameter; "
                    f'pass {owner!r} as JSON, as in ?{owner}={{"{name}":...}}'
                )
        for parameter, text in zip(self.operation.in_path, path_values, strict=True):
            texts[parameter.name] = [text]
        return encode_json({key: read(texts[name]) for name, key, read in self._from_text if name in texts})


def _plan_of(parameters: Sequence[Parameter]) -> ArgumentsPlan:
    return plan_of_arguments(
        "arguments", [(_identifier(each), each.type, each.default) for each in parameters], REQUIRED
    )


def _identifier(parameter: Parameter) -> str:
    """Return a parameter's name without dots, which the name of a nested field has."""
    return parameter.name.replace(".", "__")


def _message_fields(operation: Operation) -> list[tuple[str, str]]:
    """Return each field of a message in the query string that is not also a parameter, and its parameter's name."""
    owners: dict[str, str] = {}
    for parameter in operation.in_query:
        for member in members_of(parameter.type):
            cls = get_origin(member) or member
            for field in fields_of(member) if sort_of(cls) else ():
                owners |= dict.fromkeys((field.name, *field.aliases), parameter.name)
    taken = {"access_token", *(parameter.name for parameter in operation.method.parameters)}
    return [(name, owner) for name, owner in owners.items() if name not in taken]


def _checked_json(data: bytes, name: str) -> msgspec.Raw:
    """Check that data is exactly one JSON value, so that it is safe to embed in a larger document."""
    check_json(data)
    try:
        return msgspec.json.decode(data, type=msgspec.Raw)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise MessageError(f"{name}: {error}") from None


def _text_reader(parameter: Parameter) -> Callable[[list[str]], Any]:
    """Return a function that converts the occurrences of a parameter in a URL to a JSON value."""
    name, form = parameter.name, form_of(parameter.type)
    is_list = form == "list" and not _takes_input(parameter.type)
    convert = _converter(item_type(parameter.type) if is_list else parameter.type)
    is_binary = members_of(parameter.type) == [bytes]

    def read(texts: list[str]) -> Any:
        if form == "list":
            return list(map(convert, texts))
        if len(texts) > 1:
            raise MessageError(f"{name}: expected one value, got {len(texts)}")
        return convert(texts[0]) if form == "value" or is_binary else _checked_json(texts[0].encode(), name)

    return read


def _takes_input(declared: Any) -> bool:
    """Return whether a validator of a type, or of a member of a union, must receive the text of the URL."""
    return any(map(takes_input, unions.members_of(declared)))


def _converter(declared: Any) -> Callable[[str], Any]:
    """Return a function that parses text as a number or boolean if the type calls for one, and keeps it otherwise."""
    if _takes_input(declared):
        return str
    members = members_of(declared)
    choices = [value for member in members for value in choices_of(member)]
    classes = {*members, *map(type, choices)}

    def convert(text: str) -> Any:
        if str in members or text in choices:
            return text
        if int in classes and _INTEGER.fullmatch(text):
            return int(text)
        if float in classes and _NUMBER.fullmatch(text):
            return float(text) if math.isfinite(float(text)) else text
        return _BOOLEANS.get(text.lower(), text) if bool in classes else text

    return convert
