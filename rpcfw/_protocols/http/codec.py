"""Decodes the arguments of an operation from the URL and the body, and encodes its results."""

from __future__ import annotations

import codecs
import contextlib
import enum
import functools
import math
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from types import GenericAlias
from typing import Any, Final

import msgspec

from rpcfw._core.codec import (
    ArgumentsPlan,
    MessageError,
    MessageTooLarge,
    encode_json,
    json_encoder,
    plan_of,
    plan_of_arguments,
)
from rpcfw._core.codec.common.functions import same
from rpcfw._core.codec.limits.json import check_json
from rpcfw._core.codec.send.conform import instance_maker
from rpcfw._core.codec.send.json import check_representable
from rpcfw._core.codec.send.serializers import serializer_of
from rpcfw._core.interface import REQUIRED, Parameter
from rpcfw._core.interface.dependencies import warn_once
from rpcfw._core.tree import Choice, node_of
from rpcfw._core.tree.classes import config_of
from rpcfw._core.tree.traits import serializers_of
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.dispatcher.result_error import result_error
from rpcfw._protocols.http.context import File
from rpcfw._protocols.http.encodings import JSON, MSGPACK, Encoding, as_utf8, parse_content_type, text_decoder
from rpcfw._protocols.http.errors import HttpError, InvalidRequest
from rpcfw._protocols.http.fastapi_parameters import marker_of
from rpcfw._protocols.http.misplaced import (
    as_text,
    misplaced_error,
    misplaced_in_body,
    moved_to_query,
    object_members,
)
from rpcfw._protocols.http.operations import (
    Operation,
    accepts_array,
    file_type,
    form_of,
    item_type,
    json_members,
    members_of,
    message_fields,
    message_shapes,
    query_model,
    repeated_items,
    validates_input,
)
from rpcfw._protocols.http.urlencoded import parse_pairs
from rpcfw.errors import Code, RpcError

Parts = dict[str, list[File]]
"""The parts of a form by name. A text field has no filename."""

