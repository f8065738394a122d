"""The API reference, the library, the examples and the manual agree on the public names."""

from __future__ import annotations

import ast
import importlib
import json
import pkgutil
import re
from collections import defaultdict
from typing import Any

import pytest

import rpcfw
from tests.docs.pages import ROOT, name_of, pages
from tests.docs.test_facts import table

_CODE = re.compile(r"`(\w+)`")
_IMPORT = re.compile(r"(?m)^ *from (rpcfw(?:\.\w+)*) import (?:\(([^)]*)\)|(.*))")
_DOTTED_NAME = re.compile(r"(?<![\w./-])rpcfw(?:_codegen)?(?:\.[A-Za-z_]\w*)+")
_FIRST_CELL = re.compile(r"(?m)^\| ([^|]+) \|")

NOT_PYTHON_NAMES = {
    "rpcfw.Health",  # a service's name on the wire
    "rpcfw.Health.check",  # its method
    "rpcfw.access",  # a logger
    "rpcfw.client",  # a TOML table
    "rpcfw.cluster",  # a logger
    "rpcfw.declared_error",  # an attribute of a span
    "rpcfw.limiter_wait_s",  # an attribute of a span
    "rpcfw.log",  # a TOML table
    "rpcfw.process_wait_s",  # an attribute of a span
    "rpcfw.registries",  # a group of entry points
    "rpcfw.reserved_thread_wait_s",  # an attribute of a span
    "rpcfw.rules.services",  # a TOML table
    "rpcfw.server",  # a TOML table
    "rpcfw.thread_wait_s",  # an attribute of a span
    "rpcfw.toml",  # a file
}


def listed_names(*headers: str) -> dict[str, list[str]]:
    """Return the names in these tables of the API reference, by module."""
    found: defaultdict[str, list[str]] = defaultdict(list)
    for header in headers:
        for module, names, _ in table("docs/reference/api.md", header):
            found[module.strip("`")] += _CODE.findall(names)
    return dict(found)


API = listed_names("Module", "Low-level module")


def is_public(path: str) -> bool:
    module, _, name = path.rpartition(".")
    return path in API or name in API.get(module, ())


def removed_names() -> str:
    """Return the text of the first column of the changelog's tables of removed names."""
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    sections = re.findall(r"(?ms)^### Removed names$.*?(?=^##)", changelog)
    return "\n".join(_FIRST_CELL.findall("".join(sections)))


def resolves(path: str) -> bool:
    try:
        pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        return False
    return True


def imported_paths(source: str) -> list[str]:
    """Return the dotted path of everything that a program imports from rpcfw."""
    paths: list[str] = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            paths += [each.name for each in node.names]
        elif isinstance(node, ast.ImportFrom):
            paths += [f"{node.module}.{each.name}".removesuffix(".*") for each in node.names]
    return [path for path in paths if path.startswith("rpcfw")]


@pytest.mark.parametrize("package", listed_names("Module"))
def test_package_exports_match_the_documentation(package: str) -> None:
    module: Any = importlib.import_module(package)
    assert sorted(listed_names("Module")[package]) == sorted(module.__all__)


@pytest.mark.parametrize("package", listed_names("Low-level module"))
def test_low_level_names_exist_and_include_all_exports(package: str) -> None:
    module = importlib.import_module(package)
    assert [name for name in API[package] if not hasattr(module, name)] == []
    assert {*getattr(module, "__all__", ())} <= {*API[package]}


def test_every_top_level_module_is_listed_unless_it_has_an_underscore() -> None:
    modules = {each.name for each in pkgutil.iter_modules(rpcfw.__path__, "rpcfw.")}
    assert {name for name in modules if "._" not in name} - {*API} == set()
    assert [name for name in API if "._" in name] == []


def test_every_name_of_the_latest_release_is_listed_or_removed_in_the_changelog() -> None:
    latest = max(ROOT.glob("tests/released/r20*/inventory.json"))
    modules = json.loads(latest.read_text(encoding="utf-8"))["modules"]
    removed = re.findall(r"\w+", removed_names())
    paths = [f"{module}.{name}" for module, names in modules.items() for name in {*names} - {*removed}]
    assert "rpcfw.serve" in paths
    assert [path for path in paths if not is_public(path)] == []


@pytest.mark.slow
def test_the_examples_import_only_public_names() -> None:
    sources = [file.read_text(encoding="utf-8") for file in ROOT.glob("examples/**/*.py")]
    paths = {path for source in sources for path in imported_paths(source)}
    assert "rpcfw.auth.Login" in paths
    assert {path for path in paths if not is_public(path)} == set()


def test_every_dotted_name_in_the_manual_resolves() -> None:
    page_of: dict[str, str] = {}
    for page in [*pages(), *ROOT.glob("*.md")]:
        text = page.read_text(encoding="utf-8")
        if page.name == "CHANGELOG.md":
            text = _FIRST_CELL.sub("", text)  # the removed names
        for name in _DOTTED_NAME.findall(text):
            page_of[name] = name_of(page)
    assert "rpcfw.Client.stub" in page_of
    unresolved = [name for name in page_of.keys() - NOT_PYTHON_NAMES if not resolves(name)]
    assert {name: page_of[name] for name in unresolved} == {}


def test_the_manual_imports_public_names_alone() -> None:
    internal = [
        f"{page.name}: from {package} import {name}"
        for page in pages()
        for package, several, one in _IMPORT.findall(page.read_text(encoding="utf-8"))
        for name in re.findall(r"\w+", re.sub(r"#.*| as \w+", "", several or one))
        if not is_public(f"{package}.{name}")
    ]
    assert not internal
