"""Reads and writes YAML as plain data. No tag can construct an object, and aliases cannot expand without limit.

As in YAML 1.2, `no`, `010` and `1:30` are strings. The settings class converts them to the type of their field.
"""

import re
from typing import Any

import yaml

from rpcfw._core.text.text_input import TextError, hint_at
from rpcfw.config.values import CommentedOut, parse_float

_MAX_EXPANDED_SIZE = 8_000_000
_NODE_SIZE = 40
"""The amount that each node adds to the expanded size, besides its length."""
_TAG = "tag:yaml.org,2002:"
_COMMENTED_ENTRY = re.compile(r" *(?:#.*)?\n(?: *\n)*( *)#+ ?( *)")
"""Matches up to a comment on the next non-blank line. The groups are the indentation before and after its #."""


def parse(text: str) -> Any:
    """Parse one YAML document. Raises TextError if it is invalid."""
    try:
        root = yaml.compose(text, yaml.SafeLoader)
    except yaml.MarkedYAMLError as error:
        # YAML reads an unquoted value that starts with * or ! as an alias or a tag. Omit it, as it may be a password.
        problem = re.sub(r"""(alias|handle) ['"].*""", r"\1; put the value in quotes", error.problem or "")
        problem = problem.replace(r"'\t' that cannot start any token", "TAB; indent with spaces")
        # Pasted text often contains a Markdown fence or a non-breaking space.
        if suspect := re.search(r"^```|(?<=:)\xa0|\xa0(?=:)|^ *\xa0", text, re.MULTILINE):
            # Without the dot, `hint_at` would report a lone non-breaking space as empty input.
            problem += hint_at(suspect[0].lstrip(" ") + ".", 0)
        raise TextError(problem, error.problem_mark.line + 1 if error.problem_mark else 0) from None
    except yaml.YAMLError:
        raise TextError("the text contains a control character") from None
    document = None if root is None else _Converter(text).convert(root)
    return {} if document is None else document


def dump(document: dict[str, Any], previous: str) -> str:
    """Serialize a document. Raises TextError if that would lose comments or anchors in the `previous` text."""
    end = 0
    for token in yaml.scan(previous, yaml.SafeLoader):
        assert token.start_mark is not None
        assert token.end_mark is not None
        # The scanner drops comments, so look for them between the tokens.
        skipped = previous[end : token.start_mark.index]
        if getattr(token, "style", None) in ("|", ">"):  # a comment may follow the indicator
            skipped += previous[token.start_mark.index :].partition("\n")[0]
        if "#" in skipped or isinstance(token, yaml.AnchorToken):
            raise TextError("an update would lose the comments or anchors; edit it by hand, or use TOML")
        end = max(end, token.end_mark.index)
    try:
        return yaml.safe_dump(document, sort_keys=False, allow_unicode=True)
    except yaml.YAMLError:
        raise TextError("a value cannot be written as YAML") from None


class _Converter:
    def __init__(self, text: str) -> None:
        self._text, self._size = text, 0

    def convert(self, node: yaml.Node) -> Any:
        line, kind = node.start_mark.line + 1, node.tag.removeprefix(_TAG)
        self._size += _NODE_SIZE + len(node.value)
        if self._size > _MAX_EXPANDED_SIZE:
            raise TextError("the document is too large after expanding its aliases", line)
        # PyYAML gives a lone = the tag "value". Like a timestamp, it is returned as a string.
        if kind not in ("map", "seq", "null", "bool", "int", "float", "str", "timestamp", "value"):
            raise TextError("tags are not supported; put a value that starts with ! in quotes", line)
        if isinstance(node, yaml.MappingNode):
            return self._mapping(node)
        if isinstance(node, yaml.SequenceNode):
            return [self.convert(item) for item in node.value]
        if kind == "bool" and node.value.lower() in ("true", "false"):
            return node.value.lower() == "true"
        if kind == "int" and re.fullmatch(r"[-+]?(0|[1-9][\d_]*|0x[\da-fA-F]+)", node.value):
            return int(node.value, 0)
        if kind == "float" and ":" not in node.value:
            # YAML writes .inf and .nan, which Python only parses without the dot.
            return parse_float(re.sub(r"\.(?=inf|nan)", "", node.value.lower()))
        return None if kind == "null" else node.value

    def _mapping(self, node: yaml.MappingNode) -> dict[str, Any]:
        inherited: dict[str, Any] = {}
        own: dict[str, Any] = {}
        for key, value_node in node.value:
            line, value = key.start_mark.line + 1, self.convert(value_node)
            if not isinstance(key, yaml.ScalarNode):
                raise TextError("a key must be a string; put a value that starts with { in quotes", line)
            # A key without a value, followed by a more deeply indented comment, is a table that was commented out.
            comment = not value_node.value and _COMMENTED_ENTRY.match(self._text, value_node.end_mark.index)
            if value is None and comment and len(comment[1] + comment[2]) > key.start_mark.column:
                value = CommentedOut()
            if key.tag == f"{_TAG}merge":
                for table in value if isinstance(value, list) else [value]:
                    if not isinstance(table, dict):
                        raise TextError("<< requires a mapping", line)
                    inherited = table | inherited
            elif key.value in own:
                raise TextError(f"the key {key.value!r} appears twice; remove the duplicate", line)
            else:
                own[key.value] = value
        return inherited | own