MAX_FORM_TEXT_BYTES: Final = 1024 * 1024
"""The limit for all text fields of a form, which can need many times their size while they are decoded."""
_PLAIN_JSON: Final = (JSON, "")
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
        self._decode_body = self._body_plan.json_decoder()
        self._decode_url = _plan_of(in_url).json_decoder() if in_url else None
        self._from_text = [(each.name, _identifier(each), _text_reader(each)) for each in in_url]
        self._query_model = model = query_model(operation)
        owner = model.type if model else type(None)
        fields, shapes = message_fields(owner), message_shapes(owner)
        self._reads_extra = validates_input(owner) or any(each.closed or each.allows_extra for each in shapes)
        config = config_of(json_members(node_of(owner))[0].cls) if model else {}
        by_name = self._reads_extra or config.get("validate_by_name", config.get("populate_by_name"))
        self._aliases = {} if by_name else {name: each.aliases for name, each in fields.items()}
        for name, each in fields.items():  # only pydantic models have aliases
            alias = getattr(marker_of(Parameter(name, each.type))[1], "alias", None)
            if alias and alias not in fields:
                self._aliases[alias] = (name,)
        self._field_readers = {
            name: _text_reader(Parameter(name, each.type), True, validates_input(owner, each.name))
            for name, each in fields.items()
        }
        self._parameters = (*operation.in_body, *in_url)
        self._names = names = [parameter.name for parameter in self._parameters]
        read = {*fields, *(each.name for each in operation.in_query)}
        self.stream = stream = operation.stream
        unread = (*operation.in_body, *operation.in_path, *filter(None, [stream]))
        self._not_in_query = {each.name: each for each in unread if each.name not in read}
        taken = {"access_token", *names, *fields}
        self._provided = {*getattr(method.written, "provider_defaults", ())} - taken
        self._query_fields = _field_owners(operation.in_query, taken)
        self._body_fields = _field_owners(operation.in_body, taken)
        self._misplaced_in_body = misplaced_in_body(operation)
        self._decoder_at = functools.cache(
            lambda index: plan_of(self._parameters[index].type, reveal=True).json_decoder()
        )
        given = () if operation.rule or operation.is_form else spec.parameters
        declared = [operation.aliases.get(name, name) for name in names]
        self._order = [declared.index(parameter.name) for parameter in given if not parameter.is_stream]
        self._escaped = {
            each.name: _identifier(each) for each in self._parameters if each.name != _identifier(each)
        }
        self._replaced = {name: alias for alias, name in operation.aliases.items() if name not in taken}
        self._has_aliased_keys = not operation.is_whole_body and any(
            each.name in operation.aliases for each in operation.in_body
        )
        self._form = OperationCodec(operation.form, method, encodings) if operation.form else None
        self._query_types = {each.name: each.type for each in operation.in_query}
        self._query_types |= {name: each.type for name, each in fields.items()}
        self.is_text = members_of(spec.result) == [str]
        if not operation.is_proto:  # protobuf's JSON has its own encoder
            check_representable(node_of(spec.result))
            self._encode = json_encoder(spec.result)
        has_serializers = serializers_of(node_of(spec.result), is_json=False)
        self.write_chunk = serializer_of(node_of(spec.result)) if has_serializers else same
        self._is_in_order = self._order == sorted(self._order) and operation.bind is None
        whole = operation.in_body[0] if operation.is_whole_body else None
        self._decode_whole = None if whole is None else plan_of(whole.type, reveal=True).json_decoder()
        # For callers of 0.3.0, which ignored the markers, `{}` means that there are no arguments.
        self._empty_is_omitted = whole and whole.default is not REQUIRED and moved_to_query(operation)
        self._path_types = [parameter.type for parameter in in_url]
        self._is_plain_path = not operation.in_query and all(each in (int, str) for each in self._path_types)
        self._is_body_only = self._is_in_order and not in_url and self._misplaced_in_body is None
        self._is_path_only = (
            self._is_in_order and self._is_plain_path and not (operation.in_body or operation.form)
        )
        self.decode_item = None if stream is None else plan_of(stream.type, reveal=True).json_decoder()
        array = GenericAlias(list, stream.type) if stream and accepts_array(stream) else None
        self.decode_array = None if array is None else plan_of(array, reveal=True).json_decoder()

    def arguments(
        self,
        path_values: Sequence[str],
        query: str,
        body: bytes,
        content_type: tuple[str, str],
        parts: Parts | None = None,
    ) -> tuple[Any, ...]:
        """Return the arguments of a request, not including a client stream. A form has `parts` and no `body`.

        Raises:
            RpcError: INVALID_ARGUMENT. The name of the invalid field is in ``details["field"]``.
        """
        try:
            if not query:  # the most common requests, in which nothing can be misplaced
                if self._is_body_only and content_type == _PLAIN_JSON and body[:1] == b"{":
                    return self._from_body(body, JSON)
                if self._is_path_only and not body and (values := self._plain_path(path_values)):
                    return values
            media_type, charset = content_type
            texts = parse_query(query) if query else None
            if body and (media_type != JSON or charset or body[:1] != b"{"):
                body = self._normalized(body, media_type, charset)
            if body == b"null" and not self.operation.in_body:  # axios sends this for a POST without data
                body = b""
            if self._empty_is_omitted and object_members(body, media_type in MSGPACK) == {}:
                body = b""
            if texts and self._replaced:
                self._check_aliases(texts)
            if parts is not None:
                values = self._from_form(parts, path_values, texts or {})
            else:
                values = self._from_body(body, media_type) if body or self.operation.in_body else ()
            if self._decode_url is not None:
                values += self._plain_path(path_values) or self._decode_url(
                    self._url_as_json(path_values, texts or {})
                )
            if texts and (self._not_in_query or self._provided):
                self._check_query(texts, values, has_body=bool(parts) or body not in (b"", b"{}"))
            if body and self._misplaced_in_body is not None:
                for name, data in self._misplaced_in_body(body, media_type in MSGPACK).items():
                    if name in self._not_in_query or name not in (texts or ()):
                        self._check_repeated(name, data, values, media_type)
        except MessageError as error:
            given = parts if parts is not None else None if content_type[0] in MSGPACK else body
            given = None if isinstance(error, MessageTooLarge) else given
            raise self.invalid_request(error, path_values, query, given) from None
        if self._is_in_order:
            return values
        bind = self.operation.bind
        return (bind(values),) if bind else tuple(map(values.__getitem__, self._order))

    def check_chunk(self, chunk: bytes) -> Any:
        """Validate a part of an uploaded body as an item of the stream. Raises RpcError INVALID_ARGUMENT."""
        assert self.stream is not None
        try:
            return instance_maker(node_of(self.stream.type))(chunk)
        except MessageError as error:
            raise self.invalid(error, f"{self.stream.name}: ") from None

    def invalid(self, error: MessageError, where: str = "") -> RpcError:
        """Return the error for invalid input, with the path of the invalid field in its details."""
        found = _FIELD.match(error.summary)
        field = ".".join(filter(None, found.groups())) if found else ""
        message = f"{self.method.path}: {where}{str(error).removeprefix('the value: ')}"
        for name, identifier in self._escaped.items():
            message, field = message.replace(identifier, name), field.replace(identifier, name)
        return RpcError(Code.INVALID_ARGUMENT, message, {"field": field} if field else None)

    def invalid_request(self, error: MessageError, *request: Any) -> InvalidRequest:
        """Return the error for invalid arguments, given the values in the path, the query and the body."""
        invalid = self.invalid(error)

        def fields() -> list[Any]:
            from rpcfw._protocols.http.failures.invalid_fields import invalid_fields

            return invalid_fields(invalid, self.operation, *request)

        return InvalidRequest(invalid, fields)

    def encode(self, value: Any, media_type: str = JSON) -> bytes:
        """Encode a result or a stream item. Raises RpcError INTERNAL if it does not match its declared type."""
        method = self.method
        if media_type != JSON:
            if self.operation.media_type:
                return self.encode_raw(value)
            if media_type in MSGPACK:
                packed = method.encoded(value)
                return packed if isinstance(packed, bytes) else b"".join(packed)
        try:
            data = self._encode(value)
        except Exception as error:
            raise result_error(method.codec, method.written, error, value) from None
        return data if media_type == JSON else self._encodings[media_type].encode(msgspec.json.decode(data))

    def encode_raw(self, value: Any) -> bytes:
        """Return text or bytes as a part of a raw body. Raises RpcError INTERNAL if the value has the wrong type."""
        if self.is_text:
            return (msgspec.json.decode(self.encode(value)) or "").encode()
        if not isinstance(value, bytes | bytearray | memoryview):
            self.encode(value)  # raises an error that describes the value
        return b"" if value is None else bytes(self.write_chunk(value))

    def encode_event(self, item: Any) -> bytes:
        """Return a stream item as a server-sent event. Raises ValueError if its ID or name cannot be sent."""
        event = b"data: %b\n\n" % self.encode(item)
        for line, source in self.operation.events:
            if callable(source):
                value = source(item)
            else:
                value = item.get(source) if isinstance(item, Mapping) else getattr(item, source)
            text = str(value.value if isinstance(value, enum.Enum) else value)
            if re.search("[\r\n\0]", text) or (line == "event" and text in ("started", "end", "error")):
                raise ValueError(
                    f"the {line} {text!r:.100} has a line break or NUL, or is a name that rpcfw sends"
                )
            event = event if value is None else f"{line}: {text}\n".encode() + event
        return event

    def reads_field(self, name: str) -> bool:
        """Return whether a form field of this name affects the arguments or their validation."""
        assert self._form is not None
        known = self._form._query_types, self._query_types, self._not_in_query, self._replaced
        return self._form._reads_extra or any(name in names for names in known)

    def _from_form(
        self, parts: Parts, path_values: Sequence[str], query: dict[str, list[str]]
    ) -> tuple[Any, ...]:
        form, texts, size = self._form, dict[str, list[Any]](), 0
        assert form is not None
        self._check_aliases(parts)
        in_path = {each.name: [text] for each, text in zip(self.operation.in_path, path_values, strict=True)}
        for name, given in parts.items():
            if not (self.reads_field(name) or name in form._query_fields):
                continue
            declared = form._query_types.get(name, str)
            size += 0 if file_type(declared) else sum(len(each.data) for each in given)
            if size > MAX_FORM_TEXT_BYTES:
                raise form_text_too_large()
            if values := _form_values(name, given, declared):
                texts[name] = values
                is_in_url = (name in in_path or name in self._query_types) and name not in form._query_types
                if is_in_url and values != in_path.get(name, query.get(name)):
                    raise MessageError(f"{name}: pass this parameter in the URL")
        return form._decode_url(form._url_as_json((), texts)) if form._decode_url else ()

    def _check_aliases(self, given: Collection[str]) -> None:
        """Raise MessageError if a request has the Python name of a parameter in place of its alias."""
        for name, alias in self._replaced.items():
            if name in given and alias not in given:
                raise MessageError(f"{name}: pass this parameter as {alias!r}")

    def _check_query(self, texts: dict[str, list[str]], values: tuple[Any, ...], *, has_body: bool) -> None:
        """Raise MessageError if the query string has an argument that belongs in the path or the body."""
        for name, given in texts.items():
            if name in self._not_in_query:
                try:
                    data = encode_json(_text_reader(self._not_in_query[name])(given))
                except MessageError:
                    if has_body and self.operation.is_whole_body and len(given) == 1:
                        continue  # plain text is not a message, as in a webhook's ?event=push
                    raise misplaced_error(self.operation, name) from None
                self._check_repeated(name, data, values, JSON)
            elif name in self._body_fields and (self.operation.bind or not has_body):
                raise MessageError(
                    f"{name}: this is a field of {self._body_fields[name]!r}; pass it in the body"
                )
            elif name in self._provided:
                warn_once(f"{self.method.path}: providers do not receive ?{name}=; declare it on the method")

    def _check_repeated(self, name: str, data: bytes, values: tuple[Any, ...], media_type: str) -> None:
        """Raise MessageError unless a misplaced value equals the argument, as an ID in both path and body does."""
        with contextlib.suppress(Exception):  # a value that cannot be decoded or compared is not equal
            index = self._names.index(name)
            is_in_path = self._parameters[index] in self.operation.in_path
            if is_in_path and as_text(data, media_type in MSGPACK) in ("null", str(values[index])):
                return
            plan = plan_of(self._parameters[index].type, reveal=True)
            if (plan.decode if media_type in MSGPACK else self._decoder_at(index))(data) == values[index]:
                return
        raise misplaced_error(self.operation, name)

    def _normalized(self, body: bytes, media_type: str, charset: str) -> bytes:
        """Convert a body to JSON in UTF-8, unless it is msgpack."""
        if not media_type:
            raise HttpError(415, f"missing Content-Type header; send the header 'Content-Type: {JSON}'")
        if media_type == JSON:
            return as_utf8(body, text_decoder(body, charset)).removeprefix(codecs.BOM_UTF8)
        try:
            return body if media_type in MSGPACK else encode_json(self._encodings[media_type].decode(body))
        except Exception as error:
            raise MessageError(f"the request body is not valid {media_type} ({error})") from None

    def _from_body(self, body: bytes, media_type: str) -> tuple[Any, ...]:
        operation = self.operation
        if self._has_aliased_keys:
            body = self._with_identifiers(body, media_type in MSGPACK)
        if body and media_type in MSGPACK:
            if operation.is_whole_body:
                body = b"\x81" + msgspec.msgpack.encode(_identifier(operation.in_body[0])) + body
            try:
                return tuple(self._body_plan.decode(body))
            except Exception as error:
                raise self._body_plan.decoding_error(error, body) from None
        if body and self._decode_whole is not None:
            try:
                return (self._decode_whole(body),)
            except MessageError:  # decode it again below, so that the error names the parameter
                pass
            body = encode_json({_identifier(operation.in_body[0]): checked_json(body, "the request body")})
        elif operation.in_query and not operation.in_body and body not in (b"", b"{}"):
            example = f"?{operation.in_query[0].name}=..."
            raise MessageError(
                f"this route has no request body; pass the arguments in the URL, as in {example}"
            )
        values: tuple[Any, ...] = self._decode_body(body or b"{}")
        return values

    def _with_identifiers(self, body: bytes, is_msgpack: bool) -> bytes:
        """Return an object with the keys that the decoder expects. Unknown keys are skipped without using memory."""
        module: Any = msgspec.msgpack if is_msgpack else msgspec.json
        names = (*self._names, *self._replaced)
        try:
            values = msgspec.structs.astuple(module.decode(body, type=raw_struct(names)))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            if body:
                raise MessageError(f"the request body is not a valid object ({error})") from None
            return body
        found = {name: value for name, value in zip(names, values, strict=True) if value is not None}
        self._check_aliases(found)
        return bytes(module.encode({self._escaped.get(name, name): value for name, value in found.items()}))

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

    def _url_as_json(self, path_values: Sequence[str], texts: dict[str, list[str]]) -> bytes:
        for name, owner in self._query_fields.items():
            if name in texts and self.operation.is_form:
                raise MessageError(
                    f"{name}: this is a field of {owner!r}; pass {owner!r} as JSON in one form field"
                )
            if name in texts:
                raise MessageError(
                    f"{name}: this is a field of {owner!r}, not a query parameter; "
                    f'pass {owner!r} as JSON, as in ?{owner}={{"{name}":...}}'
                )
        texts = {**texts}
        if model := self._query_model:
            names = (each.name for each in self.operation.in_query if each is not model)
            others = {name: texts.pop(name) for name in names if name in texts}
            texts = self._model_as_text(model, texts) | others
        for parameter, text in zip(self.operation.in_path, path_values, strict=True):
            texts[parameter.name] = [text]
        return encode_json({key: read(texts[name]) for name, key, read in self._from_text if name in texts})

    def _model_as_text(self, model: Parameter, texts: dict[str, list[str]]) -> dict[str, list[str]]:
        """Return a query that has the model as one JSON parameter, given one that has its fields."""
        readers, named = self._field_readers, self._field_readers.keys() & texts.keys()
        # A field has the parameter's name, so the value decides.
        if named == {model.name} and not self.operation.is_form:
            keys = object_members(texts[model.name][0], False)
            named = set() if keys is not None and keys.keys() <= readers.keys() else named
        if model.name in texts and model.name not in named:
            if named:
                raise MessageError(f"{model.name}: pass this parameter either as JSON or as fields, not both")
            return {**texts}
        for name in texts:
            if (aliases := self._aliases.get(name)) and named.isdisjoint(aliases):
                raise MessageError(f"{name}: pass this field as {aliases[0]!r}")
        fields = {
            name: readers[name](given) if name in readers else given[0] if len(given) == 1 else given
            for name, given in texts.items()
            if name in readers or (self._reads_extra and (self.operation.is_form or name != "access_token"))
        }
        if fields and not named:  # unknown names that no validator uses must not replace the default
            with contextlib.suppress(MessageError):
                given, empty = (
                    self._decoder_at(self._names.index(model.name))(encode_json(each))
                    for each in (fields, {})
                )
                fields = {} if _set_fields(given) == _set_fields(empty) else fields
        return {model.name: [encode_json(fields).decode()]} if fields or model.default is REQUIRED else {}


