"""The lock file, which keeps the numbers of fields and enum values stable when an interface changes.

A field is identified by its name and type. Entries are never removed, so a number is never reused. The file
is a Python module, so that packaging tools include it, but it is only read as data.
"""

from __future__ import annotations

import ast
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from rpcfw._core.text.module_files import lock_path
from rpcfw.errors import InterfaceError

__all__ = ["Lock", "lock_path"]

_FORMAT = 1
_HEAD = (
    '"""Protobuf field numbers, maintained by `rpcfw gen --lang proto`. Commit this file."""\n\n# fmt: off\n'
)


class Lock:
    """The numbers of the messages and enums that the services of one module use.

    Args:
        path: The lock file. If it is None or does not exist, numbers follow declaration order.
        update: Whether to assign numbers to new fields. Otherwise, a field that is not in the file is an error.

    Attributes:
        table: The number of each entry, by message or enum.
        uses: The names of the classes and methods in the file, by the place that uses them, such as a field or a
            response. A different name at the same place in `current_uses` reveals a rename.
        current_entries: The entries of each message and enum in the current interfaces.
        current_uses: The names at each place in the current interfaces.

    Raises:
        InterfaceError: The file cannot be read or is invalid.
    """

    def __init__(self, path: Path | None, *, update: bool = False) -> None:
        self.path = path
        self.exists = path is not None and path.exists()
        self._update = update
        self.table, self.uses = _read(path) if path and self.exists else ({}, {})
        self.current_entries: dict[str, Sequence[str]] = {}
        self.current_uses: dict[str, set[str]] = {}

    def use(self, place: str, name: str) -> None:
        """Record where a named class or a method is used, so that `rpcfw gen` can detect a rename."""
        if place and name:
            self.current_uses.setdefault(place, set()).add(name)

    def numbers(self, key: str, entries: Sequence[str]) -> tuple[list[int], list[int]]:
        """Return the numbers of the entries of a message or an enum, and the numbers that it no longer uses."""
        if not self.exists and not self._update:
            return list(range(1, len(entries) + 1)), []
        self.current_entries[key] = entries
        known = self.table.setdefault(key, {})
        for entry in entries:
            if entry not in known and not self._update:
                raise InterfaceError(
                    f"{self.path} is out of date: it has no number for `{entry}` in {key}; "
                    "run `rpcfw gen --lang proto` to update it"
                )
            known.setdefault(entry, max(known.values(), default=0) + 1)
        used = [known[entry] for entry in entries]
        return used, sorted({*known.values()} - {*used})

    def text(self) -> str:
        """Return the content of the lock file."""
        numbers = {key: entries for key, entries in sorted(self.table.items()) if entries}
        uses = {place: sorted(names) for place, names in sorted(self.current_uses.items())}
        return f"{_HEAD}LOCK = {_literal({'format': _FORMAT, 'numbers': numbers, 'uses': uses})}\n"


def _literal(value: Any, indent: str = "") -> str:
    """Return the Python source of a value, with a line for each item of a dict or a long list."""
    inner = f"{indent}    "
    if isinstance(value, dict) and value:
        lines = [f"{inner}{_literal(key)}: {_literal(item, inner)},\n" for key, item in value.items()]
        return f"{{\n{''.join(lines)}{indent}}}"
    if isinstance(value, list) and len(value) > 1:
        lines = [f"{inner}{_literal(item)},\n" for item in value]
        return f"[\n{''.join(lines)}{indent}]"
    return json.dumps(value, ensure_ascii=False)


def _read(path: Path) -> tuple[dict[str, dict[str, int]], dict[str, set[str]]]:
    try:
        match ast.parse(path.read_bytes(), path.name).body:
            case [*_, ast.Assign(targets=[ast.Name(id="LOCK")], value=value)]:
                document = ast.literal_eval(value)
            case _:
                raise ValueError("it must end with an assignment to LOCK")
        if document["format"] != _FORMAT:
            raise ValueError(f"format {document['format']!r} requires a newer version of rpcfw")
        numbers: dict[str, dict[str, int]] = document["numbers"]
        for key, entries in numbers.items():
            values = list(entries.values())
            if len(set(values)) < len(values) or not all(type(each) is int and each > 0 for each in values):
                raise ValueError(f"the numbers of {key} must be distinct positive integers")
        uses = {place: set(names) for place, names in document["uses"].items()}
    except (OSError, SyntaxError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise InterfaceError(f"cannot read the lock file {path}: {error}") from error
    return numbers, uses
