"""Content negotiation: the encodings of request and response bodies, character sets and gzip."""

import codecs
import functools
import json
import math
import zlib
from collections.abc import Iterator
from typing import Any, Final, Protocol

from rpcfw._protocols.http.errors import HttpError

JSON: Final = "application/json"
PROTO_JSON: Final = "application/protojson"
"""The name that Kratos 3 uses for protobuf's JSON. Its client selects a decoder by the type of the response."""
MSGPACK: Final = ("application/msgpack", "application/vnd.msgpack", "application/x-msgpack")
NDJSON: Final = ("application/x-ndjson", "application/ndjson", "application/jsonl")
EVENT_STREAM: Final = "text/event-stream"
BINARY: Final = "application/octet-stream"
URLENCODED: Final = "application/x-www-form-urlencoded"
MULTIPART: Final = "multipart/form-data"
FORMS: Final = (URLENCODED, MULTIPART)

_CHARSETS: Final = ("utf-16", "utf-16le", "utf-16be", "iso-8859-1", "latin1", "windows-1252")
# The `wbits` value that selects the gzip format in zlib.
_GZIP_BITS: Final = 16 + zlib.MAX_WBITS
_PIECE_BYTES: Final = 64 * 1024


class Encoding(Protocol):
    """An additional format for request and response bodies. Pass instances to ``Http(encodings=[...])``.

    An encoding converts between bytes and the values that `json.loads` returns. rpcfw validates those values.

    Example:
        ```python
        class Cbor:
            media_type = "application/cbor"
            encode = staticmethod(cbor2.dumps)
            decode = staticmethod(cbor2.loads)
        ```
    """

    @property
    def media_type(self) -> str:
        """The media type that selects this encoding in the Content-Type and Accept headers."""
        ...

    def encode(self, value: Any, /) -> bytes:
        """Serialize a result."""
        ...

    def decode(self, data: bytes, /) -> Any:
        """Parse a request body. Any exception results in a 400 response."""


@functools.lru_cache(maxsize=64)
def parse_content_type(header: str) -> tuple[str, str]:
    """Return the lowercase media type and charset of a Content-Type header. Types that end in +json count as JSON."""
    media_type, *parameters = (part.strip() for part in header.lower().split(";"))
    charsets = [part.partition("=")[2].strip('" ') for part in parameters if part.startswith("charset")]
    return JSON if media_type.endswith("+json") else media_type, charsets[0] if charsets else ""


def negotiate(accept: str, offers: tuple[str, ...]) -> str | None:
    """Return the offer that an Accept header prefers, or None if it accepts none. Earlier offers win ties."""
    qualities = _qualities(accept)
    if not qualities:
        return offers[0]

    def rank(offer: str) -> tuple[float, bool]:
        # The most specific range sets the quality. At equal quality, an offer that the header names exactly wins.
        ranges = (offer, f"{offer.partition('/')[0]}/*", "*/*")
        return next((qualities[name] for name in ranges if name in qualities), 0.0), offer in qualities

    best = max(offers, key=rank)
    return best if rank(best)[0] > 0 else None


@functools.lru_cache(maxsize=64)
def accepts_gzip(header: str) -> bool:
    """Return whether an Accept-Encoding header allows gzip."""
    qualities = _qualities(header)
    return qualities.get("gzip", qualities.get("*", 0.0)) > 0


def _qualities(header: str) -> dict[str, float]:
    qualities = {}
    for entry in "".join(header.lower().split()).split(","):
        name, *parameters = entry.split(";")
        try:
            quality = next((float(part[2:]) for part in parameters if part.startswith("q=")), 1.0)
        except ValueError:
            quality = 1.0
        if name:
            qualities[name] = quality if math.isfinite(quality) else 1.0
    return qualities


def text_decoder(first: bytes, charset: str) -> codecs.IncrementalDecoder | None:
    """Return a decoder for text that starts with `first`, or None if the text is plain UTF-8. Raises HttpError."""
    if (detected := json.detect_encoding(first)) != "utf-8":
        charset = detected
    elif charset in ("", "utf-8", "utf8", "us-ascii"):
        return None
    elif charset not in _CHARSETS:
        raise HttpError(415, f"unsupported charset {charset!r}; use UTF-8")
    return codecs.getincrementaldecoder(charset)()


def as_utf8(data: bytes, decoder: codecs.IncrementalDecoder | None, *, final: bool = True) -> bytes:
    """Convert text to UTF-8 with a decoder from `text_decoder`. Raises HttpError if the text is invalid."""
    try:
        return data if decoder is None else decoder.decode(data, final).encode()
    except UnicodeError as error:
        raise HttpError(400, f"the request body is not valid text: {error}") from None


def compress(data: bytes) -> bytes:
    """Compress data with gzip at the fastest level."""
    return zlib.compress(data, 1, _GZIP_BITS)


class GzipReader:
    """Decompresses a gzip stream in small pieces, so that the caller can stop at its size limit.

    Args:
        max_members: The maximum number of concatenated gzip members. Each takes time even if it is empty.
    """

    def __init__(self, max_members: float = 1024) -> None:
        self._members_left = max_members - 1
        self._inflater = zlib.decompressobj(_GZIP_BITS)

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the decompressed pieces of the next part of the stream. Raises HttpError if it is invalid."""
        for start in range(0, len(data), 4096):  # zlib copies its unconsumed input for each piece
            rest = data[start : start + 4096]
            piece = b""
            # After a full piece, zlib may have more output even though it has consumed all input.
            while rest or (len(piece) == _PIECE_BYTES and not self._inflater.eof):
                if self._inflater.eof:  # a gzip stream can have several members
                    self._members_left -= 1
                    if self._members_left < 0:
                        raise HttpError(400, "the gzip data has too many members; compress it in one piece")
                    self._inflater = zlib.decompressobj(_GZIP_BITS)
                try:
                    piece = self._inflater.decompress(rest, _PIECE_BYTES)
                except zlib.error as error:
                    raise HttpError(400, f"the request is not valid gzip data: {error}") from None
                rest = self._inflater.unused_data if self._inflater.eof else self._inflater.unconsumed_tail
                if piece:
                    yield piece

    def finish(self) -> None:
        """Raise HttpError if the stream is incomplete."""
        if not self._inflater.eof:
            raise HttpError(400, "the gzip data in the request is truncated")
