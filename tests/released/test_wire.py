"""Replays the bytes of the latest release's clients and servers against the current version."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import rpcfw
from tests.released.conversation import (
    CLIENT,
    RESET,
    SERVER,
    RecordedServer,
    heard_from,
    load,
    play_client,
    scenes_of,
)
from tests.released.releases import LATEST

pytestmark = pytest.mark.both_loops
SCENES = sorted(path.stem for path in LATEST.glob("wire/*.json"))


@pytest.mark.slow_cases
@pytest.mark.parametrize("scene", SCENES)
async def test_a_server_answers_a_client_of_the_release_as_its_own_did(scene: str) -> None:
    scenes = scenes_of(LATEST)
    said = load(LATEST / "wire" / f"{scene}.json")
    shop = scenes.Shop()
    async with scenes.serve(shop) as server:
        answered = await play_client(said, server.endpoint.host, server.endpoint.port)
        while server.running:
            await asyncio.sleep(0)
    recorded = heard_from(said, SERVER)
    cancelled = {frame.stream for who, frame in said if who != SERVER and frame.kind == RESET}
    for stream, before in recorded.items():
        count = len(before.items)
        if stream in cancelled:  # how far it got depends on how its items were batched
            count = min(count, max(1, len(answered[stream].items)))
        assert answered[stream].items[:count] == before.items[:count]
        assert [
            _known(end, old) for end, old in zip(answered[stream].ends, before.ends, strict=True)
        ] == before.ends
        assert answered[stream].is_compressed == before.is_compressed
    scenes.look_after(scene, shop)


def _known(end: Any, old: Any) -> Any:
    """An end without the metadata that the release does not know."""
    if len(end) != 3 or len(old) != 3:
        return end
    flags, metadata, value = end
    return flags, {name: told for name, told in metadata.items() if name in old[1]}, value


@pytest.mark.slow_cases
@pytest.mark.parametrize("scene", SCENES)
async def test_a_client_understands_a_server_of_the_release(scene: str) -> None:
    scenes = scenes_of(LATEST)
    said = load(LATEST / "wire" / f"{scene}.json")
    server = RecordedServer(said)
    async with (
        server.listening() as address,
        rpcfw.connect(address, **scenes.CLIENT_OPTIONS.get(scene, {})) as client,
    ):
        await scenes.SCENES[scene](client)
    if scene in scenes.SAME_REQUESTS:
        for stream, before in heard_from(said, CLIENT).items():
            now = server.received[stream]
            assert (now.arguments, now.items, now.repeated, now.key) == (
                before.arguments,
                before.items,
                before.repeated,
                before.key,
            )
            assert now.is_compressed == before.is_compressed
