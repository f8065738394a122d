"""The shape of the package. The layers are checked by the import contracts in pyproject.toml."""

import ast
import collections
import graphlib
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
SOURCES = sorted(path for path in (ROOT / "rpcfw").rglob("*") if path.suffix in (".py", ".c", ".h"))
MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for path in SOURCES
    if path.suffix == ".py"
}


def imports_of(path):
    """Yield the modules that a file imports anywhere, including in functions and for type checkers only."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                submodule = f"{node.module}.{alias.name}"
                yield submodule if submodule in MODULES else node.module


@pytest.mark.slow
def test_there_is_no_import_cycle():
    graph = {name: {*imports_of(path)} & MODULES.keys() for name, path in MODULES.items()}
    assert "rpcfw._server.server" in graph["rpcfw"]
    graph["rpcfw"].remove("rpcfw.raft")  # only for type checkers; Raft is built on the public API
    graphlib.TopologicalSorter(graph).prepare()


def test_no_folder_has_more_than_25_source_files():
    counts = collections.Counter(path.parent for path in SOURCES)
    assert {folder: count for folder, count in counts.items() if count > 25} == {}


def test_the_files_that_the_architecture_page_names_exist():
    page = (ROOT / "docs/internals/architecture.md").read_text(encoding="utf-8")
    named = set(re.findall(r"`([\w/]+\.(?:py|c|h))`", page))
    files = [
        path.as_posix() for path in [*SOURCES, *ROOT.glob("tests/**/*.py"), *ROOT.glob("examples/**/*.py")]
    ]
    assert named
    assert [name for name in named if not any(file.endswith(f"/{name}") for file in files)] == []
