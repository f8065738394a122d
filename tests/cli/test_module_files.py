"""Files and folders that commands are given: of packages with and without an `__init__.py`, and of scripts."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest

import rpcfw as library
from rpcfw._cli.serve.app_loader import load
from rpcfw._core.text.module_files import locate
from rpcfw.testing._scenario import find
from tests.cli.conftest import Rpcfw
from tests.support.work import Work

Tree = Callable[[dict[str, str]], None]

MODELS = "import dataclasses\n@dataclasses.dataclass\nclass Order:\n    id: int\n"
SERVICE = """
import rpcfw
@rpcfw.service("corp.Orders")
class Orders:
    async def get(self, id: int) -> Order:
        return Order(id)
"""
SCENARIO = "async def play(simulation: object) -> None: ...\n"


@pytest.fixture
def tree(folder: Path) -> Tree:
    """Write files below the current folder."""

    def write(files: dict[str, str]) -> None:
        for name, text in files.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    return write


LAYOUTS = {
    "a namespace package in src": (
        "src/corp/team/api.py",
        "from corp.team.models import Order",
        "corp.team.api",
        "src",
    ),
    "a namespace package in src that nobody names": ("src/corp/team/api.py", "", "corp.team.api", "src"),
    "a namespace package in the project": (
        "corp/team/api.py",
        "from corp.team.models import Order",
        "corp.team.api",
        "",
    ),
    "a namespace package by a relative import": (
        "corp/team/api.py",
        "from .models import Order",
        "corp.team.api",
        "",
    ),
    "a script beside its models": ("corp/team/api.py", "from models import Order", "api", "corp/team"),
    "a script beside its models in src": ("src/team/api.py", "from models import Order", "api", "src/team"),
    "a script in a folder that is called as a module it imports": (
        "json/api.py",
        "import json",
        "api",
        "json",
    ),
    "a script that is alone": ("tools/api.py", "import asyncio", "api", "tools"),
    "a module in src": ("src/api.py", "", "api", "src"),
}


@pytest.mark.parametrize(("path", "imports", "name", "root"), LAYOUTS.values(), ids=LAYOUTS.keys())
def test_a_file_is_imported_under_the_name_that_its_sibling_modules_use(
    tree: Tree, folder: Path, path: str, imports: str, name: str, root: str
) -> None:
    tree({path: imports, str(Path(path).with_name("models.py")): MODELS})
    assert locate(folder / path) == (name, folder / root)


def test_a_src_folder_that_contains_projects_is_not_a_source_root(
    tree: Tree, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree({"src/app/server.py": ""})
    monkeypatch.chdir(folder / "src/app")
    assert locate(Path("server.py")) == ("server", folder / "src/app")
    tree({str(folder / "pyproject.toml"): ""})
    assert locate(Path("server.py")) == ("app.server", folder / "src")


def test_a_package_in_a_namespace_package_has_the_names_of_both(tree: Tree, folder: Path) -> None:
    tree({"src/corp/team/__init__.py": "", "src/corp/team/api.py": "from . import models"})
    assert locate(folder / "src/corp/team/api.py") == ("corp.team.api", folder / "src")
    assert locate(folder / "src/corp/team") == ("corp.team", folder / "src")


@pytest.mark.parametrize(
    "target", ["src/corp/team/api.py", "src/corp/team", "src/corp", "corp.team.api", "corp"]
)
def test_stubs_are_written_for_a_namespace_package(
    rpcfw: Rpcfw, folder: Path, tree: Tree, target: str
) -> None:
    tree(
        {
            "src/corp/team/models.py": MODELS,
            "src/corp/team/api.py": "from corp.team.models import Order" + SERVICE,
        }
    )
    done = rpcfw("gen", target, "-o", "src/corp/team/stubs")
    assert (done.code, done.err) == (0, "")
    (text,) = [path.read_text() for path in (folder / "src/corp/team/stubs").glob("*api.py")]
    assert "from ..api import Orders\n" in text
    assert "from ..models import Order\n" in text


@pytest.mark.long_cases
@pytest.mark.parametrize("target", ["src/corp/team/api.py", "src/corp", "src", "corp.team.api"])
@pytest.mark.slow
def test_versions_of_a_namespace_package_are_compared(rpcfw: Rpcfw, tree: Tree, target: str) -> None:
    tree(
        {
            "src/corp/team/models.py": MODELS,
            "src/corp/team/api.py": "from corp.team.models import Order" + SERVICE,
        }
    )
    done = rpcfw("check", "src/corp/team", target)
    assert (done.code, done.err) == (0, "")
    assert done.out == f"no change from src/corp/team to {target}, 1 service\n"


@pytest.mark.parametrize("target", ["src/corp/team/api.py", "corp.team.api"])
def test_services_and_scenarios_of_a_namespace_package_are_found(tree: Tree, target: str) -> None:
    tree(
        {
            "src/corp/team/models.py": MODELS,
            "src/corp/team/api.py": "from corp.team.models import Order" + SERVICE,
        }
    )
    tree({"src/corp/team/faults.py": "import corp.team.models\n" + SCENARIO})
    (service,) = load(target)
    assert library.spec_of(service).name == "corp.Orders"
    assert inspect.iscoroutinefunction(find(f"{target.replace('api', 'faults')}:play"))


@pytest.mark.parametrize(
    "source",
    [
        "class A:\n async def f():\n  with a:\n   {}",
        "if a: pass\nelif b: pass\nelse: {}",
        "try: pass\nexcept* A: {}",
        "try: pass\nfinally: {}",
        "match a:\n case 1: {}",
    ],
)
def test_a_nested_import_counts(tree: Tree, folder: Path, source: str) -> None:
    tree({"corp/api.py": "", "corp/other.py": source.format("import corp.api")})
    assert locate(folder / "corp/api.py").name == "corp.api"


def test_other_files_are_not_parsed_if_a_file_imports_its_sibling(tree: Tree, folder: Path) -> None:
    tree({f"m{number}.py": "import m0" for number in range(9)})
    with mock.patch.object(ast, "parse", wraps=ast.parse) as parse:
        assert locate(folder / "m5.py").name == "m5"
    assert parse.call_count == 1


def test_expressions_are_not_searched_for_imports(tree: Tree, folder: Path) -> None:
    tree({"api.py": f"NUMBERS = {[*range(5000)]}"})
    with Work() as work:
        locate(folder / "api.py")
    assert work.calls < 5000
