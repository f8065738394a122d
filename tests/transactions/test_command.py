"""`rpcfw transactions`."""

import asyncio
import json
import subprocess
import sys

import pytest

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions._held import held_steps
from rpcfw.transactions._store import new_id
from tests.transactions.shop import App, Order, Shop, eventually, raising

pytestmark = pytest.mark.slow


async def command(*arguments, group="transactions"):
    line = [sys.executable, "-m", "rpcfw", group, *arguments]
    return await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, check=False)


async def test_stuck_transactions_are_listed_resumed_and_abandoned(tmp_path):
    url = f"sqlite:///{tmp_path}/test.db"
    async with App(url, tmp_path, retry_s=0.01) as app:
        app.service.hooks["refund"] = raising(OSError("closed \x1b[31m"))
        for id in ("a", "b"):
            async with app.aborted(id=id):
                await app.stub.pay(Order(cents=30))
            assert (await app.wait(id)).is_stuck
        async with app.transactions.begin() as db:
            await app.transactions.send(db, tx.Topic("sold", int), 1, key="tea")
        listed = json.loads((await command("list", "-d", url, "--json")).stdout)
        assert [(each["id"], each["error"]) for each in listed] == [
            (id, "Shop/pay: OSError: closed ?[31m") for id in "ab"
        ]
        assert "aborted, stuck" in (await command("show", "a", "-d", url)).stdout
        assert json.loads((await command("outbox", "-d", url, "--json")).stdout)[0]["key"] == "tea"
        app.service.hooks.clear()
        await command("resume", "a", "-d", url)
        await command("abandon", "b", "--reason", "refunded by hand", "-d", url)

        async def are_finished():
            return all([(await app.transactions.status(id)).is_finished for id in "ab"])

        await eventually(are_finished)
        assert await app.value() == 70
        assert "has not started" in (await command("show", "c", "-d", url)).stderr


async def test_missing_database_is_not_created(tmp_path):
    result = await command("list", "-d", f"sqlite:///{tmp_path}/typo.db")
    assert (result.returncode, "does not exist" in result.stderr, [*tmp_path.iterdir()]) == (1, True, [])


async def test_a_reservation_without_a_transaction_is_listed_and_can_be_cancelled(file, tmp_path):
    async with App(file, tmp_path) as app:
        branch = new_id()
        forgotten = {"saga-id": "order 17", "saga-step": f"reservation {branch}"}
        async with rpcfw.connect(app.address) as client:
            await rpcfw.with_options(client.stub(Shop), metadata=forgotten).hold(30)
        assert "order 17" in (await command("list", "-d", file)).stdout
        [held] = json.loads((await command("held", "-d", file, "--json")).stdout)
        assert (held["id"], held["branch"], held["parameters"]) == ("order 17", branch, ["cents"])
        assert held["method"] == "Shop/hold"
        arguments = "id=order 17", f"branch={branch}", "step=Shop/hold", "action=undo"
        undone = await command(app.address, "Shop.Transactions/act", *arguments, group="call")
        assert await app.value() == 100, undone.stderr
        assert await held_steps(app.store) == []
