"""Finds the files that `--from-proto` and `--lang proto` generated from sources that no longer exist.

Several commands may share an output folder, so a file is not outdated merely because one command does not generate it.
A file that has another name than the generator would give it is a user's copy.

A module records its import folder in a `# Source folder` comment, which `--check` ignores. The comment is missing if
the command has absolute paths and the folder is outside the project.
"""

import os
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

from rpcfw_codegen.proto.names import module_path

PACKAGE_TEXT: Final = '"""Modules generated from .proto files."""\n'
_SOURCE: Final = re.compile(r'Made by `rpcfw gen --from-proto (.+)`\.\n"""\n\n# Source folder: (.+)\n')


def source_folders(roots: Sequence[Path], output: Path) -> dict[Path, str]:
    """Return the path from the output folder to each import root that is on the same drive."""
    output = output.resolve()
    return {
        root: Path(os.path.relpath(root, output)).as_posix() for root in roots if root.anchor == output.anchor
    }


def leftover_modules(output: Path, folders: dict[Path, str], current: Collection[Path]) -> list[Path]:
    """Return the modules whose .proto file has left one of the `source_folders`, and the packages of only those."""
    found = {
        path for path in output.rglob("*.py") if path not in current and _is_orphan(path, output, folders)
    }
    packages = {output / parent for path in found for parent in path.relative_to(output).parents}
    in_use = {parent for path in current for parent in path.parents}
    for package in sorted(packages - in_use, reverse=True):  # subpackages come first
        init = package / "__init__.py"
        if set(package.rglob("*.py")) - found == {init} and _text(init) == PACKAGE_TEXT:
            found.add(init)
    return sorted(found)


def _is_orphan(path: Path, output: Path, folders: dict[Path, str]) -> bool:
    source = _SOURCE.search(_text(path))
    if source is None:
        return False
    name, folder = source.groups()
    # The module has another name if there was also a folder with the file's name.
    spellings = [module_path(name, others) for others in ([], [name.removesuffix(".proto")])]
    if path.relative_to(output).with_suffix("").parts not in spellings:
        return False
    return folder in folders.values() and not any((root / name).exists() for root in folders)


def leftover_protos(output: Path, command: str, current: Collection[Path]) -> Iterator[Path]:
    """Yield the .proto files that the same command wrote for packages that no longer have a service."""
    target_names = re.split(r"[./]", command.split()[2])
    for path in set(output.glob("*.proto")) - {*current}:
        text = _text(path)
        package = re.search(r"^package (.+);$", text, re.MULTILINE)
        # A file without a package is named after its module.
        stems = [package[1].replace(".", "_")] if package else target_names
        has_own_name = any(path.stem in (stem, f"{stem}_", f"{stem}_services") for stem in stems)
        if has_own_name and text.startswith(f"// Made by `{command}`.\n"):
            yield path


def _text(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace") if path.is_file() else ""