def form_text_too_large() -> HttpError:
    """Return the error for a form whose text exceeds `MAX_FORM_TEXT_BYTES`."""
    return HttpError(413, f"the text of the form exceeds {MAX_FORM_TEXT_BYTES:,} bytes; send it as a file")


@functools.cache
def raw_struct(keys: tuple[str, ...], *, is_closed: bool = False) -> type:
    """Return a Struct that finds the given members of an object without decoding their values."""
    fields = [(f"f{n}", msgspec.Raw, msgspec.field(default=None, name=key)) for n, key in enumerate(keys)]
    return msgspec.defstruct("Body", fields, forbid_unknown_fields=is_closed)


def _form_values(name: str, parts: list[File], declared: Any) -> list[Any]:
    """Return the files, bytes or texts of a form field. As in FastAPI, an input that was left empty has none."""
    kind = file_type(declared)
    if kind or (len(parts) == 1 and not item_type(declared)):
        parts = [each for each in parts if each.data or each.filename]
    if kind is File and not all(each.filename for each in parts):
        raise MessageError(f"{name}: expected a file with a filename; send the form as multipart/form-data")
    if kind:
        return [each if kind is File else each.data for each in parts]
    try:
        charsets = ((each.data, parse_content_type(each.content_type)[1]) for each in parts)
        return [as_utf8(data, text_decoder(b"", charset)).decode() for data, charset in charsets]
    except UnicodeDecodeError:
        raise MessageError(f"{name}: the text is not valid UTF-8") from None


