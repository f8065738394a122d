"""The codecs of operations whose messages come from .proto files, for rpcfw's JSON and for protobuf's.

A ``google.api.http`` rule spreads the fields of one request message over the path, the body and the query string.
Here, a nested field such as ``book.name`` is a list of the field descriptors that lead to it.
"""

import contextlib
import functools
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import urlencode

import msgspec
from google.protobuf.message import EncodeError
from google.protobuf.message_factory import GetMessageClass

from rpcfw._core.codec import MessageError
from rpcfw._core.codec.limits.json import check_json
from rpcfw._core.codec.limits.protobuf import json_costs
from rpcfw._core.custom_types.message_pools import TypeFinder
from rpcfw._core.tree import node_of
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.dispatcher.result_error import result_error
from rpcfw._protocols.http.codec import OperationCodec
from rpcfw._protocols.http.encodings import JSON, Encoding, parse_content_type
from rpcfw._protocols.http.json_types import message_fields
from rpcfw._protocols.http.operation import HttpOperation
from rpcfw._protocols.http.parts.query import parse_query
from rpcfw._protocols.http.parts.values import checked_json
from rpcfw._protocols.http.transcoding.fields import (
    FIELD_MASK,
    as_json,
    check_spellings,
    mask_paths,
    populate,
    resolve,
    type_name,
    value_at,
    without_untyped,
)
from rpcfw._protocols.http.transcoding.rules import VARIABLE, assign, create_parents, path_fields
from rpcfw._protocols.protobuf.json_messages import parse_json
from rpcfw._protocols.protobuf.messages import ProtoDescriptors
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.errors import InterfaceError

_HTTP_BODY: Final = "google.api.HttpBody"
_MAX_MASK_BYTES: Final = 1024 * 1024


