"""Reads the descriptions of parameters from a docstring in the Google, NumPy or Sphinx style."""

import inspect
import re
from collections.abc import Iterator
from typing import Final

_HEADING: Final = re.compile(r"(Keyword |Other )?(Args|Arguments|Parameters|Params):?", re.IGNORECASE)
_GOOGLE_ENTRY: Final = re.compile(r"([-*] +)?(?P<name>\w+) *(\(.*?\))? *:(?P<text>.*)", re.DOTALL)
_GOOGLE_HEADING: Final = re.compile(r"[A-Z][A-Za-z ]*:")
_SPHINX_ENTRY: Final = re.compile(r":param +([^:]+ )?(?P<name>\w+):(?P<text>.*)", re.DOTALL)
_NUMPY_HEADING: Final = re.compile(r"^(.+)\n-{3,} *$", re.MULTILINE)


def parameter_descriptions(docstring: str) -> dict[str, str]:
    """Return the description of each parameter that a dedented docstring documents."""
    entries = [*_google(docstring), *_numpy(docstring), *_entries(docstring, _SPHINX_ENTRY)]
    return {name: inspect.cleandoc(text) for name, text in entries}


def _google(docstring: str) -> Iterator[tuple[str, str]]:
    # Entries are normally indented, and so belong to the block of their heading. If "Args:" is the first line of a
    # docstring, dedenting moves them to the left margin, and each becomes a block of its own. This flag is true within
    # such a section.
    in_flush_section = False
    for block in _blocks(docstring):
        heading, _, body = inspect.cleandoc(block).partition("\n")
        heading = heading.rstrip()
        if _HEADING.fullmatch(heading):
            in_flush_section = heading.endswith(":") and not body
            yield from _entries(body, _GOOGLE_ENTRY)
        elif _GOOGLE_HEADING.fullmatch(heading):
            in_flush_section = False
        elif in_flush_section:
            yield from _entries(block, _GOOGLE_ENTRY)


def _numpy(docstring: str) -> Iterator[tuple[str, str]]:
    # The result is the text before the first heading, followed by alternating headings and bodies.
    parts = _NUMPY_HEADING.split(docstring)
    for heading, body in zip(parts[1::2], parts[2::2], strict=True):
        if not _HEADING.fullmatch(heading.rstrip()):
            continue
        for block in _blocks(body):
            declaration, _, text = block.partition("\n")
            names, _, _ = declaration.partition(":")
            for name in names.split(","):
                yield name.strip(), text


def _entries(text: str, pattern: re.Pattern[str]) -> Iterator[tuple[str, str]]:
    for block in _blocks(text):
        if entry := pattern.match(block):
            yield entry["name"], entry["text"]


def _blocks(text: str) -> list[str]:
    """Split a text before each line that is not indented."""
    return re.split(r"\n(?=\S)", text)
