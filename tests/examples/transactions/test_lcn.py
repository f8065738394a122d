"""The LCN scheme: local transactions that stay open, and crash recovery."""

from __future__ import annotations

import asyncio

import pytest

import rpcfw
from examples.transactions.context import Transactions
from examples.transactions.contract import Coordinator
from examples.transactions.schemes.lcn import Lcn
from examples.transactions.shop import lcn as shop
from examples.transactions.shop.audit import audit
from rpcfw.testing import Simulation, simulate
from tests.sim.transactions.shop import CENTS, PIECES, URLS, World

modes = pytest.mark.parametrize("is_kept", [True, False], ids=["with redo records", "as published"])


@pytest.fixture(autouse=True)
def mode(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """The shop without the option `locks`, where a test is about the scheme as published."""
    if not request.node.callspec.params["is_kept"]:
        for service in (shop.Stock, shop.Accounts, shop.Orders):
            for method in rpcfw.spec_of(service).methods.values():
                marker = method.marker(Lcn)
                if marker is not None:
                    monkeypatch.setattr(marker, "locks", "")


@pytest.mark.slow_cases
@modes
def test_changes_survive_a_crash_after_the_decision_only_with_redo_records(is_kept: bool) -> None:
    async def play(simulation: Simulation) -> None:
        world = World(simulation)
        simulation.crash_at("stock", "branch is to vote or end")
        async with rpcfw.connect(URLS["orders"]) as client:
            number = await client.stub(shop.Orders).place_order("ada", "tea", 2)
        await asyncio.sleep(1.0)
        await simulation.restart("stock")
        await asyncio.sleep(10.0)
        async with rpcfw.connect(URLS["coordinator"]) as client:
            status = await client.stub(Coordinator).status(number)
        assert (status.outcome, status.is_over) == ("committed", is_kept)
        lost = [] if is_kept else ["tea: 30 available, 0 frozen and 2 sold of 30"]
        assert audit(world.rows, PIECES, CENTS) == lost

    simulate(play)


@modes
def test_open_transactions_commit_soon_after_the_coordinator_returns(is_kept: bool) -> None:
    async def play(simulation: Simulation) -> None:
        world = World(simulation)
        async with rpcfw.connect(URLS["coordinator"]) as client:
            coordinator = client.stub(Coordinator)
            transaction = Transactions(coordinator)

            async def restart() -> None:
                await asyncio.sleep(1.0)
                await simulation.restart("coordinator")

            async with rpcfw.connect(URLS["stock"], middleware=[transaction.enlist]) as there:
                stock = there.stub(shop.Stock)
                async with transaction("lcn") as number:
                    assert [await stock.take("tea", 2), await stock.take("coffee", 3)] == [300, 500]
                    assert await stock.take("tea", 4) == 300
                    simulation.crash_at("coordinator", "transactions are written")
                    restarting = asyncio.create_task(restart())
            await coordinator.status(number, until_over=True)
            assert simulation.elapsed_s < 2.5
            await restarting
        assert world.rows("stock", "SELECT available FROM stock ORDER BY sku") == [(27,), (24,)]

    simulate(play)