def _set_fields(value: Any) -> Any:
    return value.model_dump(exclude_unset=True) if hasattr(value, "model_dump") else value


def parse_query(query: str) -> dict[str, list[str]]:
    """Return the values of each parameter in a query string. Raises MessageError."""
    texts: dict[str, list[str]] = {}
    try:
        for name, text in parse_pairs(query.encode()):
            texts.setdefault(name.decode(), []).append(text.decode())
    except ValueError:
        raise MessageError("the query string is not valid percent-encoded UTF-8") from None
    return texts


def _plan_of(parameters: Sequence[Parameter]) -> ArgumentsPlan:
    return plan_of_arguments(
        "arguments", [(_identifier(each), each.type, each.default) for each in parameters], REQUIRED
    )


def _identifier(parameter: Parameter) -> str:
    """Return a name for a parameter that is valid in a Struct, which ``page-size`` and ``book.name`` are not."""
    name = parameter.name
    return name if name.isidentifier() and not name.startswith("__") else f"x{name.encode().hex()}_"


def _field_owners(parameters: Sequence[Parameter], taken: set[str]) -> dict[str, str]:
    """Return the name of the parameter that each message field belongs to, except for the names in `taken`."""
    messages = [each for each in parameters if not file_type(each.type)]
    return {name: each.name for each in messages for name in message_fields(each.type) if name not in taken}


