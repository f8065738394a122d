"""How `rpcfw check` and the check on a first call judge changes to untagged unions."""

import pytest

from rpcfw._core.interface import Change, Schema, compare, service_schema, spec_of
from rpcfw._core.interface.versions.agreement import Agreement, agree
from rpcfw._core.interface.versions.comparison import Comparison

from .conftest import Declare

SOURCE = """
from uuid import UUID
from datetime import date

class Text(pydantic.BaseModel):
    text: str

class Prose(pydantic.BaseModel):
    text: str

class Image(pydantic.BaseModel):
    url: str

OtherImage = pydantic.create_model("Image", url=(int, ...))

@service("shop.Orders")
class Orders:
    async def send(self, value: {declared}) -> None: ...
"""


def schema_with(declare: Declare, declared: str) -> Schema:
    return service_schema(spec_of(declare(SOURCE.format(declared=declared)).Orders))


def agreement(declare: Declare, *, server: str, client: str) -> Agreement:
    theirs, ours = schema_with(declare, server), schema_with(declare, client)
    comparison = Comparison(theirs["definitions"], ours["definitions"])
    return agree(theirs["methods"]["send"], ours["methods"]["send"], comparison)


def level_of(change: Change) -> str:
    return "breaking" if change.breaking else "warning" if change.warning else "safe"


ADDED = ("warning", "union member added")
REMOVED = ("breaking", "union member removed")
CHANGED = ("breaking", "type changed")


@pytest.mark.parametrize(
    ("old", "new", "changes"),
    [
        ("Text | Image", "Image | Text", set()),
        ("str | UUID", "str | UUID | date", {ADDED}),
        ("str | UUID", "str | UUID | None", {ADDED}),
        ("str | UUID | date", "str | UUID", {REMOVED}),
        ("Text | Image", "Prose | Image", {REMOVED, ADDED}),
        ("str | UUID | int", "str | UUID | float", {REMOVED, ADDED}),
        ("Text | Image", "Text | OtherImage", {CHANGED}),
        ("Text | Image", "str | UUID", {CHANGED}),
        ("int | bool", "str | list[str]", {CHANGED}),
        ("Literal['a'] | UUID", "Literal['a', 'b'] | UUID", {("warning", "enum value added")}),
        ("str", "str | UUID", {CHANGED}),
        ("str | None", "str | UUID | None", {CHANGED}),
        ("Text | int", "Text | int | Image", {CHANGED}),
        ("Text | int | Image", "Text | int", {CHANGED}),
        ("str | UUID", "Any", {CHANGED}),
    ],
)
def test_members_are_matched_by_name(declare: Declare, old: str, new: str, changes: set[object]) -> None:
    found = compare(schema_with(declare, old), schema_with(declare, new))
    assert {(level_of(change), change.kind) for change in found} == changes


@pytest.mark.parametrize(("server", "client"), [("UUID", "UUID | str"), ("UUID | str", "UUID")])
def test_no_call_is_made_if_only_one_peer_names_the_member(
    declare: Declare, server: str, client: str
) -> None:
    assert agreement(declare, server=server, client=client).obstacles == (
        f"value: the server expects {_sorted(server)}, and this client sends {_sorted(client)}",
    )


def _sorted(union: str) -> str:
    return " | ".join(sorted(union.split(" | "), key=str.lower))


def test_a_member_that_the_server_does_not_know_only_affects_its_own_values(declare: Declare) -> None:
    found = agreement(declare, server="Text | Image", client="Prose | Image")
    assert found.obstacles == ()
    assert [refusal.text for refusal in found.refused_by_server] == [
        "value: the server does not expect Prose, which this client may send"
    ]
