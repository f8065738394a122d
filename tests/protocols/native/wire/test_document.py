"""The examples and tables in docs/reference/wire-format.md match the code.

`python -m tests.protocols.native.wire.test_document` regenerates the examples.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator
from pathlib import Path

import msgpack
import pytest

from rpcfw._core.limits import MAX_SIZE, MIN_FRAME_BYTES, ConnectionLimits
from rpcfw._protocols.native.references import Action
from rpcfw._protocols.native.wire import frames
from rpcfw._protocols.native.wire.frames import FRAME_NAMES
from rpcfw._protocols.native.wire.handshake import Hello
from rpcfw._server.references.objects import REFERENCE_KEY
from rpcfw._server.references.table import _TOKEN
from rpcfw.errors import Code, ProtocolError
from tests.core.codec import samples
from tests.core.codec.samples import EXACT
from tests.protocols.native.wire.recordings import FLAGS, FOLDER

PAGE = Path(__file__).parents[4] / "docs/reference/wire-format.md"
MEND = "python -m tests.protocols.native.wire.test_document regenerates the examples of docs/reference/wire-format.md"

SHOWN_TYPES = (samples.Line, samples.Row, samples.Circle, samples.Cat)
"""The types whose examples show more than msgpack's own specification does."""


def spaced(text: str) -> str:
    """Hex digits in pairs."""
    return bytes.fromhex(text).hex(" ")


def value_rows() -> Iterator[str]:
    for declared, value, recorded in EXACT:
        if declared not in SHOWN_TYPES:
            continue
        yield f"| {declared.__name__} | `{value!r}` | `{spaced(recorded)}` |"


def blocks() -> dict[str, str]:
    """Return the block below each marker on the page."""
    return {
        "values": "\n".join(["| type | value | bytes |", "|---|---|---|", *value_rows()]),
        "recorded: unary": f"```text\n{conversation()}```",
    }


def conversation() -> str:
    """Return the recording without the handshake, which the page summarizes."""
    frames = (FOLDER / "unary.txt").read_text().split("\n\n")
    return "\n\n".join(frame for frame in frames if not frame.startswith(("client: HELLO", "server: HELLO")))


def with_blocks(page: str) -> str:
    """The page with its examples as they should be."""
    for marker, text in blocks().items():
        head = f"<!-- {marker} -->\n"
        start = page.index(head) + len(head)
        old = re.compile(r"```text\n.*?```|(?:\|[^\n]*\n)*\|[^\n]*", re.DOTALL).match(page, start)
        assert old is not None, marker
        page = page[:start] + text + page[old.end() :]
    return page


def table(header: str) -> list[list[str]]:
    """The rows of a table of the page, by its first line."""
    lines = PAGE.read_text("utf-8").splitlines()
    rows = []
    for line in lines[lines.index(header) + 2 :]:
        if not line.startswith("|"):
            break
        rows.append([cell.strip() for cell in line.strip("|").split("|")])
    return rows


@pytest.mark.parametrize("marker", blocks())
def test_the_examples_are_those_of_the_code(marker: str) -> None:
    assert f"<!-- {marker} -->\n{blocks()[marker]}\n" in PAGE.read_text("utf-8"), MEND


def test_every_frame_is_listed_with_its_number() -> None:
    rows = table("| type | name | sent by | stream | last | body |")
    assert [(int(row[0]), row[1]) for row in rows] == list(enumerate(FRAME_NAMES))


def test_every_flag_is_listed_with_its_bit() -> None:
    rows = table("| flag | name | on | meaning |")
    assert {int(row[0].strip("`"), 16): row[1] for row in rows} == FLAGS


def test_every_reference_action_is_listed_with_its_number() -> None:
    rows = table("| action | name | sent by | stream | body |")
    assert [(int(row[0]), row[1]) for row in rows] == [(action.value, action.name) for action in Action]


def test_the_example_tokens_and_the_reference_key_are_valid() -> None:
    tokens = [row[2].strip("`") for row in table("| owner of the object | token | example |")]
    assert [bool(_TOKEN.fullmatch(token)) for token in tokens] == [True, True]
    assert f"`{REFERENCE_KEY}` metadata entry" in PAGE.read_text("utf-8")


def test_the_handshake_requires_exactly_the_entries_listed_as_required() -> None:
    rows = table("| entry | type | required | meaning |")
    required = {row[0].strip("`") for row in rows if row[2] == "yes"}
    entries = {"version": frames.VERSION, **dataclasses.asdict(ConnectionLimits(window_bytes=1000))}
    assert required == set(entries)
    Hello.unpack(msgpack.packb(entries))
    for missing in required:
        others = {name: value for name, value in entries.items() if name != missing}
        with pytest.raises(ProtocolError, match=missing):
            Hello.unpack(msgpack.packb(others))
    assert f"at least {MIN_FRAME_BYTES:,}" in rows[1][1]
    assert MAX_SIZE == (1 << 31) - 1


def test_the_codes_named_are_those_of_the_code() -> None:
    page = PAGE.read_text("utf-8")
    for number, name in re.findall(r"is (\d+) \(`([A-Z_]+)`\)", page):
        assert Code[name] == int(number)
    for name in re.findall(r"`([A-Z]{2,}(?:_[A-Z]+)+)`", page):
        assert name in Code.__members__


if __name__ == "__main__":
    PAGE.write_text(with_blocks(PAGE.read_text("utf-8")))
    print(f"wrote {PAGE}")
