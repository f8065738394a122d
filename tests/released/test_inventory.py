"""No public name or parameter of a release is missing, moved or newly required."""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.released import inventory
from tests.released.releases import RELEASES


@pytest.mark.slow_cases
@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_every_name_parameter_value_command_and_flag_of_the_release_is_there(release: Path) -> None:
    released = json.loads((release / "inventory.json").read_text())
    problems = inventory.missing(released, inventory.current(released))
    assert not problems, "programs written for this release break:\n" + "\n".join(problems)


def import_from(module: str, name: str) -> Any:
    scope: dict[str, Any] = {}
    exec(f"from {module} import {name}", scope)
    return scope[name]


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("module", "names"),
    [
        pytest.param(module, names, id=f"{release.name}-{module}")
        for release in RELEASES
        if (release / "modules.json").exists()
        for module, names in json.loads((release / "modules.json").read_text()).items()
    ],
)
def test_public_names_import_from_their_released_modules(module: str, names: dict[str, str]) -> None:
    for name, public in names.items():
        assert import_from(module, name) is import_from(*public.rsplit(".", 1)), f"{module}.{name}"


def test_comparison_follows_lazy_aliases_and_reports_missing_names(monkeypatch: pytest.MonkeyPatch) -> None:
    alias = ModuleType("lazy_alias")
    vars(alias)["__getattr__"] = lambda name: getattr(importlib.import_module("rpcfw"), name)
    monkeypatch.setitem(sys.modules, "lazy_alias", alias)
    name = {"kind": "name"}
    modules = {"lazy_alias": {"Server": name, "Removed": name}, "rpcfw.removed": {"Server": name}}
    released = {"modules": modules, "commands": {}}
    assert inventory.missing(released, inventory.current(released)) == [
        "lazy_alias.Removed: is missing",
        "rpcfw.removed.Server: is missing",
    ]


def parameters(text: str) -> list[list[str | None]]:
    """Those of a function with this signature."""
    scope: dict[str, Any] = {}
    exec(f"def function({text}): ...", scope)
    return inventory._parameters(scope["function"]) or []


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("a, b=1", "a, b=1, c=2", ""),
        ("a, b=1", "a, b=1, *, c=2", ""),
        ("a", "a=1", ""),
        ("a, b=1", "a, better=1, *, b=1", ""),  # renamed: the place stays, the old name is taken as well
        ("a, *, b=1", "a, b=1", ""),
        ("a, b=1", "a", "the parameter b is missing"),
        ("a, b=1", "b, a=1", "the parameter a was number 1, where b is now"),
        ("a, b=1", "a, *, b=1", "the parameter b was number 2 and cannot be given by position"),
        ("a, b=1", "a, b", "the parameter b had a default and has none"),
        ("a", "a, b", "the parameter b is new and required"),
        ("a", "a, *, b", "the parameter b is new and required"),
        ("*a", "a=1", "*a is missing"),
        ("**a", "a=1", "**a is missing"),
    ],
)
def test_a_parameter_may_be_added_or_renamed_but_not_removed(old: str, new: str, problem: str) -> None:
    found = [*inventory.parameter_differences(parameters(old), parameters(new))]
    assert (problem in found) if problem else not found
