"""Files to modules: the dotted name under which a file is imported, and the folder that has to be on the path for it.

A folder without an ``__init__.py`` may be a namespace package (PEP 420) or just hold scripts. What its files import
tells: `from corp.team.models import Order` names the packages around it, `from models import Order` a neighbour.
"""

from __future__ import annotations

import ast
import importlib.util
import itertools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple


class ModuleFile(NamedTuple):
    """The dotted name of a module, empty for a folder that is on the path itself, and the folder on the path."""

    name: str
    root: Path


def make_importable(where: str) -> str:
    """The dotted name of a module that a command line names, by a path or a name, once it can be imported.

    The current folder is on `sys.path` afterwards, and so is the one that the module is imported from.

    Raises FileNotFoundError for a path at which there is nothing.
    """
    here = Path.cwd()
    if is_path(where):
        name, root = locate(Path(where).resolve(strict=True))
    else:
        name, root = where, root_of(where, here)
    for folder in map(str, (here, root)):
        if folder not in sys.path:
            sys.path.insert(0, folder)
    return name


def is_path(where: str) -> bool:
    """Whether a module is named by its path: ``shop/contract.py``, ``shop/``, ``contract.py``."""
    return where.endswith(".py") or "/" in where or "\\" in where


def locate(path: Path) -> ModuleFile:
    """The module at a path, of a file or a folder."""
    path = path.resolve()
    folder = path if path.is_dir() else path.parent
    while (folder / "__init__.py").is_file():
        folder = folder.parent
    root = _root_around(folder, path)
    parts = path.relative_to(root).with_suffix("").parts if path != root else ()
    return ModuleFile(".".join(part for part in parts if part != "__init__"), root)


def root_of(name: str, directory: Path) -> Path:
    """The folder from which a dotted name is imported: `directory`, or ``src`` in it where only that has the module."""
    top = name.partition(".")[0]
    source = directory / "src"
    is_in = [(root / top).is_dir() or (root / f"{top}.py").is_file() for root in (directory, source)]
    return source if is_in == [False, True] else directory


def _root_around(folder: Path, path: Path) -> Path:
    """The folder from which what lies in `folder` is imported: that folder, or one around its namespace packages."""
    names, is_in_package = _imports_beside(path)
    if any((folder / name).is_dir() or (folder / f"{name}.py").is_file() for name in names):
        return folder
    around = list(_importable_from(folder))
    for inner, root in itertools.pairwise(around):
        if inner.name in names and not _is_found_elsewhere(inner.name):
            return root
    here = Path.cwd()
    on_path = {Path(entry) for entry in sys.path if entry} - {here}
    for root in around:
        if root in on_path or (root.name == "src" and _is_of_project(root, here)):
            return root
    is_outermost = folder == (path if path.is_dir() else path.parent)  # within a package dots lead no further
    if is_in_package and is_outermost and len(around) > 1:
        return next(
            (root for root in around[1:] if root == here or (root / "pyproject.toml").is_file()), around[1]
        )
    return folder


def _is_of_project(source: Path, here: Path) -> bool:
    """Whether a folder called ``src`` has the sources of one project, and not whole projects, as `/usr/src` has."""
    return source.is_relative_to(here) or (source.parent / "pyproject.toml").is_file()


def _importable_from(folder: Path) -> Iterator[Path]:
    """The folder and those around it, as far as their names can stand in an import."""
    yield folder
    while folder.name.isidentifier():
        folder = folder.parent
        yield folder


def _imports_beside(path: Path) -> tuple[set[str], bool]:
    """The top-level names that a file and its neighbours import, and whether one imports by dots."""
    files = [*path.glob("*.py"), *path.glob("*/*.py")] if path.is_dir() else path.parent.glob("*.py")
    names: set[str] = set()
    is_relative = False
    for file in files:
        try:
            tree = ast.parse(file.read_bytes())
        except (OSError, SyntaxError, ValueError):
            continue
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                names |= {alias.name.partition(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and node.level:
                is_relative = True
            elif isinstance(node, ast.ImportFrom) and node.module:
                names.add(node.module.partition(".")[0])
    return names, is_relative


def _is_found_elsewhere(name: str) -> bool:
    """Whether a name is that of a module that is installed, other than parts of the same namespace package."""
    try:
        spec = importlib.util.find_spec(name)
    except ValueError:
        return False
    return spec is not None and spec.origin is not None
