"""One service with two workers uses a dependency, a callback, HTTP, gRPC, a saga, configuration and authentication."""

import asyncio
import contextlib
import os
import runpy
import shutil
import signal
import sqlite3
from pathlib import Path

import httpx
import pytest

import rpcfw
from examples.ports import free_port
from rpcfw.auth import BearerToken
from tests.cli.conftest import TIMEOUT_S
from tests.cli.test_workers import serving


class Buyer:
    def __init__(self, decide):
        self.decide = decide

    async def confirm(self, price: int, worker: int) -> bool:
        return self.decide(worker)


async def until_equal(call, expected):
    async with asyncio.timeout(TIMEOUT_S):
        while await call() != expected:
            await asyncio.sleep(0.05)


@pytest.mark.slow
async def test_sagas_work_over_all_protocols_and_survive_a_reload_and_a_killed_worker(
    folder, start, monkeypatch
):
    shutil.copy(Path(__file__).with_name("combined_shop.py"), "shop.py")
    (folder / "shop.toml").write_text("price = 3\n")
    with contextlib.closing(sqlite3.connect("shop.db")) as database:
        database.executescript("CREATE TABLE stock (units INTEGER); INSERT INTO stock VALUES (10)")
    address = f"127.0.0.1:{free_port()}"  # the service calls itself, so it needs its port before it starts
    monkeypatch.setenv("SHOP_URL", url := f"tcp://{address}")
    running = start(*f"run shop.py --listen {url} --workers 2 --http --grpc --config shop.toml".split())
    shop = runpy.run_path("shop.py")
    await asyncio.to_thread(serving, running, 2)

    login = [BearerToken("secret")]
    async with (
        rpcfw.connect(url, middleware=login) as native,
        rpcfw.connect(f"grpc://{address}", middleware=login) as grpc,
        httpx.AsyncClient(
            base_url=f"http://{address}/shop.Orders", trust_env=False, timeout=TIMEOUT_S
        ) as web,
    ):
        orders = native.stub(shop["Orders"])
        assert (await web.post("/buy", json={"number": "http"})).status_code == 401
        web.headers["Authorization"] = "Bearer secret"
        assert (await web.post("/buy", json={"number": "http"})).json() == 3
        assert await grpc.stub(shop["Orders"]).buy("grpc") == 3
        await orders.offer("accepted", Buyer(lambda worker: True))
        assert await orders.units() == 7

        async def status():
            return (await web.post("/price", json={})).status_code

        rule = '[rpcfw.rules.services."shop.Orders/price"]\nrate_limit = { rate_per_s = 0.01, burst = 1 }\n'
        (folder / "shop.toml").write_text("price = 5\n")
        await until_equal(orders.price, 5)
        (folder / "shop.toml").write_text("price = 5\n" + rule)
        await until_equal(status, 429)

        with pytest.raises(rpcfw.RpcError, match="UNAVAILABLE"):
            await orders.offer("killed", Buyer(lambda worker: os.kill(worker, signal.SIGKILL) or False))
    async with rpcfw.connect(url, middleware=login) as native:
        orders = native.stub(shop["Orders"])
        await until_equal(orders.units, 7)  # the other worker has compensated the step
    running.signal(signal.SIGTERM)
    assert await asyncio.to_thread(running.code) == 0
    assert "Traceback" not in running.text
    assert "rpcfw call shop.Orders." in running.text, "the example call must not be a step"
