"""`Media`, and the conversion of results that contain it to MCP's content blocks."""

import dataclasses
import re
from collections.abc import Iterator
from typing import Final

import msgspec

from rpcfw._core.tree import Entries, Items, Node, Positions, Reach, Record
from rpcfw._protocols.http.schemas.json_schema import Json
from rpcfw.errors import InterfaceError

_MEDIA_TYPE: Final = re.compile(r"(image|audio)/\S.*")


@dataclasses.dataclass(frozen=True, slots=True)
class Media:
    """An image or an audio clip, such as ``Media(png, "image/png")``.

    Attributes:
        data: The content of the file.
        media_type: The format of the file, such as ``image/png`` or ``audio/wav``.
    """

    data: bytes = dataclasses.field(repr=False)
    media_type: str

    def __post_init__(self) -> None:
        if not isinstance(self.data, bytes | bytearray | memoryview):
            raise TypeError(
                f"data must be bytes, got {self.data!r:.60}; to send a file, use Path.read_bytes()"
            )
        if not (isinstance(self.media_type, str) and _MEDIA_TYPE.fullmatch(self.media_type)):
            raise ValueError(
                f"invalid media_type {self.media_type!r:.60}; expected a value such as 'image/png' or 'audio/wav'"
            )


def holds_media(node: Node) -> bool:
    """Return whether a type is `Media` or contains it."""
    return node.holds(_is_media)


def check_media(result: Node, method_path: str) -> None:
    """Raise InterfaceError if a result has `Media` inside a JSON object, where an LLM would only see base64."""
    for node in result.walk(Reach.OUTSIDE_CLASSES):
        if isinstance(node, Record | Entries) and not _is_media(node) and holds_media(node):
            raise InterfaceError(
                f"the result of {method_path} has Media inside {node.cls.__name__}; "
                "return Media on its own or in a tuple or list, as in tuple[Model, Media] or list[str | Media]"
            )


def content_blocks(declared: Node, value: object) -> Iterator[Json]:
    """Yield the content blocks for the decoded JSON of a result. Each item of a list with `Media` gets its own."""
    for member in filter(holds_media, declared.members):
        match member, value:
            case Record(), {"data": str(data), "media_type": str(media_type)}:
                yield {"type": media_type.partition("/")[0], "data": data, "mimeType": media_type}
                return
            case Items() as sequence, list(items):
                for item in items:
                    yield from content_blocks(sequence.item, item)
                return
            case Positions(), list(items):
                for position, item in zip(member.children, items, strict=True):
                    yield from content_blocks(position, item)
                return
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    yield {"type": "text", "text": text}


def _is_media(node: Node) -> bool:
    return isinstance(node, Record) and issubclass(node.cls, Media)
