"""Find and read the Python files of the running interpreter's standard library.

Installed packages and caches are excluded. The standard library's own tests are included.
"""

import os
import sysconfig
import tokenize
from collections.abc import Iterator
from pathlib import Path

_NOT_STDLIB = frozenset({"site-packages", "dist-packages", "__pycache__"})


def stdlib_root() -> Path:
    """Return the standard library directory. In a virtual environment, this belongs to the base interpreter."""
    return Path(sysconfig.get_path("stdlib"))


def python_files(root: Path) -> list[Path]:
    """Return all Python source files under `root`, sorted by path."""
    if not root.is_dir():
        raise NotADirectoryError(f"no Python files to index: {str(root)!r} is not a folder")
    return sorted(_walk(root))


def _walk(root: Path) -> Iterator[Path]:
    for folder, subfolders, names in os.walk(root):
        subfolders[:] = [name for name in subfolders if name not in _NOT_STDLIB]
        for name in names:
            path = Path(folder, name)
            if name.endswith(".py") and path.is_file():
                yield path


def read_source(path: Path) -> str:
    """Read a source file in the encoding that it declares.

    Some test files in the standard library are deliberately invalid. These are read as Latin-1, which can decode any
    byte.
    """
    try:
        with tokenize.open(path) as file:
            return file.read()
    except SyntaxError, UnicodeDecodeError:
        return path.read_text(encoding="latin-1")
