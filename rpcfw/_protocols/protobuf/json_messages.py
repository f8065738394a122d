"""Parses protobuf's JSON format.

protobuf's own `json_format` is slow. So `reader_of` converts the common values, and `parsed` passes a document to
`json_format` if it has any others.
"""

import json
from typing import Any, Final

from google.protobuf.message_factory import GetMessageClass

from rpcfw._core.custom_types.message_json import UncommonError, parsed, reader_of
from rpcfw._core.custom_types.messages import JSON_TYPES
from rpcfw._protocols.protobuf.converter import located

_MAX_SEARCHED_BYTES: Final = 1 << 16
"""The largest document in which an invalid field is located for the error message, which is slow."""
_MAX_JSON_FORMAT_BYTES: Final = 1 << 16
"""The largest document of a well-known type that is passed directly to `json_format`."""


def parse_json(descriptor: Any, data: bytes, *, is_strict: bool = False) -> Any:
    """Return the message in a JSON document. Unknown fields are ignored, as are unknown enum names by default."""
    document = json.loads(data.decode(), object_pairs_hook=_unique)
    # A well-known type has its own JSON form, such as a string for a Timestamp. `json_format` is fast enough for a
    # small document. A large document, such as a Struct with many entries, uses `reader_of` below.
    if descriptor.full_name in JSON_TYPES and len(data) <= _MAX_JSON_FORMAT_BYTES:
        return parsed(descriptor, document, is_strict)
    try:
        fields = reader_of(descriptor, is_strict)(document)
    except UncommonError:
        return parsed(descriptor, document, is_strict)
    try:
        # A reader returns keyword arguments, or a finished message for a well-known type such as Struct.
        return GetMessageClass(descriptor)(**fields) if type(fields) is dict else fields
    except (TypeError, ValueError) as error:  # a number is out of range
        if len(data) > _MAX_SEARCHED_BYTES:
            raise error from None
        raise located(descriptor, fields) or error from None


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    entries = dict(pairs)
    if len(entries) < len(pairs):
        for key, _ in pairs:
            if key not in entries:  # its first occurrence has removed it
                raise ValueError(f"duplicate key {key}")
            del entries[key]
    return entries