class RuleFields:
    """The descriptors of the fields that an operation's `HttpRule` names.

    Attributes:
        cls: The Python class of the request.
        new: Creates an empty protobuf message for the request.
        in_path: The field of each variable in the path.
        body: The field that the body holds. It is empty if the body is the whole message, or if there is none.
        result: The field of the response that is sent in its place, or an empty list.
        reads_raw: Whether the request body is a ``google.api.HttpBody``, which holds raw bytes instead of JSON.
        writes_raw: Whether the response body is such a message.
        mask: The name of the update mask that a PATCH request derives from its body, or an empty string.

    Raises:
        InterfaceError: The messages are not from a .proto file, or lack one of the fields.
    """

    def __init__(self, operation: HttpOperation) -> None:
        spec = operation.method
        rule = operation.rule
        self.cls = node_of(spec.parameters[0].type).inner
        if not (spec.marker(ProtoDescriptors) or hasattr(self.cls, "DESCRIPTOR")):
            raise InterfaceError(f"{spec.path}: proto_json requires messages from a .proto file for {rule!r}")
        self.proto = proto_method(spec)
        self._query_names = {each.name for each in operation.query.parameters}
        self.request = self.proto._request
        self.response = self.proto._response
        self.new, self.pool = GetMessageClass(self.request), TypeFinder(self.request.file.pool)

        def find(path: str, descriptor: Any = self.request, cls: Any = self.cls) -> list[Any]:
            with contextlib.suppress(MessageError):
                if found := resolve(descriptor, cls, path)[0]:
                    return found
            raise InterfaceError(f"{spec.path}: invalid route {rule!r}: the message has no field {path!r}")

        self.in_path = {name: find(name) for name, _ in VARIABLE.findall(rule.path) if name}
        self.body = find(rule.body) if rule.body and rule.body != "*" else []
        result = node_of(spec.result).inner
        self.result = find(rule.response_body, self.response, result) if rule.response_body else []
        self._in_path_or_body = [*self.in_path.values()]
        if rule.body:
            self._in_path_or_body.append(self.body)  # for "*", the empty list is a prefix of every field

        if rule.body == "*":
            body_type = self.request.full_name
        else:
            body_type = type_name(self.body[-1]) if self.body else ""
        result_type = type_name(self.result[0]) if self.result else self.response.full_name
        self.reads_raw = body_type == _HTTP_BODY and not operation.stream
        self.writes_raw = result_type == _HTTP_BODY
        self.mask = self._update_mask() if rule.verb == "PATCH" else ""

    def _update_mask(self) -> str:
        """Return the name of the only FieldMask outside the path and the body, if the body is a nested message."""
        if not self.body or not type_name(self.body[-1]) or self.reads_raw:
            return ""
        masks = [each for each in self.request.fields if type_name(each) == FIELD_MASK]
        unbound = [each.name for each in masks if not self.is_in_path_or_body([each])]
        return unbound[0] if len(unbound) == 1 else ""

    def is_in_path_or_body(self, fields: list[Any]) -> bool:
        """Return whether a nested field belongs in the path or the body."""
        return any(fields[: len(bound)] == bound for bound in self._in_path_or_body)

    def check_mask_place(self, body: Any) -> None:
        """Raise MessageError if the update mask is inside a body that would drop it."""
        if not self.mask or not isinstance(body, dict):
            return
        if self.mask in self.body[-1].message_type.fields_by_name:
            return  # the body's message has its own field of that name
        if body.keys() & {self.mask, self.request.fields_by_name[self.mask].json_name}:
            raise MessageError(f"{self.mask}: pass this field in the query string")

    def query(self, query: str) -> Iterator[tuple[list[Any], str, list[str]]]:
        """Yield the fields, the Python name and the values of each query parameter. Raises MessageError."""
        found: dict[str, tuple[list[Any], str, list[str]]] = {}
        for key, texts in parse_query(query).items():
            path, bracket, rest = key.partition("[")
            # A key that the operation declares as a parameter gets no fields, because `OperationCodec` decodes it.
            fields, path = ([], path) if key in self._query_names else resolve(self.request, self.cls, path)
            name = path + bracket + rest
            _, _, values = found.setdefault(name, (fields, name, []))  # a field has several spellings
            values.extend(texts)
        yield from found.values()

    def other_names(self, query: str) -> set[str]:
        """Return the query parameters for which `query` finds no field."""
        return {name for fields, name, _ in self.query(query) if not fields}

    def apply(self, message: Any, fields: list[Any], name: str, texts: list[str]) -> None:
        """Set a field from the query string. Raises MessageError if it contradicts the path or the body."""
        # If the path or the body has already set the field, parse into a scratch message, only to compare the values.
        target = self.new() if self.is_in_path_or_body(fields) else message
        populate(target, fields, name, texts)
        if target is not message and value_at(target, fields) != value_at(message, fields):
            place = "path" if fields in self.in_path.values() else "body"
            raise MessageError(f"{name:.200}: pass this field in the {place}")


