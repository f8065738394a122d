"""The lock file, which keeps the numbers of fields and enum values stable when an interface changes.

A field is identified by its name and type. Entries are never removed, so a number is never reused.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path

from rpcfw.errors import InterfaceError

SUFFIX = ".proto.lock"
_FORMAT = 1


class Lock:
    """The numbers of the messages and enums that the services of one module use.

    Args:
        path: The lock file. If it is None or does not exist, numbers follow declaration order.
        update: Whether to assign numbers to new fields. Otherwise, a field that is not in the file is an error.

    Raises:
        InterfaceError: The file cannot be read or is invalid.
    """

    def __init__(self, path: Path | None, *, update: bool = False) -> None:
        self.path = path
        self.exists = path is not None and path.exists()
        self._update = update
        self._numbers = _read(path) if path and self.exists else {}

    def numbers(self, key: str, entries: Sequence[str]) -> tuple[list[int], list[int]]:
        """Return the numbers of the entries of a message or an enum, and the numbers that it no longer uses."""
        if not self.exists and not self._update:
            return list(range(1, len(entries) + 1)), []
        known = self._numbers.setdefault(key, {})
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
        numbers = {key: entries for key, entries in sorted(self._numbers.items()) if entries}
        return json.dumps({"format": _FORMAT, "numbers": numbers}, indent=2) + "\n"


def lock_path(interface: type) -> Path | None:
    """Return the path of the lock file next to an interface's source file, or None if it has no source file."""
    source = getattr(sys.modules.get(interface.__module__), "__file__", None)
    return Path(source).with_suffix(SUFFIX) if source else None


def _read(path: Path) -> dict[str, dict[str, int]]:
    try:
        document = json.loads(path.read_bytes())
        if document["format"] != _FORMAT:
            raise ValueError(f"format {document['format']!r} requires a newer version of rpcfw")
        numbers: dict[str, dict[str, int]] = document["numbers"]
        for key, entries in numbers.items():
            values = list(entries.values())
            if len(set(values)) < len(values) or not all(type(each) is int and each > 0 for each in values):
                raise ValueError(f"the numbers of {key} must be distinct positive integers")
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise InterfaceError(f"cannot read the lock file {path}: {error}") from error
    return numbers
