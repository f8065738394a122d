"""The client reference shows a working way to reach each async feature from synchronous code."""

import functools
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import naming
from rpcfw.files import read_file, write_file
from rpcfw.generic import generic_stub, services_of
from tests.docs.pages import ROOT, blocks_of

PAGE = ROOT / "docs/reference/clients.md"
SECTION = PAGE.read_text(encoding="utf-8").partition("### Async and blocking APIs")[2].partition("\n### ")[0]


@rpcfw.service("shop.Stock")
class Stock:
    async def left(self, sku: str) -> int:
        return 3

    async def skus(self) -> AsyncIterator[str]:
        yield "tea"

    async def upload(self, pieces: AsyncIterator[bytes]) -> int:
        return sum([len(piece) async for piece in pieces])

    async def download(self) -> AsyncIterator[bytes]:
        yield b"tea,3"


@pytest.mark.parametrize("cls", [rpcfw.Client, rpcfw.Server])
def test_the_comparison_has_every_public_name(cls):
    public = {name for name in dir(cls) if not name.startswith("_")}
    assert public - set(re.findall(r"(\w+)`", SECTION)) == set()


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with rpcfw.blocking.serve(Stock()) as server, rpcfw.blocking.connect(server.endpoint) as client:
        yield client


def test_the_examples_run(client):
    names = {"client": client, "Stock": Stock, "write_file": write_file, "functools": functools}
    for block in blocks_of(PAGE):
        if block.text in SECTION:
            exec(block.text, names)
    assert (names["size"], names["counts"]) == (5, [3, 3])
    assert Path("copy.csv").read_bytes() == b"tea,3"
    assert client.stub(Stock).upload(read_file("copy.csv")) == 5


def test_generic_stubs_and_the_state_of_a_client_are_reached_through_run(client):
    async def inspect():
        generic = await generic_stub(client.client, "shop.Stock")
        assert await generic.call("left", sku="tea") == 3
        assert [sku async for sku in generic.stream("skus")] == ["tea"]
        assert await services_of(client.client)
        client.client.watch(Stock)
        return len(client.client.nodes), len(client.client.channels), dict(client.client.event_counts)

    assert client.run(inspect) == (1, 1, {})


def test_a_subscription_can_be_read_in_several_runs(client):
    async def subscribe():
        events = client.client.stub(Stock).skus()
        await rpcfw.wait_started(events)
        return events

    async def next_event():
        return await anext(events, None)

    events = client.run(subscribe)
    assert [client.run(next_event), client.run(next_event)] == ["tea", None]


def test_a_registry_is_reached_through_run(client):
    async def list_services():
        registry = rpcfw.open_registry(f"rpcfw://127.0.0.1:{server.endpoint.port}")
        try:
            return await registry.services()
        finally:
            await registry.close()

    with rpcfw.blocking.BlockingServer(naming.serve("tcp://127.0.0.1:0")) as server:
        assert client.run(list_services) == frozenset()
