"""The current version finds the registrations of every release, and the latest release can read the current ones."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from rpcfw import open_registry
from rpcfw._core.endpoint import hashed_address
from rpcfw.registry.zeroconf.records import query_ports_in
from tests.released.holdings import MULTICAST, SERVER, NetworkHoldings, Place, places, registered
from tests.released.releases import LATEST, RELEASES

pytestmark = pytest.mark.integration

STORED = [release / "stored" for release in RELEASES if (release / "stored" / "redis.json").exists()]
LEASE_MS = 10_000


@pytest.mark.parametrize("stored", STORED, ids=lambda stored: stored.parent.name)
async def test_a_registration_written_by_the_release_is_found(stored: Path) -> None:
    async with places(stored) as all_places:
        for place in all_places:
            assert await restored(place, stored / place.file) == SERVER


@pytest.mark.parametrize(
    "sample",
    [path for release in RELEASES for path in release.glob("stored/zeroconf_wildcard.json")],
    ids=lambda path: path.parts[-3],
)
async def test_an_announcement_names_its_host_for_hashing_and_its_query_port(sample: Path) -> None:
    found = await restored(NetworkHoldings(), sample)
    assert (found.endpoint.address, hashed_address(found.endpoint)) == (
        "tcp://127.0.0.1:7001",
        "tcp://127.0.0.2:7001",
    )
    txt = txt_in(json.loads(sample.read_text())["packet"])
    assert query_ports_in(txt) == {MULTICAST[1], int(txt.partition(b"queryport=")[2])}


async def restored(place: Place, sample: Path) -> Any:
    """Put a sample into a registry, and return the registration that a client finds there."""
    held = json.loads(sample.read_text())
    registry = open_registry(place.url)
    looking = asyncio.create_task(found_at(registry))
    while not looking.done():
        await place.restore(held)  # servers repeat their announcements
        await asyncio.wait([looking], timeout=0.2)
    await registry.close()
    return await looking


async def found_at(registry: Any) -> Any:
    async for snapshot in registry.watch("shop.Orders"):
        if snapshot:
            (registration,) = snapshot
            return registration
    raise AssertionError("the watch has ended")


async def test_a_current_registration_has_every_field_that_the_latest_release_reads() -> None:
    stored = LATEST / "stored"
    async with places(stored) as all_places:
        for place in all_places:
            async with registered(place.url):
                held = await place.dump()
            assert not missing(json.loads((stored / place.file).read_text()), held)


def missing(old: Any, new: Any, where: str = "") -> list[str]:
    """Return the old data missing from the new, ignoring random values and timestamps."""
    if type(old) is not type(new):
        return [f"{where}: {new!r}"]
    if isinstance(old, Mapping):
        gone = [f"{where}: {name} is missing" for name in old if name not in new]
        return gone + [
            one for name in old.keys() & new for one in missing(old[name], new[name], f"{where} {name}")
        ]
    if where.endswith("epoch"):
        return []
    if where.endswith("packet"):
        return [f"{where}: {fact!r} is missing" for fact in facts(old) - facts(new)]
    if isinstance(old, str) and old.endswith("}"):  # may be prefixed with the owner's name
        (owner, _, told), (new_owner, _, new_told) = old.partition("{"), new.partition("{")
        assert len(owner) == len(new_owner)
        return missing(json.loads("{" + told), json.loads("{" + new_told), where)
    near = isinstance(old, int) and abs(old - new) < LEASE_MS / 2
    return [] if old == new or near else [f"{where}: {new!r}"]


def txt_in(packet: str) -> bytes:
    """Return the TXT record in a packet."""
    data = bytes.fromhex(packet)
    start = data.index(b"\x09txtvers=")
    return data[start : start + int.from_bytes(data[start - 2 : start], "big")]


def facts(packet: str) -> set[bytes]:
    """Return the strings of the TXT record in a packet, without the random number of the query port."""
    txt, found = txt_in(packet), set()
    while txt:
        end = 1 + txt[0]
        found.add(re.sub(rb"^queryport=\d+$", b"queryport", txt[1:end]))
        txt = txt[end:]
    return found
