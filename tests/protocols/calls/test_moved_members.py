"""A member of an `int` enum never arrives as another one."""

import dataclasses
import enum
from collections.abc import AsyncIterator
from typing import Literal

import pytest

import rpcfw
from rpcfw._core.interface.fingerprint import fingerprint_of_members
from rpcfw._protocols.native.wire import handshake
from tests.support.versions import EVERY_WAY, connected, refused

MOVED = "the enum member .* has different values.*add new ones at the end"
Role = enum.IntEnum("Role", "OWNER READER")
Inserted = enum.IntEnum("Renamed", "OWNER ADMIN READER")
Swapped = enum.IntEnum("Role", "READER OWNER")
Appended = enum.IntEnum("Renamed", "OWNER READER ADMIN")


def members(parameter, result=str, answer=lambda value: value.name):
    @rpcfw.service("tests.Members")
    class Members:
        async def grant(self, role: parameter) -> result:
            return answer(role)

    return Members


@EVERY_WAY
@pytest.mark.parametrize("changed", [Inserted, Swapped])
async def test_an_inserted_or_swapped_member_is_refused_in_both_directions(way, changed):
    for ours, theirs in [(Role, changed), (changed, Role)]:
        async with connected(way, members(theirs)()) as client:
            for _ in range(2):
                with refused(MOVED):
                    await client.stub(members(ours)).grant(ours.READER)


@EVERY_WAY
async def test_a_member_in_a_result_is_checked(way):
    async with connected(way, members(str, Swapped, lambda _: Swapped.OWNER)()) as client:
        with refused(MOVED):
            await client.stub(members(str, Role)).grant("")


@EVERY_WAY
async def test_a_member_at_the_end_works_in_both_directions(way):
    for ours, theirs in [(Role, Appended), (Appended, Role)]:
        async with connected(way, members(theirs)()) as client:
            assert await client.stub(members(ours)).grant(ours.READER) == "READER"


HARMLESS = {
    "renamed member": (Role, enum.IntEnum("Role", "OWNER VIEWER")),
    "alias": (
        enum.IntEnum("Api", {"V1": 1, "V2": 2, "LATEST": 2}),
        enum.IntEnum("Api", {"V1": 1, "V2": 2, "V3": 3, "LATEST": 3}),
    ),
    "combined flags": (
        enum.Flag("Right", {"READ": 1, "WRITE": 2, "ALL": 3}),
        enum.Flag("Right", {"READ": 1, "WRITE": 2, "RUN": 4, "ALL": 7}),
    ),
}


@EVERY_WAY
@pytest.mark.parametrize("change", HARMLESS)
async def test_a_change_that_keeps_the_meaning_of_each_value_works(way, change):
    ours, theirs = HARMLESS[change]
    async with connected(way, members(theirs, int, lambda role: role.value)()) as client:
        assert await client.stub(members(ours, int)).grant(ours(2)) == 2


@EVERY_WAY
async def test_swapped_flags_are_refused(way):
    ours, theirs = enum.Flag("Right", "READ WRITE"), enum.Flag("Right", "WRITE READ")
    async with connected(way, members(theirs)()) as client:
        with refused(MOVED):
            await client.stub(members(ours)).grant(ours.READ)


async def test_another_enum_can_have_a_member_of_the_same_name():
    other = dataclasses.make_dataclass("Other", [("role", Swapped)])
    ours = dataclasses.make_dataclass("Grant", [("role", Role)])
    theirs = dataclasses.make_dataclass("Grant", [("role", Role), ("other", other | None, None)])
    async with connected("native", members(theirs, answer=lambda grant: grant.role.name)()) as client:
        assert await client.stub(members(ours)).grant(ours(Role.READER)) == "READER"


@pytest.mark.parametrize(
    "place",
    [
        lambda role: list[role],
        lambda role: dict[role, str],
        lambda role: dict[str, role | None],
        lambda role: tuple[str, role],
        lambda role: Literal[role.OWNER, role.READER],
        lambda role: dataclasses.make_dataclass("Grant", [("roles", set[role])]),
        lambda role: AsyncIterator[role],
    ],
)
def test_a_swap_keeps_the_fingerprint_but_changes_that_of_the_members(place):
    before, after = (rpcfw.spec_of(members(place(role))).methods["grant"] for role in (Role, Swapped))
    assert (before.fingerprint, before.places) == (after.fingerprint, after.places)
    assert fingerprint_of_members(before.enum_members) != fingerprint_of_members(after.enum_members)


async def test_equal_enums_need_no_schema():
    called = []

    def record(handler):
        async def recorded(call):
            called.append(call.method.name)
            return await handler(call)

        return recorded

    server = rpcfw.serve(members(Role)(), middleware=[record])
    async with server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(members(Role)).grant(Role.READER) == "READER"
    assert called == ["grant"]


async def test_a_swap_is_found_in_the_schema_if_the_handshake_has_no_members(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(handshake, "fingerprint_of_members", lambda _: "")
        server = rpcfw.serve(members(Swapped)())
    async with server, rpcfw.connect(server.endpoint) as client:
        with refused(MOVED):
            await client.stub(members(Role)).grant(Role.READER)


async def test_an_enum_that_has_int_values_on_only_one_side_is_refused():
    named = enum.StrEnum("Role", "OWNER READER")
    for ours, theirs in [(Role, named), (named, Role)]:
        async with connected("native", members(theirs)()) as client:
            with refused("differs between this client and"):
                await client.stub(members(ours)).grant(ours.READER)