class CheckedCodec(OperationCodec):
    """Uses rpcfw's JSON, and rejects the values that the method's .proto file does not allow."""

    def __init__(
        self, operation: HttpOperation, method: ServedMethod, encodings: Mapping[str, Encoding]
    ) -> None:
        super().__init__(operation, method, encodings)
        self._proto = None
        self._binding = None
        self._parameter_names = {each.name for each in operation.parameters}
        self._nested_query_names = {each.name for each in operation.query.parameters if "." in each.name}
        with contextlib.suppress(InterfaceError):  # the method is not in a .proto file
            self._binding = RuleFields(operation) if operation.rule else None
            self._proto = proto_method(method.spec)
        if (item := self.decode_item) is not None:
            self.decode_item = lambda data: self._check_fits_protobuf(self._decode_items(item, data))
        if (array := self.decode_array) is not None:
            self.decode_array = lambda data: [
                *map(self._check_fits_protobuf, self._decode_items(array, data))
            ]
        if operation.result.field:
            # For a rule's `response_body`, encode the whole result and extract that field's JSON.
            whole = self._encode
            name = operation.result.field.name
            self._encode = lambda value: bytes(
                msgspec.json.decode(whole(value), type=dict[str, msgspec.Raw])[name]
            )

    def _decode_items(self, decode: Callable[[bytes], Any], data: bytes) -> Any:
        """Decode items of a client stream. Raises MessageError for a name like ``pageSize`` for ``page_size``."""
        decoded = decode(data)
        document = json.loads(data)
        for item in document if isinstance(document, list) else [document]:
            self._check_spellings(item)
        return decoded

    def _other_names(self, query: str) -> set[str]:
        return self._binding.other_names(query) if self._binding else super()._other_names(query)

    def _check_spellings(self, request: Any) -> None:
        if self._proto is not None:
            cls = node_of(self.method.spec.parameters[0].type).inner
            check_spellings(self._proto._request, cls, request)

    def _check_fits_protobuf(self, request: Any) -> Any:
        """Return a request after encoding it as protobuf, which raises MessageError for values that it cannot hold."""
        if self._proto is not None:
            self._proto.encode_item(without_untyped(self._proto._request, request))
        return request

    def arguments(
        self,
        path_values: Sequence[str],
        query: str,
        body: bytes,
        content_type: tuple[str, str],
        parts: Any = None,
    ) -> tuple[Any, ...]:
        """Return the arguments of a request. Raises RpcError INVALID_ARGUMENT."""
        try:
            declared_query, proto_only_fields = self._split_query(query) if query else (query, [])
            arguments = super().arguments(path_values, declared_query, body, content_type, parts)
            if (binding := self._binding) and not self.stream:
                # `HttpOperation.bind` skips default values, but ?filter.year=0 must still create `filter`.
                if declared_query:
                    for name in self._nested_query_names.intersection(parse_query(declared_query)):
                        create_parents(arguments[0], name)
                # `path` names the field that the body holds, or is "*" for the whole message.
                if body and content_type[0] == JSON and (path := self.operation.rule.body):
                    document = json.loads(self._body.normalized(body, *content_type).strip() or b"{}")
                    binding.check_mask_place(document)
                    self._check_spellings(document if path == "*" else {path: document})
            elif body and content_type[0] == JSON and not (self.stream or self.operation.is_rest):
                document = json.loads(self._body.normalized(body, *content_type).strip() or b"{}")
                name = self.method.spec.parameters[0].name
                # The body of POST /Service/method has the arguments by name in an object, or by position in an array.
                self._check_spellings(document.get(name) if isinstance(document, dict) else document[0])
            if proto_only_fields and self._binding:
                self._set_proto_only_fields(self._binding, arguments[0], proto_only_fields)
            return tuple(map(self._check_fits_protobuf, arguments))
        except MessageError as error:
            raise self.invalid_request(error, path_values, query, None) from None

    def _split_query(self, query: str) -> tuple[str, list[Any]]:
        """Return the query for the operation's parameters, and the other fields, such as masks and maps."""
        if self._binding is None or self.stream:
            # These routes cannot set message fields from the query string. Reject them instead of dropping them.
            known = {*message_fields(self.method.spec.parameters[0].type)}
            for field in self._proto._request.fields if self._proto else ():
                known |= {field.name, field.json_name}
            for key in parse_query(query):
                if key not in self.operation.query.types and key.partition("[")[0].partition(".")[0] in known:
                    raise MessageError(f"{key:.200}: this route cannot read the field from the query string")
            return query, []
        own = {}
        others = []
        for fields, name, texts in self._binding.query(query):
            if not fields or name in self._parameter_names:
                # ?mask.paths=a,b means two paths, but `OperationCodec` reads a list only as a repeated name.
                is_mask = name.endswith(".paths") and any(
                    type_name(each) == FIELD_MASK
                    for each in resolve(self._binding.request, self._binding.cls, name)[0]
                )
                own[name] = ",".join(texts).split(",") if is_mask else texts
            else:
                others.append((fields, name, texts))
        return urlencode(own, doseq=True), others

    def _set_proto_only_fields(self, binding: RuleFields, request: Any, parameters: list[Any]) -> None:
        """Set the fields that only protobuf can parse from a query string, by way of a protobuf copy of the request."""
        message = binding.new.FromString(binding.proto.encode_item(request))
        for each in parameters:
            binding.apply(message, *each)
        decoded = binding.proto.decode_item(message.SerializePartialToString())
        # Copy back only these fields, because the round trip loses time zones and precision.
        for fields, name, _ in parameters:
            path = name.partition("[")[0]
            if not binding.is_in_path_or_body(fields):
                assign(request, path, functools.reduce(getattr, path.split("."), decoded))


