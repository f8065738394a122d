"""Extracts the messages in a package's source code, with `...` for interpolated values."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from pathlib import Path


def texts_of(package: Path, messages: Iterable[str]) -> Iterator[str]:
    """The string literals of those files of a package that have the beginning of one of the messages."""
    beginnings = [max(message.split("..."), key=len).strip()[:12] for message in messages]
    for path in package.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if not any(beginning in source for beginning in beginnings):
            continue  # to parse them all takes seconds
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.JoinedStr | ast.Constant):
                yield _text_of(node)


def _text_of(node: ast.AST) -> str:
    if isinstance(node, ast.JoinedStr):
        return "".join(_text_of(part) for part in node.values)
    if isinstance(node, ast.Constant):
        return node.value if isinstance(node.value, str) else ""
    return "..."


def is_said(text: str, texts: list[str]) -> bool:
    """Whether one of the texts has all pieces between the dots of this one, in their order."""
    pieces = text.split("...")
    return any(_has(known, pieces) for known in texts)


def _has(known: str, pieces: list[str]) -> bool:
    at = 0
    for piece in pieces:
        at = known.find(piece, at)
        if at < 0:
            return False
        at += len(piece)
    return True
