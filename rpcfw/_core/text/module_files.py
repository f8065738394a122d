"""Maps a file path to its dotted module name and the directory that must be on `sys.path` to import it.

A directory without ``__init__.py`` can be a namespace package (PEP 420) or a directory of scripts. The imports in its
files decide which: `from corp.team.models import Order` names the enclosing packages, whereas `from models import
Order` names a sibling module.
"""

import ast
import importlib.util
import itertools
import sys
from collections.abc import Iterator
from pathlib import Path, PurePath
from typing import NamedTuple

LOCK_SUFFIX = "_proto_lock.py"
_BLOCKS = ("body", "orelse", "finalbody", "handlers", "cases")
"""The fields of a syntax tree that contain statements. `ast.walk` would also visit every expression."""


class ModuleFile(NamedTuple):
    """A dotted module name and the directory from which it can be imported.

    The name is empty if the located path is the import root itself.
    """

    name: str
    root: Path


def make_importable(where: str) -> str:
    """Make a module importable, given its path or name from the command line, and return its dotted name.

    Adds the current directory and the module's import root to `sys.path`. Raises FileNotFoundError if the path does not
    exist.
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


def split_target(target: str) -> tuple[str, str]:
    """Split ``module:name`` or ``file.py:name`` in two. The name is empty if it is missing.

    The colon after a Windows drive letter belongs to the path.
    """
    path = PurePath(target)
    start = len(path.drive) if path.root else 0
    where, _, name = target[start:].partition(":")
    return target[:start] + where, name


def is_path(where: str) -> bool:
    """Return whether `where` is a path, such as ``shop/contract.py``, ``shop/`` or ``contract.py``."""
    return where.endswith(".py") or "/" in where or "\\" in where


def locate(path: Path) -> ModuleFile:
    """Return the module name and import root of a file or directory."""
    path = path.resolve()
    folder = path if path.is_dir() else path.parent
    while (folder / "__init__.py").is_file():
        folder = folder.parent
    root = _root_around(folder, path)
    parts = path.relative_to(root).with_suffix("").parts if path != root else ()
    return ModuleFile(".".join(part for part in parts if part != "__init__"), root)


def root_of(name: str, directory: Path) -> Path:
    """Return the directory from which a module can be imported.

    This is `directory`, unless the module exists only in its ``src`` subdirectory.
    """
    top = name.partition(".")[0]
    source = directory / "src"
    in_directory, in_source = [
        (root / top).is_dir() or (root / f"{top}.py").is_file() for root in (directory, source)
    ]
    return source if in_source and not in_directory else directory


def _root_around(folder: Path, path: Path) -> Path:
    """Return the directory that must be on `sys.path` to import modules from `folder`.

    If the folder is a namespace package, this is the parent of the outermost package. Otherwise it is the folder
    itself.
    """
    names: set[str] = set()
    has_relative_imports = False
    for name in _imports_beside(path):
        if not name:
            has_relative_imports = True
        elif name not in names:
            # If the files import their siblings by bare names, the folder holds scripts.
            if (folder / name).is_dir() or (folder / f"{name}.py").is_file():
                return folder
            names.add(name)
    candidates = list(_importable_from(folder))
    # If they import an enclosing directory by name, that directory is a namespace package.
    for inner, root in itertools.pairwise(candidates):
        if inner.name in names and not _is_found_elsewhere(inner.name):
            return root
    here = Path.cwd()
    on_path = {Path(entry) for entry in sys.path if entry} - {here}
    for root in candidates:
        if root in on_path or (root.name == "src" and _is_of_project(root, here)):
            return root
    # Relative imports only work inside a package, so a folder that uses them is one even without `__init__.py`.
    # `locate` only passes the path's own directory if that has no such file.
    lacks_init_file = folder == (path if path.is_dir() else path.parent)
    if has_relative_imports and lacks_init_file and len(candidates) > 1:
        # Use the nearest ancestor that is the current directory or a project root, or else the folder's parent.
        return next(
            (root for root in candidates[1:] if root == here or (root / "pyproject.toml").is_file()),
            candidates[1],
        )
    return folder


def _is_of_project(source: Path, here: Path) -> bool:
    """Return whether a ``src`` directory belongs to a project, as opposed to a system directory such as `/usr/src`."""
    return source.is_relative_to(here) or (source.parent / "pyproject.toml").is_file()


def _importable_from(folder: Path) -> Iterator[Path]:
    """Yield the folder and its parents, for as long as their names are valid identifiers."""
    yield folder
    while folder.name.isidentifier():
        folder = folder.parent
        yield folder


def _imports_beside(path: Path) -> Iterator[str]:
    """Yield the top-level module of each import in the Python files in a directory, or next to a file.

    The name is empty for a relative import. The file itself comes first, because it often decides the search.
    """
    files = [*path.glob("*.py"), *path.glob("*/*.py")] if path.is_dir() else path.parent.glob("*.py")
    for file in sorted(files, key=lambda each: each != path):
        try:
            nodes: list[ast.AST] = [ast.parse(file.read_bytes())]
        except OSError, SyntaxError, ValueError:
            continue
        for node in nodes:  # nested statements are appended
            if isinstance(node, ast.Import):
                yield from (alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.level:
                yield ""
            elif isinstance(node, ast.ImportFrom) and node.module:
                yield node.module.partition(".")[0]
            for block in _BLOCKS:
                nodes += getattr(node, block, ())


def _is_found_elsewhere(name: str) -> bool:
    """Return whether `name` is an installed module other than a namespace package."""
    try:
        spec = importlib.util.find_spec(name)
    except ValueError:
        return False
    return spec is not None and spec.origin is not None


def lock_path(interface: type) -> Path | None:
    """Return the protobuf lock file next to an interface's source file, or None if it has no source file."""
    source = getattr(sys.modules.get(interface.__module__), "__file__", None)
    return Path(source).with_name(Path(source).stem + LOCK_SUFFIX) if source else None
