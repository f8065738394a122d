"""Texts as people, Windows and other programs save them: the same text, or the cause and how to fix it."""

from __future__ import annotations

import io

import pytest

from rpcfw._core.text.text_input import TextError, json_of, lines_of, text_of

TEXT = '{"sku": "Bücher"}\n{"sku": "茶"}\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_text_decodes_the_same_for_every_byte_order_mark_and_line_ending(
    encoding: str, line_end: str
) -> None:
    data = TEXT.replace("\n", line_end).encode(encoding)
    assert text_of(data) == TEXT
    assert list(lines_of(io.BytesIO(data).read)) == TEXT.split("\n")


def test_lines_that_come_in_small_pieces_are_whole() -> None:
    file = io.BytesIO(TEXT.replace("\n", "\r\n").encode())
    assert list(lines_of(lambda _: file.read(3))) == TEXT.split("\n")


def test_files_joined_to_one_may_have_a_mark_each() -> None:
    data = "1\n".encode("utf-8-sig") * 2
    assert [json_of(line) for line in lines_of(io.BytesIO(data).read) if line] == [1, 1]


def test_a_legacy_code_page_is_rejected_with_its_line() -> None:
    data = TEXT.replace("茶", "tea").encode("cp1252")
    with pytest.raises(TextError) as caught:
        text_of(b"\n" + data)
    assert str(caught.value) == r'line 2: not UTF-8: {"sku": "B\xfccher"}; save it as UTF-8'
    with pytest.raises(TextError, match=r"^line 2: not UTF-8"):
        list(lines_of(io.BytesIO(b"\n" + data).read))


def test_a_text_cut_off_within_a_character_is_rejected() -> None:
    with pytest.raises(TextError, match="failed to decode the file as UTF-16; save it as UTF-8"):
        text_of("ab".encode("utf-16")[:-1])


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
