"""Writes generated files or compares them with the files on disk. Other files are never modified."""

from __future__ import annotations

import dataclasses
import difflib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.generate import GeneratedFile
from rpcfw_codegen.proto.lock_files import is_lock

_MARK = re.compile(
    r'^(?:(?:// )?Made by `|  "x-generated-by": ")(rpcfw gen (\S+) -o [^`\n]+)(?:`\.|",)$', re.MULTILINE
)
"""Matches the line of a generated Python, .proto or JSON file that names its command. Group 2 is the source module."""
_FROM_PROTO = "Made by `rpcfw gen --from-proto "
_HEAD_COMMENTS = re.compile(r"^(# Source folder: .*\n)?# fmt: off\n\n", re.MULTILINE)
"""Matches the comments of a module from a .proto file. The folder may differ in CI, and older modules have neither."""
_TRY_IMPORTS = re.compile(r"^try:\n|^except .*\n.*\n +raise\n", re.MULTILINE)
"""Matches the `try` statement around a package's imports, which older files lack."""
_IMPORT = re.compile(r"^ *from \S+ import (?:\([^)]*\)|.*)", re.MULTILINE)
_HEAD_CHARACTERS = 2_000


@dataclasses.dataclass(frozen=True, slots=True)
class StaleFile:
    """A generated file that is out of date.

    Attributes:
        reason: "stale" if the content differs, "missing" if the file does not exist, or "left over" if its
            source no longer exists.
        diff: A unified diff from the current content to the expected content.
        command: The command that updates the file, to be run from the project root.
    """

    path: Path
    reason: Literal["stale", "missing", "left over"]
    diff: str
    command: str


def write(files: Sequence[GeneratedFile]) -> list[Path]:
    """Write the files that have changed and delete obsolete generated files.

    Returns:
        The paths that were written or deleted.

    Raises:
        CodegenError: If an existing file was not generated from the same module or package. No files are written.
    """
    changes = _changes(files)
    texts = {file.path: file.text for file in files}
    for change in changes:
        if change.reason == "left over":
            change.path.unlink()
        else:
            change.path.parent.mkdir(parents=True, exist_ok=True)
            change.path.write_text(texts[change.path], encoding="utf-8", newline="\n")
    for folder in sorted({change.path.parent for change in changes}, reverse=True):  # subfolders come first
        if not any(folder.iterdir()):
            folder.rmdir()
    return [change.path for change in changes]


def stale(files: Sequence[GeneratedFile]) -> list[StaleFile]:
    """Return the files that are out of date, sorted by path.

    Raises:
        CodegenError: If an existing file was not generated from the same module or package.
    """
    current = {file.path for file in files if _has_same_code(file)}
    return [change for change in _changes(files) if change.path not in current]


def _has_same_code(file: GeneratedFile) -> bool:
    return _code_of(_read(file.path) or "") == _code_of(file.text)


def _code_of(text: str) -> str:
    """Return a file's text without the details that earlier releases wrote differently, such as wrapped imports."""
    text = _TRY_IMPORTS.sub("", _HEAD_COMMENTS.sub("", text))
    text = text.replace("\n\n\n", "\n\n")
    return _IMPORT.sub(lambda statement: " ".join(re.findall(r"[\w.]+", statement[0])), text)


def _changes(files: Sequence[GeneratedFile]) -> list[StaleFile]:
    found: list[StaleFile] = []
    for file in files:
        present = _read(file.path)
        if present == file.text:
            continue
        if present is not None:
            _check_ours(file, present)
        reason: Literal["stale", "missing"] = "stale" if present is not None else "missing"
        found.append(StaleFile(file.path, reason, _diff(file.path, present or "", file.text), file.command))
    for path in _leftovers(files):
        removal = _diff(path, _read(path) or "", "")
        found.append(StaleFile(path, "left over", removal, files[0].command))
    return sorted(found, key=lambda change: change.path)


def _leftovers(files: Sequence[GeneratedFile]) -> list[Path]:
    """Return the generated files on disk whose source is gone."""
    modules = [file.path for file in files if file.path.suffix == ".py" and not is_lock(file.path.name)]
    leftovers = {path for file in files for path in file.leftovers if path.exists()}
    for folder in {path.parent for path in modules}:
        for path in sorted(set(folder.glob("*.py")) - {file.path for file in files}):
            if _is_related(_target_in(_read(path) or ""), _target_in(files[0].text)):
                leftovers.add(path)
    # If the file system ignores case, the old name of a file may still refer to a current file.
    current = [file.path for file in files if file.path.exists()]
    return [path for path in leftovers if not any(map(path.samefile, current))]


def _read(path: Path) -> str | None:
    try:
        return path.read_bytes().decode("utf-8", errors="surrogateescape")
    except FileNotFoundError:
        return None


def _check_ours(file: GeneratedFile, present: str) -> None:
    """Raise CodegenError unless a file whose current text is `present` can safely be overwritten."""
    is_from_proto = all(_FROM_PROTO in text[:_HEAD_CHARACTERS] for text in (present, file.text))
    # A protobuf lock file does not name its source module, but reading its field numbers has already validated it.
    if not present.strip() or is_from_proto or is_lock(file.path.name):
        return
    target = _target_in(present)
    if target is None:
        raise CodegenError(
            f"cannot overwrite {file.path} because it was not generated by `rpcfw gen`; move the file, or "
            "choose another folder"
        )
    if not _is_related(target, _target_in(file.text)):
        raise CodegenError(
            f"cannot overwrite {file.path} because it was generated from {target}; choose another folder, "
            f"generate from a package that contains both modules, or delete {file.path.parent} if {target} no "
            "longer exists"
        )


def _is_related(one: str | None, other: str | None) -> bool:
    """Return whether two module names or paths refer to the same module, or to a package and its submodule."""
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
