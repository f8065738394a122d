"""Parses URL-encoded text in time and memory that are proportional to its size.

`urllib.parse` runs Python code and creates several objects for each percent sign. Anyone who can reach a public form
could stall the server with that: `parse_qsl` blocks the event loop for about 13 s on a body of 16 MiB of percent signs,
which the default limits allow. This module takes about 0.1 s.
"""

import binascii
import string
from collections.abc import Iterator
from typing import Final

# `_unescaped` uses the fast quoted-printable decoder, whose escapes start with "=" instead of "%". These two tables for
# `bytes.translate` convert the valid escapes, so that "%4F%zz" becomes "=4F%zz". The escapes are found in a scratch
# copy, and marked there with the byte 0x01.
_HEX_AS_ZERO: Final = bytes.maketrans(
    string.hexdigits.encode() + b"\x01", b"0" * len(string.hexdigits) + b"."
)
"""Maps hex digits to "0", so that every valid escape reads "%00". Maps 0x01 to ".", so that input has no marks."""
_PERCENT_TO_EQUALS: Final = bytes(ord("%") ^ ord("=") if byte == 1 else 0 for byte in range(256))
"""Maps the marked copy to an XOR mask, which changes "%" to "=" at each mark and leaves all other bytes unchanged."""


def parse_pairs(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the decoded name and value of each field. A field without an equals sign has an empty value."""
    for field in data.replace(b"+", b" ").split(b"&"):
        if field:
            name, _, value = field.partition(b"=")
            yield _unescaped(name), _unescaped(value)


def parse_text_pairs(text: str) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each field as text. Raises ValueError if one is not valid UTF-8."""
    for field in text.replace("+", " ").split("&"):
        name, _, value = field.partition("=")
        if "%" in field or not field.isascii():
            yield _unescaped(name.encode()).decode(), _unescaped(value.encode()).decode()
        elif field:
            yield name, value


def _unescaped(data: bytes) -> bytes:
    """Replace each ``%XX`` with its byte, and keep any other percent sign."""
    if data.find(b"%") < 0:
        return data
    # Quoted-printable has the same escapes with "=" in place of "%", and its decoder is written in C.
    data = data.replace(b"=", b"%3D")
    marked = data.translate(_HEX_AS_ZERO).replace(b"%00", b"\x0100")  # byte 1 marks each valid escape
    # One XOR of two large integers changes all marked percent signs, without a loop in Python.
    changes = int.from_bytes(marked.translate(_PERCENT_TO_EQUALS))
    return binascii.a2b_qp((int.from_bytes(data) ^ changes).to_bytes(len(data)))
