"""Servers, the console and the command line follow their token files."""

import asyncio

import pytest

import rpcfw
from rpcfw._cli.bench import generator
from rpcfw._cli.bench.load import LoadPlan
from rpcfw._cli.metadata import read_metadata
from rpcfw.auth import bearer_token, followed_file
from rpcfw.generic import schema_from
from rpcfw.telemetry.statistics import Statistics, StatisticsService
from tests.cli.console.services import ADMIN, STATISTICS, Orders, console_at, listing, state_where

NEW = "rotated-0123456789abcdef"


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(followed_file, "_CHECK_INTERVAL_S", 0)
    (tmp_path / "token").write_text(STATISTICS)
    return tmp_path / "token"


def bearer(token):
    return {"authorization": f"Bearer {token}"}


async def test_a_server_accepts_only_the_last_valid_token(file):
    async with (
        rpcfw.serve(Orders(), observers=[Statistics(file)]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        stub = client.stub(StatisticsService)
        for text in (NEW, "", "short"):
            file.write_text(text)
            assert await rpcfw.with_options(stub, metadata=bearer(NEW)).read()
            for wrong in (STATISTICS, "", "short"):
                with pytest.raises(rpcfw.RpcError, match="missing or wrong"):
                    await rpcfw.with_options(stub, metadata=bearer(wrong)).read()


@pytest.mark.slow
async def test_the_console_follows_both_tokens_and_keeps_them_apart(file):
    async with (
        rpcfw.serve(Orders(), observers=[Statistics(NEW)]) as server,
        console_at(listing(file.parent, {"shop.Orders": [str(server.endpoint)]}), file.parent) as web,
    ):
        file.with_name("statistics.token").write_text(NEW)
        await state_where(web, lambda state: state["services"][0]["rate"] is not None)
        for stored, sent, status in [(NEW * 2, ADMIN, 401), ("", NEW * 2, 200), (NEW, NEW, 403)]:
            file.with_name("admin.token").write_text(stored)
            assert (await web.post("Console/unlock", json={}, headers=bearer(sent))).status_code == status


async def test_metadata_follows_its_files(file):
    values = read_metadata([f"key=@{file}"], file).values
    for text in (NEW, ""):
        file.write_text(text)
        assert values == bearer(NEW) | {"key": NEW}


async def test_a_running_benchmark_sends_the_new_token(file, monkeypatch):
    monkeypatch.setattr(generator, "_TOKEN_INTERVAL_S", 0.001)

    class Rotating(Orders):
        async def ping(self) -> None:
            file.write_text(NEW)
            if bearer_token(rpcfw.current_call()) == NEW:
                load.stop()

    async with rpcfw.serve(Rotating()) as server, rpcfw.connect(server.endpoint) as client:
        schema, metadata = await schema_from(client, "shop.Orders"), read_metadata([], file).values
        target = generator.BenchTarget(str(server.endpoint), schema, "ping", {}, metadata)
        async with (
            asyncio.timeout(30),
            generator.Generator(target, LoadPlan(in_flight=1, seconds=60)) as load,
        ):
            await load.warm_up(60)
    assert load.stopped
