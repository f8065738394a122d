"""Checksums are stored in logs and compared between releases, so a change of the codec must not alter them unnoticed.

`checksums.json` has the output of `value_kinds.py` for earlier releases and for the current code. If an encoding
must change, give its types a new `encoding_revision`, and keep the previous output under the name of its release.
"""

import asyncio
import dataclasses
import json
from collections import deque
from decimal import Decimal
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any
from unittest import mock

import pydantic
import pytest

import rpcfw
from rpcfw.raft import Diverged
from rpcfw.raft.services.ledger import UNKNOWN
from rpcfw.raft.services.revisions import REVISED, EarlierChecksums
from rpcfw.raft.services.state_machine import RecordChecksums, ServiceMachine
from tests.raft.test_replicated_deploys import simulated
from tests.raft.value_kinds import KINDS, PRIVATE, PrivateModel, checksums_of, logged_without, machine_after

RELEASED = json.loads(Path(__file__).with_name("checksums.json").read_text())
CURRENT = RELEASED.pop("current")


def record(machine: ServiceMachine, checksums: str, entry: int) -> None:
    checksum = bytes.fromhex(checksums)[entry * 8 :][:8]
    machine.apply(machine.control_entry(RecordChecksums(entry, checksum)))


def test_the_checksum_of_each_kind_of_value_is_unchanged() -> None:
    assert all(CURRENT.values())
    assert {kind: checksums_of(kind) for kind in KINDS} == CURRENT


@pytest.mark.parametrize("kind", KINDS)
def test_the_checksums_of_earlier_releases_are_accepted(kind: str) -> None:
    machine = machine_after(*KINDS[kind], is_revised=False)
    for checksums in RELEASED.values():
        record(machine, checksums[kind], entry=0)
        record(machine, checksums[kind], entry=1)


@pytest.mark.parametrize("entry", [0, 1], ids=["result", "state"])
@pytest.mark.parametrize(
    ("kind", "other"),
    [
        ("excluded in typed dict", {"name": "ada", "note": "other"}),
        ("excluded in any", {"user": PrivateModel(name="bob", note="private")}),
        ("excluded in any", {"user": None}),
        ("decimal for float", Decimal("2.5")),
        ("float", Decimal("2.5")),
    ],
)
def test_values_whose_encoding_has_changed_are_still_compared(kind: str, other: Any, entry: int) -> None:
    machine = machine_after(KINDS[kind][0], other)
    with pytest.raises(Diverged):
        record(machine, CURRENT[kind], entry)


@pytest.mark.parametrize("entry", [0, 1], ids=["result", "state"])
@pytest.mark.parametrize(
    ("kind", "other"),
    [("int", 8), ("float", 2), ("optional", None), ("list", [1]), ("typed dict", {"y": 3, "x": 1.5})],
)
def test_other_values_are_compared_with_earlier_releases(kind: str, other: Any, entry: int) -> None:
    machine = machine_after(KINDS[kind][0], other, is_revised=False)
    for checksums in RELEASED.values():
        with pytest.raises(Diverged):
            record(machine, checksums[kind], entry)


def test_an_untyped_result_without_excluded_fields_is_compared_with_earlier_releases() -> None:
    machine = machine_after(Any, {"b": []}, is_revised=False)
    for checksums in RELEASED.values():
        with pytest.raises(Diverged):
            record(machine, checksums["any"], entry=0)


@pydantic.dataclasses.dataclass
class Card:
    number: Annotated[str, pydantic.PlainSerializer(lambda number: "*" + number[-2:], when_used="json")]


def test_an_untyped_result_with_a_json_mask_replays_from_0_12() -> None:
    record(machine_after(dict[str, Any], {"card": Card("4111")}), "5f1ad200 f334adf9", entry=0)


Unresolvable = dataclasses.make_dataclass("Unresolvable", [("a", "Missing")])


@pytest.mark.parametrize(
    ("declared", "value", "released"),
    [
        (list[Any], {"a": PRIVATE}.values(), "d1609d00 b2eb0f6c"),
        (Any, deque([PRIVATE]), "2787a400 b2eb0f6c"),
        (dict[str, Any], MappingProxyType({"a": PRIVATE}), "45e79f00 59497417"),
        (Any, Unresolvable(PRIVATE), "2787a400 59497417"),
    ],
)
def test_excluded_fields_in_any_container_replay_from_0_5(declared: Any, value: Any, released: str) -> None:
    record(machine_after(declared, value, is_revised=False), released, entry=0)


@rpcfw.raft.replicated
@rpcfw.service
class Prices:
    count: int = 0

    async def price(self) -> float:
        return Decimal("1.5")

    @rpcfw.raft.reads
    async def view(self) -> int:
        return self.count


def test_only_the_checksums_of_entries_without_the_note_are_adapted() -> None:
    @simulated(3)
    async def play(cluster):
        with logged_without(REVISED):
            await cluster.deploy(Prices)
            await cluster.call("price")
        await asyncio.sleep(1.5)
        assert adapt.call_count == 3
        await cluster.call("price")
        assert adapt.call_count == 3

    with mock.patch.object(EarlierChecksums, "adapt", return_value=UNKNOWN) as adapt:
        play()
