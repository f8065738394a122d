"""The public API of the latest release only changes where `announced.txt` says so."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest

from tests.released import inventory
from tests.released.releases import LATEST

ANNOUNCED = Path(__file__).with_name("announced.txt")


def test_every_breaking_change_is_announced() -> None:
    released = json.loads((LATEST / "inventory.json").read_text())
    changes = set(inventory.breaking_changes(released, inventory.current(released)))
    announced = {line for line in ANNOUNCED.read_text().splitlines() if line and not line.startswith("#")}
    if unannounced := "\n".join(sorted(changes - announced)):
        pytest.fail(f"Undo these changes, or add them to {ANNOUNCED} and the changelog:\n{unannounced}")
    if outdated := "\n".join(sorted(announced - changes)):
        pytest.fail(f"These lines of {ANNOUNCED} describe no change. Delete them:\n{outdated}")


def test_removed_names_and_modules_are_reported() -> None:
    name = {"kind": "name"}
    modules = {"rpcfw": {"Server": name, "Removed": name}, "rpcfw.removed": {"Server": name}}
    released = {"modules": modules, "commands": {}}
    assert inventory.breaking_changes(released, inventory.current(released)) == [
        "rpcfw.Removed: is missing",
        "rpcfw.removed.Server: is missing",
    ]


def test_a_changed_default_of_a_flag_is_reported() -> None:
    released = inventory.current({"modules": {}})
    (width,) = [option for option in released["commands"]["rpcfw gen"] if option["default"] == "110"]
    width["default"] = "80"
    assert inventory.breaking_changes(released, inventory.current(released)) == [
        f"rpcfw gen: the default of {width['flags'][0]} was 80 and is 110"
    ]


def test_an_object_is_recorded_without_its_default_options() -> None:
    @dataclasses.dataclass
    class Options:
        name: str
        threads: int = 32
        labels: list[str] = dataclasses.field(default_factory=list)

    assert inventory._shown(Options("shop")) == "Options(name='shop')"
    assert inventory._shown(Options("shop", 8, ["eu"])) == "Options(name='shop', threads=8, labels=['eu'])"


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
        ("a, b=1", "a, b=2", "the default of b was 1 and is 2"),
        ("*, b=1", "*, b=None", "the default of b was 1 and is None"),
        ("a", "a, b", "the parameter b is new and required"),
        ("a", "a, *, b", "the parameter b is new and required"),
        ("*a", "a=1", "*a is missing"),
        ("**a", "a=1", "**a is missing"),
    ],
)
def test_only_parameter_changes_that_affect_existing_calls_are_reported(
    old: str, new: str, problem: str
) -> None:
    found = [*inventory.parameter_differences(parameters(old), parameters(new))]
    assert (problem in found) if problem else not found
