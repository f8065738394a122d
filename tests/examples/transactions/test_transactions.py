"""In each scheme, the outcome that the shop reports to a customer matches its databases."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import rpcfw
from examples import transactions
from examples.transactions.context import ID, Transactions, identified, new_gid
from examples.transactions.contract import Aborted, Coordinator, OutcomeUnknown, TooLate
from examples.transactions.coordinator import Coordinator as CoordinatorServer
from examples.transactions.database import Tables, sqlite
from examples.transactions.guard import Guard
from examples.transactions.log import DatabaseLog
from examples.transactions.machine import Resume
from examples.transactions.redo import Redo
from examples.transactions.shop.contract import NotEnoughMoney, SoldOut
from examples.transactions.shop.customers import buy
from examples.transactions.shop.servers import LIBRARY, SCHEMES, SHOPS
from rpcfw import transactions as tx
from rpcfw.testing import Simulation, simulate
from rpcfw.transactions.coordinator import delivery
from tests.sim.transactions import payments
from tests.sim.transactions.shop import (
    CENTS,
    CRASH_POINTS,
    CRASH_POINTS_OF,
    PIECES,
    SELDOM,
    URLS,
    World,
    play,
)

pytestmark = pytest.mark.scenarios

ONCE = Guard.once
COMMIT, DECIDE = Transactions._commit, CoordinatorServer.decide
shops = pytest.mark.parametrize("shop", SHOPS.values(), ids=SHOPS)


@pytest.mark.slow_cases
@shops
def test_an_order_changes_all_three_databases_or_none(shop: Any) -> None:
    async def buy(simulation: Simulation) -> None:
        world = World(simulation, has_library=shop in LIBRARY.values())
        async with rpcfw.connect(URLS["orders"]) as client:
            orders = client.stub(shop.Orders)
            world.told.bought.add(await orders.place_order("ada", "tea", 2))
            with pytest.raises(SoldOut):
                await orders.place_order("ada", "tea", PIECES)
            with pytest.raises(NotEnoughMoney):
                await orders.place_order("ada", "coffee", CENTS // 500 + 1)
        await world.settle()
        world.check()
        assert len(world.rows("orders", "SELECT * FROM orders")) == 1

    simulate(buy)


@pytest.mark.long_cases
@pytest.mark.slow
@shops
@pytest.mark.seeds(2)
async def test_money_is_conserved_after_crashes_and_late_calls(simulation: Simulation, shop: Any) -> None:
    told = await play(simulation, shop, orders=5)
    assert told.bought


def test_servers_end_at_each_crash_point_that_the_code_names() -> None:
    files = [file for package in (transactions, tx) for file in Path(package.__file__).parent.rglob("*.py")]
    named = {name for file in files for name in re.findall(r'crash_point\("(.+?)"\)', file.read_text())}
    played = {
        name for of in (CRASH_POINTS, *CRASH_POINTS_OF.values()) for names in of.values() for name in names
    }
    assert named == played | {*payments.POINTS} | {*SELDOM} - {
        name for name in SELDOM if name.startswith("sqlite")
    }


def every_time(self: Guard, action: str, work: Callable[[Tables], Any], arguments: str = "[]") -> Any:
    """The guard, but for duplicates."""
    ONCE(self, action, lambda _: None, arguments)
    return work(self._tables)


def not_closing(self: Guard, action: str) -> str | None:
    """The guard, but for calls that come after they were undone."""
    query = "SELECT arguments FROM branch_actions WHERE gid = ? AND branch = ? AND action = ?"
    rows = self._tables.rows(query, *self._branch, action)
    return rows[0][0] if rows else None


@pytest.mark.parametrize(
    ("scheme", "owner", "name", "mutant"),
    [
        ("tcc-coordinated", Guard, "once", every_time),
        ("tcc-coordinated", Guard, "close", not_closing),
        ("saga-coordinated", Guard, "close", not_closing),
        ("messages", Guard, "once", every_time),
        ("2pc", Redo, "prepare", lambda *_: True),
        ("tcc-coordinated", sqlite, "SETTINGS", ("journal_mode = WAL", "synchronous = OFF")),
    ],
    ids=[
        "duplicates",
        "late calls",
        "calls after their compensation",
        "messages twice",
        "promises without a lock",
        "no sync",
    ],
)
@pytest.mark.long
def test_money_is_not_conserved_without_the_guard_or_syncing(
    scheme: str, owner: Any, name: str, mutant: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, name, mutant)
    with pytest.raises(AssertionError):
        for seed in range(20):
            simulate(lambda simulation: play(simulation, SHOPS[scheme]), seed=seed)


def test_an_order_that_cannot_begin_is_unknown_as_the_same_call_may_come_again() -> None:
    async def order(simulation: Simulation) -> None:
        world = World(simulation)
        async with rpcfw.connect(URLS["orders"], middleware=[identified("tcc-coordinated")]) as client:
            orders = client.stub(SHOPS["tcc-coordinated"].Orders)
            await simulation.crash("coordinator")
            with pytest.raises(OutcomeUnknown) as unknown:
                await orders.place_order("ada", "tea", 2)
            await simulation.restart("coordinator")
            again = rpcfw.with_options(orders, metadata={ID: unknown.value.gid})
            assert await again.place_order("ada", "tea", 2) == unknown.value.gid
        world.told.unknown.add(unknown.value.gid)
        await world.settle()
        world.check()

    simulate(order)


async def failing_when_unknown(self: Transactions, gid: str, timeout_s: float) -> Any:
    """The end of a transaction, in which no answer is a no."""
    try:
        return await COMMIT(self, gid, timeout_s)
    except OutcomeUnknown:
        raise Aborted(gid, "the coordinator does not answer") from None


@pytest.mark.parametrize("is_mutant", [False, True], ids=["unknown", "unknown taken for a failure"])
def test_a_commit_whose_reply_is_lost_is_not_reported_as_failed(
    is_mutant: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lose(self: CoordinatorServer, gid: str, commit: bool) -> Any:
        await DECIDE(self, gid, commit)
        raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the answer is lost")

    async def order(simulation: Simulation) -> None:
        world = World(simulation)
        async with rpcfw.connect(URLS["orders"], middleware=[identified("tcc-coordinated")]) as client:
            await buy(client.stub(SHOPS["tcc-coordinated"].Orders), simulation.rng, world.told)
        await world.settle()
        world.check()
        assert len(world.told.unknown) == 1

    monkeypatch.setattr(CoordinatorServer, "decide", lose)
    if is_mutant:
        monkeypatch.setattr(Transactions, "_commit", failing_when_unknown)
    with pytest.raises(AssertionError, match="was not confirmed") if is_mutant else contextlib.nullcontext():
        simulate(order)


def test_a_reservation_outside_of_a_transaction_is_rejected() -> None:
    async def reserve(simulation: Simulation) -> None:
        World(simulation)
        async with rpcfw.connect(URLS["stock"]) as client:
            await client.stub(SHOPS["tcc-coordinated"].Stock).reserve("tea", 1)

    with pytest.raises(rpcfw.RpcError, match="for transactions only"):
        simulate(reserve)


def test_a_transaction_in_which_a_call_failed_is_not_committed() -> None:
    async def go_on(simulation: Simulation) -> None:
        world = World(simulation)
        async with rpcfw.connect(URLS["coordinator"]) as asked:
            transaction = Transactions(asked.stub(Coordinator))
            async with rpcfw.connect(URLS["stock"], middleware=[transaction.enlist]) as client:
                stock = client.stub(SHOPS["tcc-coordinated"].Stock)
                with pytest.raises(Aborted, match="SoldOut"):
                    async with transaction("tcc"):
                        await stock.reserve("tea", 1)
                        with contextlib.suppress(SoldOut):
                            await stock.reserve("coffee", PIECES + 1)
        await world.settle()
        world.check()

    simulate(go_on)


def test_a_coordinator_whose_log_was_taken_over_decides_nothing() -> None:
    async def take_over(simulation: Simulation) -> None:
        world = World(simulation)
        async with rpcfw.connect(URLS["coordinator"]) as client:
            old = client.stub(Coordinator)
            await old.begin("tcc-1", 5.0)
            async with CoordinatorServer(
                DatabaseLog(await world.database("coordinator")), {}, [*SCHEMES]
            ) as new:
                with pytest.raises(rpcfw.RpcError, match="taken over"):
                    await old.decide("tcc-1", True)
                with pytest.raises(rpcfw.RpcError, match="taken over"):
                    await old.begin("tcc-2", 5.0)
                assert await new.decide("tcc-1", False) == "aborted"
                with pytest.raises(TooLate):
                    await new.enlist("tcc-1", "a", "tcc.Stock/reserve")

    simulate(take_over)


def test_a_branch_that_fails_again_and_again_waits_for_an_operator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "RETRY_S", 10.0)

    async def fail(*_: Any) -> None:
        raise ValueError("a mistake")

    async def buy(simulation: Simulation) -> None:
        world = World(simulation)
        async with rpcfw.connect(URLS["orders"]) as client, rpcfw.connect(URLS["coordinator"]) as asked:
            coordinator = asked.stub(Coordinator)
            with monkeypatch.context() as patch:
                patch.setattr(SHOPS["tcc-coordinated"].Stock, "take", fail)
                number = await client.stub(SHOPS["tcc-coordinated"].Orders).place_order("ada", "tea", 2)
                world.told.bought.add(number)
                await asyncio.sleep(60.0)
                status = await coordinator.status(number)
                assert (status.outcome, status.is_over, [*status.troubles]) == (
                    "committed",
                    False,
                    ["tcc.Stock/reserve"],
                )
            await coordinator.resume(number, "the mistake is fixed")
            assert (await coordinator.status(number, until_over=True)).troubles == {}
            events = [entry.event for entry in await coordinator.history(number)]
            assert Resume("the mistake is fixed") in events
        world.check()

    simulate(buy)


def test_a_caller_whose_deadline_has_passed_can_ask_for_the_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    shop = SHOPS["tcc-coordinated"]

    async def buy(simulation: Simulation) -> None:
        world = World(simulation)
        async with (
            rpcfw.connect(
                URLS["orders"], middleware=[identified("tcc-coordinated")], timeout_s=2.0
            ) as client,
            rpcfw.connect(URLS["coordinator"]) as asked,
        ):
            orders, coordinator = client.stub(shop.Orders), asked.stub(Coordinator)
            commit = Transactions._commit
            with monkeypatch.context() as patch:

                async def hang(self: Transactions, gid: str, timeout_s: float) -> Any:
                    await commit(self, gid, timeout_s)
                    await asyncio.sleep(10.0)

                patch.setattr(Transactions, "_commit", hang)
                with pytest.raises(OutcomeUnknown) as unknown:
                    await orders.place_order("ada", "tea", 2)
            number = unknown.value.gid
            assert await coordinator.outcome(number) == "committed"
            again = rpcfw.with_options(orders, metadata={ID: number})
            with pytest.raises(OutcomeUnknown):  # the same order, which is not placed twice
                await again.place_order("ada", "tea", 2)
            never = new_gid("tcc-coordinated")
            assert await coordinator.outcome(never) == "aborted"
            with pytest.raises(OutcomeUnknown):  # it has come too late
                await rpcfw.with_options(orders, metadata={ID: never}).place_order("ada", "tea", 2)
            with pytest.raises(rpcfw.RpcError, match=r"does not begin .* call new_gid\('tcc-coordinated'\)"):
                await rpcfw.with_options(orders, metadata={ID: "mine"}).place_order("ada", "tea", 2)
        world.told.bought.add(number)
        await world.settle()
        world.check()

    simulate(buy)
