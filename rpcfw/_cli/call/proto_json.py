"""`rpcfw call --data`: calls a gRPC method with protobuf's JSON mapping in both directions, as grpcurl does."""

import contextlib
import json
import re
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Literal

from google.protobuf import json_format
from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.message import DecodeError, EncodeError
from google.protobuf.message_factory import GetMessageClass

from rpcfw._cli.output import CommandError, Exit, put, put_text, to_json
from rpcfw._core.codec.limits.protobuf import parser_of
from rpcfw._core.custom_types.message_pools import TypeFinder
from rpcfw._core.custom_types.messages import JSON_TYPES, _fields_by_key, _without_unknown
from rpcfw._protocols.grpc.client.reflection import ReflectionClient
from rpcfw._protocols.grpc.client.schemas import pool_of
from rpcfw._protocols.http.transcoding.fields import _from_text
from rpcfw._protocols.protobuf.json_messages import _unique
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.generic import GenericStub

_NOT_SPACE = re.compile(r"\S")


class JsonCall:
    """One call. It fetches the type of each ``Any`` from the server when `json_format` asks for it."""

    def __init__(self, stub: GenericStub, name: str, reflection: ReflectionClient) -> None:
        self._stub, self._spec, self._reflection = stub, stub.method(name), reflection
        self._codec: Any = proto_method(self._spec)
        self._finder = TypeFinder(self._codec.descriptor.input_type.file.pool)
        self._fetched: dict[str, Any] = {}
        self._missing = ""  # the type whose lookup failed in the current conversion

    async def run(self, text: str, indent: Literal[2] | None) -> None:
        """Send the JSON messages in `text`, and print the replies."""
        spec, codec = self._spec, self._codec
        message_class = GetMessageClass(codec.descriptor.input_type)
        try:
            sent = [
                (await self._convert(_parse, part, message_class)).SerializeToString()
                for part in _documents(text)
            ]
            if len(sent) > 1 and not spec.kind.streams_in:
                raise ValueError(f"{spec.name} takes one message, got {len(sent)}")
        except (ValueError, EncodeError, RecursionError) as error:
            raise CommandError(f"invalid --data: {error}", Exit.USAGE) from None

        async def requests() -> AsyncIterator[bytes]:
            for data in sent:
                yield data

        # The requests are already serialized, so replace the codec's encoders with functions that pass the bytes on.
        # Without a request stream, the arguments are ignored and `sent` has at most one message. `join` returns that
        # message, or b"", which is protobuf's empty message.
        codec.encode_request = lambda _: b"".join(sent)
        codec.encode_item = bytes
        codec.decode_result = parser_of(codec.descriptor.output_type)
        arguments = {each.name: requests() if spec.kind.streams_in else None for each in spec.parameters}
        if spec.kind.streams_out:
            replies: Any = self._stub.stream(spec.name, **arguments)
            async with contextlib.aclosing(replies):
                async for reply in replies:
                    put(await self._text_of(reply, None))
        else:
            put_text(await self._text_of(await self._stub.call(spec.name, **arguments), indent))

    def FindMessageTypeByName(self, name: str) -> Any:  # `json_format` uses this object as a descriptor pool
        """Return the descriptor of a message. Raises KeyError if it has not been fetched yet."""
        try:
            return self._fetched.get(name) or self._finder.FindMessageTypeByName(name)
        except KeyError:
            self._missing = name
            raise

    async def _text_of(self, reply: Any, indent: Literal[2] | None) -> str:
        try:
            return to_json(await self._convert(json_format.MessageToDict, reply), indent=indent)
        except ValueError as error:
            raise CommandError(
                f"the call ran, but its reply has no JSON form: {error}; omit --data"
            ) from None

    async def _convert(self, convert: Callable[..., Any], *arguments: Any) -> Any:
        """Run a `json_format` function. It cannot await, so fetch each type that it misses and run it again."""
        while True:
            self._missing = ""
            try:
                return convert(*arguments, descriptor_pool=self)
            except (json_format.Error, TypeError, DecodeError) as error:
                if not (name := self._missing):
                    raise ValueError(" ".join(str(error).split())) from None
            try:
                self._fetched[name] = pool_of(await self._reflection.files_of(name)).FindMessageTypeByName(
                    name
                )
            except KeyError:
                raise ValueError(f"the server cannot describe the type {name!r}") from None


def _parse(text: str, message_class: Any, descriptor_pool: Any) -> Any:
    # Only well-known types have a JSON form other than an object. For example, a Duration is "1.5s".
    if not text.startswith("{") and not message_class.DESCRIPTOR.full_name.startswith("google.protobuf."):
        raise ValueError(f"expected a JSON object, got {text!r:.40}")
    masks: list[Any] = []
    document = _standard_json(message_class.DESCRIPTOR, json.loads(text, object_pairs_hook=_unique), masks)
    # This raises for values that `json_format` would accept but silently corrupt.
    _without_unknown(message_class.DESCRIPTOR, document)
    message = json_format.ParseDict(document, message_class(), descriptor_pool=descriptor_pool)
    if masks:
        _restore_masks(message, masks)
    return message


def _restore_masks(message: Any, masks: list[Any]) -> None:
    """Replace the placeholders from `_standard_json` with the real paths of their field masks."""
    # A placeholder is a mask with two paths, such as ["#", "0"]. The second path is an index into `masks`.
    if message.DESCRIPTOR.full_name == "google.protobuf.FieldMask" and message.paths[:1] == ["#"]:
        message.paths[:] = masks[int(message.paths[1])]
    for field, value in message.ListFields():
        items = [value]
        if field.is_repeated:
            items = value.values() if hasattr(value, "values") else value
        for item in items:
            if hasattr(item, "ListFields"):
                _restore_masks(item, masks)


def _standard_json(descriptor: Any, value: Any, masks: list[Any], field: Any = None) -> Any:
    """Replace the other forms that grpcurl accepts: a mask as an object, and a duration such as ``1h``."""
    name = descriptor.full_name if descriptor else ""
    if name and isinstance(value, list):
        return [_standard_json(descriptor, item, masks, field) for item in value]
    # `_from_text` requires a field. There is none if the whole request is a Duration, which must then be in seconds.
    if name == "google.protobuf.Duration" and field and isinstance(value, str):
        return _from_text(field, value)
    if name == "google.protobuf.FieldMask" and isinstance(value, dict):
        # Standard JSON cannot express a path such as line_1. Set the paths aside, and return a placeholder that parses
        # as the paths ["#", INDEX].
        masks.append(FieldMask(**value).paths)
        return f"#,{len(masks) - 1}"
    if not name or name in JSON_TYPES or not isinstance(value, dict):
        return value
    is_map = descriptor.GetOptions().map_entry
    # A map entry has two fields: the key and the value.
    fields = dict.fromkeys(value, descriptor.fields[1]) if is_map else _fields_by_key(descriptor)
    return {
        key: _standard_json(fields[key].message_type, part, masks, fields[key]) if key in fields else part
        for key, part in value.items()
    }


def _documents(text: str) -> Iterator[str]:
    """Split concatenated JSON documents."""
    end = 0
    while found := _NOT_SPACE.search(text, end):
        end = json.JSONDecoder().raw_decode(text, found.start())[1]
        yield text[found.start() : end]