class ProtoCodec(OperationCodec):
    """Uses protobuf's JSON. Values pass through the method's gRPC codec, so both protocols agree."""

    def __init__(
        self, operation: HttpOperation, method: ServedMethod, encodings: Mapping[str, Encoding]
    ) -> None:
        super().__init__(operation, method, encodings)
        self.binding = RuleFields(operation)
        self._costs = json_costs(self.binding.request, [self.binding.cls])
        self._encode = self._result_as_json
        self.decode_item = lambda data: self._to_request(self._parse_body(data))
        # A client stream is never read as one JSON array, and a result is never sent as raw text.
        self.decode_array = None
        self.is_text = False

    def arguments(
        self,
        path_values: Sequence[str],
        query: str,
        body: bytes,
        content_type: tuple[str, str],
        parts: Any = None,
    ) -> tuple[Any, ...]:
        """Return the arguments of a request. Raises RpcError.

        Unlike in other codecs, `content_type[0]` is the whole header, such as ``text/plain; charset=utf-8``, because a
        ``google.api.HttpBody`` receives the header unchanged.
        """
        binding = self.binding
        message = self.binding.new()
        try:
            if binding.reads_raw:
                raw = value_at(message, binding.body)
                raw.content_type = content_type[0]
                raw.data = body
            elif body := self._body.normalized(body, JSON, parse_content_type(content_type[0])[1]).strip():
                message = message if body == b"null" else self._parse_body(body)
            for name, text in path_fields(self.operation.rule, path_values):
                populate(message, binding.in_path[name], name, [text])
            for fields, name, texts in binding.query(query):
                if fields:
                    binding.apply(message, fields, name, texts)
            if binding.mask and not (mask := getattr(message, binding.mask)).paths:
                mask.paths[:] = sorted(self._mask(body))
            return () if self.stream else (self._to_request(message),)
        except MessageError as error:
            raise self.invalid_request(error, path_values, query, None) from None

    def _other_names(self, query: str) -> set[str]:
        return self.binding.other_names(query)

    def _parse_body(self, body: bytes) -> Any:
        if not self.operation.rule.body and body != b"{}":
            raise MessageError("this route has no request body; pass the fields in the URL")
        # Nest the body under the names of its fields, so that it can be parsed as the whole request.
        for field in reversed(self.binding.body):
            body = msgspec.json.encode({field.json_name: checked_json(body, "the request body")})
        check_json(body, self._costs)
        try:
            return parse_json(self.binding.request, body, is_strict=True)
        except Exception as error:
            raise MessageError(f"{error!s:.500}") from None

    def _to_request(self, message: Any) -> Any:
        try:
            return self.binding.proto.decode_item(message.SerializeToString())
        except EncodeError as error:  # a required field is missing
            raise MessageError(str(error)) from None

    def _mask(self, body: bytes) -> Iterator[str]:
        """Yield the paths of the fields that a PATCH body sets, which form its update mask."""
        size = 0
        for path in mask_paths(self.binding.body[-1].message_type, json.loads(body or b"{}")):
            if (size := size + len(path)) > _MAX_MASK_BYTES:  # each path repeats the keys of its parents
                raise MessageError(
                    f"the body has too many fields to derive a mask; pass ?{self.binding.mask}="
                )
            yield path

    def _result(self, value: Any) -> Any:
        return GetMessageClass(self.binding.response).FromString(self.binding.proto.encode_result(value))

    def _result_as_json(self, value: Any) -> bytes:
        message = self._result(value)
        fields = self.binding.result
        if not fields:
            document = as_json(message, self.binding.pool)
        elif type_name(fields[0]):  # the rule's `response_body` is a message
            document = as_json(value_at(message, fields), self.binding.pool)
        else:  # protobuf only converts whole messages, so take a scalar, list or map from the result's JSON
            document = as_json(message, self.binding.pool).get(fields[0].json_name)
        return msgspec.json.encode(document)

    def http_body(self, value: Any) -> Any:
        """Return the ``google.api.HttpBody`` of a result. Raises RpcError INTERNAL if the result is invalid."""
        try:
            return value_at(self._result(value), self.binding.result)
        except MessageError as error:
            raise result_error(self.method.codec, self.method.written, error, value) from None
