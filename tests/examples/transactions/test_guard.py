"""The branch guard applies each call and command at most once, despite reordering and duplicates."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
from examples.transactions import guard
from examples.transactions.contract import Refused, Status
from examples.transactions.database import Database, SqliteDatabase, Tables
from examples.transactions.guard import Closed
from examples.transactions.participant import BranchDatabase, Participant
from examples.transactions.pruning import PAUSE_S, Pruning
from examples.transactions.scheme import Action, Scheme
from examples.transactions.shop import coordinated_saga as saga
from examples.transactions.shop import coordinated_tcc as tcc
from examples.transactions.shop import tables
from rpcfw.testing import Simulation, simulate

KEEP_S = 10 * PAUSE_S


class Stock:
    """The stock of one scheme, called without a network."""

    def __init__(self, database: Database, shop: Any) -> None:
        self.database = BranchDatabase(database)
        service = shop.Stock(self.database)
        self._participant = Participant(self.database, service)
        self._method = next(
            method for method in rpcfw.spec_of(service).methods.values() if method.marker(Scheme)
        )
        self._frozen = 2 if shop is tcc else 0

    async def call(self, gid: str) -> bool:
        """Take two packets of tea, or reserve them. Returns whether that was accepted."""
        scheme = self._method.marker(Scheme)
        assert scheme is not None

        def work(rows: Tables) -> int:
            return tables.change_stock(rows, "tea", available=-2, frozen=self._frozen)

        try:
            price = await scheme.run(
                Action(gid, "1", self._method, arguments=("tea", 2)), self.database.resource, work
            )
        except Closed:
            return False
        return bool(price == 300)

    async def act(self, gid: str, action: str) -> bool:
        """Send an action to the branch and return whether it was performed."""
        try:
            await asyncio.create_task(
                self._participant.act(gid, "1", self._method.path, action)
            )  # as a server
        except Refused:
            return False
        return True

    async def amounts(self) -> tuple[int, int]:
        """Return the available and frozen amounts."""
        query = "SELECT available, frozen FROM stock WHERE sku = 'tea'"
        [(available, frozen)] = await self.database.transact(lambda rows: rows.rows(query))
        return available, frozen


@contextlib.asynccontextmanager
async def stock_of(shop: Any) -> AsyncIterator[Stock]:
    """A stock with 10 packets of tea."""
    database = SqliteDatabase(":memory:", tables.STOCK)
    try:
        await database.transact(lambda rows: tables.fill_stock(rows, 10))
        yield Stock(database, shop)
    finally:
        await database.close()


@pytest.mark.parametrize(
    ("shop", "end"),
    [(tcc, "confirm"), (tcc, "cancel"), (saga, "compensate")],
    ids=["confirm", "cancel", "saga"],
)
async def test_calls_and_their_ends_in_any_order_and_twice_have_one_effect(shop: Any, end: str) -> None:
    for number, order in enumerate(sorted(set(itertools.permutations(["call", "call", end, end])))):
        gid = f"{shop.__name__.rpartition('.')[2]}-{number}"
        async with stock_of(shop) as stock:
            done = [await (stock.call(gid) if event == "call" else stock.act(gid, event)) for event in order]
            comes_first = order[0] == "call"
            assert await stock.amounts() == ((8 if comes_first and end == "confirm" else 10), 0), order
        for event, is_done in zip(order, done, strict=True):
            # A call after the branch has ended is rejected, as is a confirmation without a reservation.
            assert is_done is (comes_first or event in {"cancel", "compensate"}), order


class Unfinished:
    """A coordinator with one transaction that does not end."""

    def __init__(self, *gids: str) -> None:
        self._gids = gids

    async def unfinished(self) -> list[Status]:
        return [Status(gid, "committed", False, {}) for gid in self._gids]


def test_guard_rows_go_when_no_duplicate_can_need_them(monkeypatch: pytest.MonkeyPatch) -> None:
    async def wait(_: Simulation) -> None:
        monkeypatch.setattr(guard, "now", asyncio.get_running_loop().time)
        coordinator: Any = Unfinished("tcc-stuck")
        query = "SELECT DISTINCT gid FROM branch_actions ORDER BY gid"
        async with stock_of(tcc) as stock, Pruning(stock.database, coordinator, keep_s=KEEP_S):
            for gid in ("tcc-over", "tcc-stuck"):
                assert await stock.call(gid)
            assert await stock.act("tcc-over", "confirm")
            await asyncio.sleep(KEEP_S - 1.0)
            assert await stock.call("tcc-over")  # a duplicate, which does nothing
            assert await stock.amounts() == (6, 2)
            await asyncio.sleep(2 * PAUSE_S)
            assert await stock.database.transact(lambda rows: rows.rows(query)) == [("tcc-stuck",)]
            assert not await stock.act("tcc-over", "confirm")
            assert await stock.act("tcc-stuck", "confirm")
            assert await stock.amounts() == (6, 0)

    simulate(wait)


def test_guard_rows_are_kept_until_all_unfinished_transactions_are_known(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def wait(_: Simulation) -> None:
        monkeypatch.setattr(guard, "now", asyncio.get_running_loop().time)
        coordinator: Any = Unfinished(*(f"tcc-{number}" for number in range(1000)))
        async with stock_of(tcc) as stock, Pruning(stock.database, coordinator, keep_s=PAUSE_S):
            assert await stock.call("tcc-1001")
            await asyncio.sleep(4 * PAUSE_S)
            assert await stock.act("tcc-1001", "confirm")

    simulate(wait)
