"""The successful response of an operation: its status, its media type, and the lines of its server-sent events."""

import dataclasses
import enum
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from rpcfw._core.interface import MethodSpec, Parameter
from rpcfw._protocols.http.encodings import parse_content_type
from rpcfw._protocols.http.exchange import WITHOUT_BODY
from rpcfw._protocols.http.json_types import is_bytes, members_of, message_shapes
from rpcfw._protocols.http.parts.exclusion import Exclusion
from rpcfw.errors import InterfaceError

_RESERVED_EVENTS: Final = ("started", "end", "error")

EventSource = str | Callable[[Any], object]
"""The name of a field of a stream's items, or a function of an item."""


@dataclasses.dataclass(frozen=True, slots=True)
class ResultFormat:
    """How an operation sends its result.

    Attributes:
        status: The status of a successful response.
        other_statuses: The statuses that the method can set instead.
        media_type: The type of a raw body, or an empty string if the result is encoded.
        events: The ``id`` and ``event`` lines of server-sent events, each with the source of its value.
        error_event: The name of the event that reports an error, which no item may have.
        field: The field of the result that is sent in its place.
        exclusion: The fields that JSON omits, or None.
    """

    status: int = 200
    other_statuses: Sequence[int] = ()
    media_type: str = ""
    events: Sequence[tuple[str, EventSource]] = ()
    error_event: str = "error"
    field: Parameter | None = None
    exclusion: Exclusion | None = None

    def check(self, method: MethodSpec) -> None:
        """Raise InterfaceError if the result of a method cannot be sent in this format."""
        results = members_of(method.result)
        is_stream = method.kind.streams_out
        is_text = results == [str]
        if self.status in WITHOUT_BODY and (is_stream or results):
            raise InterfaceError(
                f"a response with status {self.status} has no body, so the method must return None"
            )
        if self.media_type and not (is_text or all(map(is_bytes, results))):
            raise InterfaceError("with media_type=, the method must return str, bytes or a stream of either")
        if is_text and parse_content_type(self.media_type)[1] not in ("", "utf-8"):
            raise InterfaceError("text is sent as UTF-8; return bytes to use another charset")
        if self.events and (self.media_type or not is_stream):
            raise InterfaceError(
                "event_id= and event_name= require a method that returns a stream, and no media_type="
            )
        for _, source in self.events:
            if not callable(source) and not _has_field(method.result, source):
                raise InterfaceError(
                    f"the items have no field {source!r}; pass the name of a field, or a function"
                )

    def event_lines(self, item: object) -> bytes:
        """Return the ``event`` and ``id`` lines for a stream item. Raises ValueError if a value cannot be sent."""
        lines = b""
        for line, source in self.events:
            value = _event_value(item, source)
            if value is None:
                continue
            text = str(value.value if isinstance(value, enum.Enum) else value)
            is_reserved = line == "event" and (text in _RESERVED_EVENTS or text == self.error_event)
            if is_reserved or re.search("[\r\n\0]", text):
                raise ValueError(
                    f"the {line} {text!r:.100} has a line break or NUL, or is a name that rpcfw sends"
                )
            lines = f"{line}: {text}\n".encode() + lines
        return lines


def _has_field(declared: object, attribute: str) -> bool:
    """Return whether a type has messages among its members, and all of them have a field."""
    shapes = message_shapes(declared)
    return bool(shapes) and all(any(each.attribute == attribute for each in shape.fields) for shape in shapes)


def _event_value(item: object, source: EventSource) -> object:
    if callable(source):
        return source(item)
    return item.get(source) if isinstance(item, Mapping) else getattr(item, source)
