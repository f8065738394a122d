"""Recorded conversations as readable text, with the sender and bytes of each frame.

The files are in tests/protocols/native/wire/recorded/. `python -m tests.protocols.native.wire.recordings`
regenerates them. Review the diff before you commit it, because every difference changes the wire format.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgpack

from rpcfw._protocols.native.references import Action, ids_in
from rpcfw._protocols.native.wire.frames import (
    END,
    ERROR,
    FRAME_NAMES,
    GOAWAY,
    METADATA,
    ONEWAY,
    RECEIPT,
    REFERENCES,
    REFUSED,
    RESET,
    split_metadata,
)
from tests.protocols.native.wire.links import parse

FOLDER = Path(__file__).parent / "recorded"
FLAGS = {
    END: "END",
    METADATA: "METADATA",
    ERROR: "ERROR",
    ONEWAY: "ONEWAY",
    REFUSED: "REFUSED",
    REFERENCES: "REFERENCES",
    RECEIPT: "RECEIPT",
}
_WIDTH = 16
_HEX = re.compile(r"^ {4}([0-9a-f]{4,8})  ([0-9a-f ]{47})  \|")
_HEAD = re.compile(r"^(client|server): ([A-Z]+)")

Said = tuple[str, bytes]
"""A sender, "client" or "server", and one frame of its."""


def load(name: str) -> list[Said]:
    """A recorded conversation, frame by frame."""
    return read((FOLDER / f"{name}.txt").read_text())


def names() -> list[str]:
    """All recordings."""
    return sorted(path.stem for path in FOLDER.glob("*.txt"))


def bytes_of(said: Sequence[Said], sender: str) -> bytes:
    """Return all bytes sent by one side."""
    return b"".join(frame for who, frame in said if who == sender)


def read(text: str) -> list[Said]:
    """Parse the output of `render`."""
    said: list[tuple[str, bytearray]] = []
    repeat = b""
    for line in text.splitlines():
        if head := _HEAD.match(line):
            said.append((head[1], bytearray()))
        elif line == "    *":
            repeat = bytes(said[-1][1][-_WIDTH:])
        elif found := _HEX.match(line):
            data = said[-1][1]
            while repeat and len(data) < int(found[1], 16):
                data += repeat
            repeat = b""
            assert len(data) == int(found[1], 16), line
            data += bytes.fromhex(found[2])
    return [(who, bytes(data)) for who, data in said]


def render(said: Sequence[Said]) -> str:
    """Format a conversation with each frame's summary, bytes and readable body."""
    return "\n".join(line for who, frame in said for line in (*_frame(who, frame), "")).rstrip() + "\n"


def _frame(who: str, data: bytes) -> Iterator[str]:
    kind, flags, method, stream, extra, body = parse(data)
    named = "|".join(name for flag, name in FLAGS.items() if flags & flag) or "0"
    if FRAME_NAMES[kind] == "REFERENCE":
        named = Action(flags).name
    last = f"0x{extra:08x}" if kind == 0 else str(extra)
    yield (
        f"{who}: {FRAME_NAMES[kind]}  length={len(body)} flags={named} method={method} stream={stream} last={last}"
    )
    yield from _hexdump(data)
    for line in _body(kind, flags, bytes(body)):
        yield f"    = {line}"


def _hexdump(data: bytes) -> Iterator[str]:
    """Format bytes like `hexdump -C`, collapsing repeated lines into an asterisk."""
    before, starred = b"", False
    for start in range(0, len(data), _WIDTH):
        row = data[start : start + _WIDTH]
        if row == before and start + _WIDTH < len(data):
            if not starred:
                yield "    *"
            starred = True
            continue
        text = "".join(chr(byte) if 32 <= byte < 127 else "." for byte in row)
        yield f"    {start:04x}  {row.hex(' '):47}  |{text}|"
        before, starred = row, False


def _body(kind: int, flags: int, body: bytes) -> Iterator[str]:
    if not body:
        return
    if kind in (RESET, GOAWAY):
        yield repr(body.decode())
        return
    if FRAME_NAMES[kind] == "REFERENCE":
        is_tunnel = flags in (Action.TO_OWNER, Action.TO_HOLDER)
        yield (
            f"{len(body):,} bytes of a tunnel"
            if is_tunnel
            else " ".join(f"{each:x}" for each in ids_in(body))
        )
        return
    if FRAME_NAMES[kind] == "CHUNK" or len(body) > 4096:
        yield f"{len(body):,} bytes of a message"
        return
    if flags & METADATA:
        metadata, rest = split_metadata(body, len(body))
        yield f"metadata {msgpack.unpackb(metadata)!r}"
        body = bytes(rest)
    yield _shortened(msgpack.unpackb(body, strict_map_key=False))


def _shortened(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 1000 else f"{text[:1000]}..."


def main() -> None:
    """Regenerate all recordings."""
    from tests.protocols.native.wire.scenes import SCENES, play

    FOLDER.mkdir(exist_ok=True)
    for name in SCENES:
        (FOLDER / f"{name}.txt").write_text(render(play(name)))
        print(f"recorded {name}")


if __name__ == "__main__":
    main()
