"""The parameters in a request body that is JSON, msgpack or a custom encoding."""

import dataclasses
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import msgspec

from rpcfw._core.codec import MessageError, encode_json, plan_of_request
from rpcfw._core.interface import Parameter
from rpcfw._protocols.http.encodings import JSON, MSGPACK, Encoding, as_utf8, text_decoder
from rpcfw._protocols.http.errors import HttpError
from rpcfw._protocols.http.parts.values import arguments_plan, checked_json, identifier, raw_struct

_OBJECT: Final = dict[str, msgspec.Raw]
_JSON_OBJECT: Final = msgspec.json.Decoder(_OBJECT)
_MSGPACK_OBJECT: Final = msgspec.msgpack.Decoder(_OBJECT)


@dataclasses.dataclass(frozen=True, slots=True)
class RequestBody:
    """The parameters in the body, not including a client stream.

    Attributes:
        is_whole: Whether the body is the value of the only parameter, instead of an object with a key for each.
        embedded: The body's only message parameter, if it must be sent under its name, as in ``{"order": {...}}``.
            `MisplacedKeys` uses it to detect a caller that sends the message as the whole body.
        is_closed: Whether a key that is not a parameter is an error.
    """

    parameters: tuple[Parameter, ...] = ()
    is_whole: bool = False
    embedded: Parameter | None = None
    is_closed: bool = False

    @property
    def whole(self) -> Parameter | None:
        """The parameter whose value is the whole body, or None."""
        return self.parameters[0] if self.is_whole else None


class BodyReader:
    """Converts a request body to arguments.

    Args:
        body: The parameters in the body.
        encodings: The encodings other than JSON and msgpack, by media type.
        renamed: The alias of each parameter that has one, by its Python name.
        has_aliases: Whether any key of the body is an alias.
    """

    def __init__(
        self,
        body: RequestBody,
        encodings: Mapping[str, Encoding],
        renamed: Mapping[str, str],
        *,
        has_aliases: bool,
    ) -> None:
        self._encodings = encodings
        self._renamed = renamed
        self._has_aliases = has_aliases
        self._identifiers = {each.name: identifier(each) for each in body.parameters}
        self._plan = arguments_plan(body.parameters, is_closed=body.is_closed)
        self._decode_object: Callable[[bytes], tuple[Any, ...]] = self._plan.json_decoder()
        self._decode_whole: Callable[[bytes], Any] | None = None
        self._whole_key = ""
        if body.whole is not None:
            self._decode_whole = plan_of_request(body.whole.type).json_decoder()
            self._whole_key = identifier(body.whole)

    def normalized(self, body: bytes, media_type: str, charset: str) -> bytes:
        """Convert a body to JSON in UTF-8, unless it is msgpack. Raises MessageError or HttpError."""
        if not media_type:
            raise HttpError(415, f"missing Content-Type header; send the header 'Content-Type: {JSON}'")
        if media_type == JSON:
            return as_utf8(body, text_decoder(body, charset))
        if media_type in MSGPACK:
            return body
        try:
            return encode_json(self._encodings[media_type].decode(body))
        except Exception as error:
            raise MessageError(f"the request body is not valid {media_type} ({error})") from None

    def from_json(self, body: bytes) -> tuple[Any, ...]:
        """Return the arguments in a body that is JSON or empty. Raises MessageError."""
        if not body:
            return self._decode_object(b"{}")
        if self._decode_whole is not None:
            try:
                return (self._decode_whole(body),)
            except MessageError:  # decode it again below, so that the error names the parameter
                pass
            body = encode_json({self._whole_key: checked_json(body, "the request body")})
        elif self._has_aliases:
            body = self._with_identifiers(body, msgspec.json)
        return self._decode_object(body)

    def from_msgpack(self, body: bytes) -> tuple[Any, ...]:
        """Return the arguments in a msgpack body. Raises MessageError."""
        if self._whole_key:
            body = b"\x81" + msgspec.msgpack.encode(self._whole_key) + body  # a map with one entry
        elif self._has_aliases:
            body = self._with_identifiers(body, msgspec.msgpack)
        try:
            return tuple(self._plan.decode(body))
        except Exception as error:
            raise self._plan.decoding_error(error, body) from None

    def name_error(self, body: bytes, is_msgpack: bool) -> MessageError | None:
        """Return an error that lists the parameters if a body has another key, or is not an object."""
        names = tuple(self._identifiers)
        library = msgspec.msgpack if is_msgpack else msgspec.json
        try:
            library.decode(body, type=raw_struct(names, is_closed=True))
        except msgspec.ValidationError as error:
            expected = ", ".join(names) or "none"
            return MessageError(f"invalid arguments ({error!s:.200}); the parameters are: {expected}")
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            pass  # the decoder's own error describes a malformed body
        return None

    def _with_identifiers(self, body: bytes, library: Any) -> bytes:
        """Return an object with the keys that the decoder expects. Unknown keys are skipped without using memory."""
        names = (*self._identifiers, *self._renamed)
        try:
            values = msgspec.structs.astuple(library.decode(body, type=raw_struct(names)))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise MessageError(f"the request body is not a valid object ({error})") from None
        found = {name: value for name, value in zip(names, values, strict=True) if value is not None}
        check_aliases(found, self._renamed)
        members = {key: found[name] for name, key in self._identifiers.items() if name in found}
        return bytes(library.encode(members))


def check_aliases(given: Collection[str], renamed: Mapping[str, str]) -> None:
    """Raise MessageError if a request has the Python name of a parameter in place of its alias."""
    for name, alias in renamed.items():
        if name in given and alias not in given:
            raise MessageError(f"{name}: pass this parameter as {alias!r}")


def object_members(data: bytes | str | msgspec.Raw, is_msgpack: bool) -> dict[str, msgspec.Raw] | None:
    """Return the members of an encoded object, or None for any other value."""
    decoder: Any = _MSGPACK_OBJECT if is_msgpack else _JSON_OBJECT
    try:
        members: dict[str, msgspec.Raw] = decoder.decode(data)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    return members
