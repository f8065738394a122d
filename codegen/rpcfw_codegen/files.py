"""Writing generated files, or comparing them with those on disk. Files that were not generated are never touched."""

from __future__ import annotations

import dataclasses
import difflib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.generate import GeneratedFile

_MARK = re.compile(r"^Made by `(rpcfw gen (\S+) -o [^`]+)`\.$", re.MULTILINE)
_HEAD_CHARACTERS = 2_000


@dataclasses.dataclass(frozen=True, slots=True)
class StaleFile:
    """A file that differs from what would be generated now.

    Attributes:
        reason: "stale" if its text differs, "missing", or "left over" if its source module has no interface any more.
        diff: a unified diff from the file to what it should be.
        command: the command line that updates it, to be run in the project's root.
    """

    path: Path
    reason: Literal["stale", "missing", "left over"]
    diff: str
    command: str


def write(files: Sequence[GeneratedFile]) -> list[Path]:
    """Update the output folder: write files that differ, and delete those that are left over. Returns the changed
    paths.

    Raises:
        CodegenError: a file there was not generated, or was generated from another target. Nothing is written then.
    """
    changes = stale(files)
    texts = {file.path: file.text for file in files}
    for change in changes:
        if change.reason == "left over":
            change.path.unlink()
        else:
            change.path.parent.mkdir(parents=True, exist_ok=True)
            change.path.write_text(texts[change.path], encoding="utf-8", newline="\n")
    return [change.path for change in changes]


def stale(files: Sequence[GeneratedFile]) -> list[StaleFile]:
    """List what `write` would change, sorted by path.

    Raises:
        CodegenError: a file there was not generated, or was generated from another target.
    """
    found: list[StaleFile] = []
    for file in files:
        present = _read(file.path)
        if present is not None:
            _check_ours(file, present)
        if present != file.text:
            reason: Literal["stale", "missing"] = "stale" if present is not None else "missing"
            found.append(
                StaleFile(file.path, reason, _diff(file.path, present or "", file.text), file.command)
            )
    for folder in {file.path.parent for file in files}:
        for path in sorted(set(folder.glob("*.py")) - {file.path for file in files}):
            text = _read(path) or ""
            if _is_related(_target_in(text), _target_in(files[0].text)):
                found.append(StaleFile(path, "left over", _diff(path, text, ""), files[0].command))
    return sorted(found, key=lambda change: change.path)


def _read(path: Path) -> str | None:
    try:
        return path.read_bytes().decode("utf-8", errors="surrogateescape")
    except FileNotFoundError:
        return None


def _check_ours(file: GeneratedFile, present: str) -> None:
    if not present.strip():
        return
    target = _target_in(present)
    if target is None:
        raise CodegenError(
            f"{file.path} was not made by `rpcfw gen`, and would be overwritten; move it, or choose another folder"
        )
    if not _is_related(target, _target_in(file.text)):
        raise CodegenError(
            f"{file.path} was made from {target}, and one folder holds what is made from one target; choose another "
            f"folder, generate from the package that has both, or delete {file.path.parent} if {target} is gone"
        )


def _is_related(one: str | None, other: str | None) -> bool:
    """Whether two targets are the same, or one contains the other, as ``src/shop`` contains ``shop.contract``."""
    if one is None or other is None:
        return False
    short, long = sorted(
        ((text.removesuffix(".py").replace("/", ".").split(".")) for text in (one, other)), key=len
    )
    return any(long[start : start + len(short)] == short for start in range(len(long)))


def _target_in(text: str) -> str | None:
    mark = _MARK.search(text[:_HEAD_CHARACTERS])
    return mark[2] if mark else None


def _diff(path: Path, old: str, new: str) -> str:
    name = path.name
    lines = difflib.unified_diff(
        old.splitlines(keepends=True),
        new.splitlines(keepends=True),
        f"{name} (on disk)",
        f"{name} (generated now)",
    )
    return "".join(lines)
