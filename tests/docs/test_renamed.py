"""Every name in docs/reference/deprecated-names.md exists and refers to its documented replacement."""

from __future__ import annotations

import inspect
import pkgutil
from typing import Any

import pytest

from tests.docs.test_facts import table

ROWS = [
    [cell.strip("`") for cell in row] for row in table("docs/reference/deprecated-names.md", "older name")
]
PLACES: dict[str, Any] = {place: pkgutil.resolve_name(place) for _, _, place in ROWS}


ARGUMENTS = [row for row in ROWS if inspect.isclass(PLACES[row[2]]) and row[2] != "rpcfw.Call"]


@pytest.mark.parametrize(("old", "new", "place"), [row for row in ROWS if row not in ARGUMENTS])
def test_an_older_name_is_the_same_object(old: str, new: str, place: str) -> None:
    owner = PLACES[place]
    assert getattr(owner, old) is getattr(owner, new)
    assert {old, new} <= {*getattr(owner, "__all__", (old, new))}


@pytest.mark.parametrize(("old", "new", "place"), ARGUMENTS)
def test_an_older_argument_sets_the_same(old: str, new: str, place: str) -> None:
    made = PLACES[place]
    required = {
        name: 3.0
        for name, parameter in inspect.signature(made).parameters.items()
        if parameter.default is parameter.empty
    }
    older, newer, default = made(**required, **{old: 7}), made(**required, **{new: 7}), made(**required)
    assert state(older) == state(newer) != state(default)


@pytest.mark.parametrize(
    ("older", "place"),
    [[cell.strip("`") for cell in row] for row in table("docs/reference/deprecated-names.md", "older place")],
)
def test_a_deprecated_import_path_has_the_same_object(older: str, place: str) -> None:
    name = older.rpartition(".")[2]
    assert pkgutil.resolve_name(older) is getattr(pkgutil.resolve_name(place), name)


def state(thing: Any) -> list[Any]:
    return [getattr(thing, name) for name in thing.__slots__]
