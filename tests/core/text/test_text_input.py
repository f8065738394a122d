"""Texts as people, Windows and other programs save them: the same text, or the cause and how to fix it."""

from __future__ import annotations

import io
from typing import Any

import pytest

from rpcfw._core.text.text_input import TextError, json_of, lines_of, text_of

TEXT = '{"sku": "Bücher"}\n{"sku": "茶"}\n'


class Pipe(io.RawIOBase):
    """Returns at most `piece_bytes` for each read."""

    def __init__(self, data: bytes, piece_bytes: int = 1024) -> None:
        self.source = io.BytesIO(data)
        self.piece_bytes = piece_bytes
        self.reads = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self.reads += 1
        return self.source.readinto(memoryview(buffer)[: self.piece_bytes])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_text_decodes_the_same_for_every_byte_order_mark_and_line_ending(
    encoding: str, line_end: str
) -> None:
    data = TEXT.replace("\n", line_end).encode(encoding)
    assert text_of(data) == TEXT
    assert list(lines_of(Pipe(data))) == TEXT.splitlines()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("piece_bytes", [2, 3])
def test_lines_that_come_in_small_pieces_are_whole(encoding: str, piece_bytes: int) -> None:
    pipe = Pipe(TEXT.replace("\n", "\r\n").encode(encoding), piece_bytes)
    assert list(lines_of(pipe)) == TEXT.splitlines()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_line_does_not_wait_for_later_input(encoding: str) -> None:
    first = "1\n".encode(encoding)
    pipe = Pipe(first * 2, len(first))
    assert next(lines_of(pipe)) == "1"
    assert pipe.reads == 1


def test_the_end_of_an_empty_input_is_read_only_once() -> None:
    pipe = Pipe(b"")
    assert list(lines_of(pipe)) == []
    assert pipe.reads == 1


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_joined_to_one_may_have_a_mark_each(encoding: str) -> None:
    data = "1\r\n".encode(encoding) * 2
    assert text_of(data) == "1\n1\n"
    assert list(lines_of(Pipe(data))) == ["1", "1"]


@pytest.mark.parametrize("start", [b"", b"\xef\xbb\xbf"])
@pytest.mark.parametrize("earlier_lines", [0, 1, 5000])
def test_a_legacy_code_page_is_rejected_with_its_line_but_not_its_text(
    start: bytes, earlier_lines: int
) -> None:
    data = start + b"tea\r\n" * earlier_lines + "hunter2ü\n".encode("cp1252")
    message = f"^line {earlier_lines + 1}: not UTF-8; save it as UTF-8$"
    with pytest.raises(TextError, match=message):
        text_of(data)
    with pytest.raises(TextError, match=message):
        list(lines_of(Pipe(data)))


def test_a_text_cut_off_within_a_character_is_rejected() -> None:
    with pytest.raises(TextError, match=r"^line 2: not UTF-16-LE; save it as UTF-8$"):
        text_of("a\nb".encode("utf-16")[:-1])


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "; the input is empty"),
        ("{\n“sku”: 1}", 'line 2: .*; replace the typographic quote “ with "$'),
        ('{"sku": "tea”}', '; replace the typographic quote ” with "$'),
        ("{\xa0}", "; replace the whitespace character U\\+00A0 with a regular space$"),
        ("[1,\n]", "; remove the trailing comma before ]$"),
        ("```json\n{}\n```", "; remove the Markdown code fences [(]```[)]$"),
        ("// all\n{}", "; remove the comment$"),
        ('{"a": 1,\n"b": {"c": 2},\n"a": 3}', "^line 3: the key 'a' appears twice; remove the duplicate$"),
        ('{"a": {"b": 1, "c": 1},\n"d": {"b": 1, "b": 3}}', "^the key 'b' appears twice"),
        ("[" * 100_000, "values are nested too deeply"),
    ],
)
def test_invalid_json_is_reported_with_the_cause(text: str, problem: str) -> None:
    with pytest.raises(TextError, match=problem):
        json_of(text)
