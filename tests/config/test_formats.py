"""Parsing and writing configuration documents."""

import traceback

import pytest

from rpcfw.config.source import MAX_DOCUMENT_BYTES, ConfigError, dump_document, parse_document

TEXTS = {
    "toml": 'city = "Zürich"\n',
    "yaml": "city: Zürich\n",
    "json": '{"city": "Zürich"}\n',
    "env": "city=Zürich\n",
}
BOMB = "a0: &a0 [x, x]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}, *a{n}]\n" for n in range(30))


@pytest.mark.parametrize("format", TEXTS)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_encodings_and_crlf_give_the_same_document(format, encoding):
    data = TEXTS[format].replace("\n", "\r\n").encode(encoding)
    assert parse_document(data, "app", format) == {"city": "Zürich"}


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("format", "text", "reason"),
    [
        ("yaml", BOMB, "too large after expanding"),
        ("yaml", "a: &a [*a]", "nested too deeply"),
        ("yaml", "a: 1\na: hunter2", "line 2: the key 'a' appears twice"),
        ("yaml", "a: !!python/name:os.getcwd hunter2", "tags are not supported"),
        ("yaml", "password: *hunter2", "put the value in quotes"),
        ("yaml", "password: !hunter2", "in quotes"),
        ("yaml", 'password: "hunter2', "line 1"),
        ("yaml", "a:\n\tb: hunter2", "indent with spaces"),
        ("yaml", "a:\xa01\nb: hunter2", "whitespace character U.00A0"),
        ("yaml", "```yaml\na: hunter2\n```", "code fences"),
        ("yaml", "hunter2", "expected keys and values"),
        ("toml", "password = hunter2", "line 1"),
        ("toml", "password = “hunter2”", "typographic quote"),
        ("toml", "a = " + "[" * 5000, "nested too deeply"),
        ("json", '{"a": "hunter2",}', "trailing comma"),
        ("json", '{"a": 1, "a": "hunter2"}', "appears twice"),
        ("json", " " * (MAX_DOCUMENT_BYTES + 1), "larger than"),
        ("env", 'A=1\n\nB="hunter2', "line 3: expected NAME=value"),
        ("env", "A=xx\n" + "A=${A}${A}\n" * 60, "longer than"),
    ],
    ids=lambda value: ascii(value[:20]),
)
def test_errors_name_the_cause_but_not_the_value(format, text, reason):
    with pytest.raises(ConfigError, match=reason) as caught:
        parse_document(text.encode(), "app", format)
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


def test_yaml_merges_anchors_and_leaves_ambiguous_scalars_as_text():
    text = b"a: &a {x: no, y: 010}\nb: {<<: *a, x: 1:30, on: true, n: 1.5, z: ~}\n"
    assert parse_document(text, "app", "yaml")["b"] == {
        "x": "1:30",
        "y": "010",
        "on": True,
        "n": 1.5,
        "z": None,
    }


def test_toml_keeps_comments_and_line_endings():
    old = b"# shop\r\n[db]\r\nport = 1  # why\r\nold = 2\r\n"
    assert dump_document({"db": {"port": 3}}, "app", "toml", old) == b"# shop\r\n[db]\r\nport = 3  # why\r\n"


@pytest.mark.parametrize(
    "old", [b"# c\na: 1\n", b"a: 1 # c\n", b"a: 1\n# c", b"a: | # c\n  x\n", b"a: &x 1\n"]
)
def test_yaml_with_comments_or_anchors_is_not_rewritten(old):
    with pytest.raises(ConfigError, match="would lose the comments"):
        dump_document({"a": 2}, "app", "yaml", old)


def test_a_hash_in_a_yaml_string_is_not_a_comment():
    assert dump_document({"a": 2}, "app", "yaml", b"a: '#fff'\n") == b"a: 2\n"