def checked_json(data: bytes, name: str) -> msgspec.Raw:
    """Check that data is exactly one JSON value, so that it is safe to embed in a larger document."""
    check_json(data)
    try:
        return msgspec.json.decode(data, type=msgspec.Raw)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise MessageError(f"{name}: {error}") from None


def _text_reader(parameter: Parameter, is_field: bool = False, is_raw: bool = False) -> Callable[..., Any]:
    """Return a function that converts the occurrences of a parameter in a URL to a JSON value."""
    name, form = parameter.name, form_of(parameter.type)
    is_list = form == "list" and not validates_input(parameter.type)
    convert = _converter(item_type(parameter.type) if is_list else parameter.type, is_raw)
    is_binary = members_of(parameter.type) == [bytes]
    is_marked = is_field or marker_of(parameter)[0] in ("Query", "Form")
    items = [_converter(each, is_raw) for each in repeated_items(parameter.type) if is_marked]
    choices = [value for choice in _choices(parameter.type) for value in choice.values]

    def read(texts: list[Any]) -> Any:
        # The files of a form are not text.
        if not isinstance(texts[0], str) and (len(texts) == 1 or item_type(parameter.type)):
            return texts if item_type(parameter.type) else texts[0]
        if items and (len(texts) > 1 or not texts[0].startswith(("[", "{", '"'))) and texts != ["null"]:
            single = convert(texts[0])
            if len(texts) == 1 and (not isinstance(single, str) or single in choices):
                return single  # a number or a literal in a union with a list
            return [items[index % len(items)](text) for index, text in enumerate(texts)]
        if form == "list":
            return list(map(convert, texts))
        if len(texts) > 1:
            raise MessageError(f"{name}: expected one value, got {len(texts)}")
        return convert(texts[0]) if form == "value" or is_binary else checked_json(texts[0].encode(), name)

    return read


def _choices(declared: object) -> list[Choice]:
    """Return the enums and Literals among the members of a type."""
    return [member for member in json_members(node_of(declared)) if isinstance(member, Choice)]


def _converter(declared: Any, is_raw: bool) -> Callable[[str], Any]:
    """Return a function that parses text as a number or boolean if the type calls for one, and keeps it otherwise."""
    members = members_of(declared)
    choices = [value for choice in _choices(declared) for value in choice.values]
    is_literal = any(choice.is_literal for choice in _choices(declared))  # pydantic does not parse these
    if (is_raw and not is_literal) or validates_input(declared):
        return str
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
