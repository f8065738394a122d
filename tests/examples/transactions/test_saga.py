"""Sagas: the order of compensations, steps after the commit and a failing compensation."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import rpcfw
from examples.transactions.context import Transactions
from examples.transactions.contract import Aborted, Coordinator
from examples.transactions.machine import (
    Abandon,
    Answer,
    Decide,
    Enlist,
    Event,
    Expire,
    Resume,
    State,
    advance,
)
from examples.transactions.schemes.saga import RETRIABLE, Saga, saga
from examples.transactions.shop import coordinated_saga as shop
from rpcfw.testing import Simulation, simulate
from rpcfw.transactions.coordinator import delivery
from tests.sim.transactions.shop import URLS, World

STEPS = (
    Enlist("a", "shop.Stock/take"),
    Enlist("b", "shop.Accounts/pay"),
    Enlist("c", "shop.Orders/write", RETRIABLE),
)


def played(*events: Event) -> tuple[State, list[str]]:
    """Apply three steps and the events. Return the state and the actions sent to branches."""
    state, told = State("saga-1", 5.0), []
    for event in (*STEPS, *events):
        state, messages = advance(Saga, state, event)
        told += [f"{message.action} {message.branch}" for message in messages]
    return state, told


def test_steps_are_compensated_one_by_one_the_last_first() -> None:
    assert played(Expire())[1] == ["compensate c"]
    done = [Answer(name, "compensate") for name in "cba"]
    state, told = played(Decide(False), *done)
    assert (state.is_over, told) == (True, ["compensate c", "compensate b", "compensate a"])


def test_a_commit_is_sent_only_to_retriable_steps() -> None:
    state, told = played(Decide(True))
    assert (state.is_over, told) == (False, ["complete c"])
    assert played(Decide(True), Answer("c", "complete"))[0].is_over


def test_a_stuck_compensation_does_not_block_the_others() -> None:
    events = [Decide(False), Answer("c", "compensate"), Answer("b", "compensate", "a mistake")]
    state, told = played(*events, Answer("a", "compensate"))
    assert (state.is_over, told) == (False, ["compensate c", "compensate b", "compensate a"])
    assert [message.branch for message in advance(Saga, state, Resume())[1]] == ["b"]
    assert advance(Saga, state, Abandon("paid back in cash"))[0].is_over


def test_a_step_is_either_compensated_or_retried() -> None:
    with pytest.raises(ValueError, match="set only one of"):
        saga(compensate="give_back", retriable=True)


@pytest.mark.slow_cases
@pytest.mark.parametrize("ends_by", ["resume", "abandon"])
def test_a_poison_compensation_waits_for_an_operator(ends_by: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "RETRY_S", 10.0)

    async def fail(*_: Any) -> None:
        raise ValueError("a mistake")

    async def buy(simulation: Simulation) -> None:
        world = World(simulation)
        async with rpcfw.connect(URLS["coordinator"]) as asked:
            coordinator = asked.stub(Coordinator)
            transaction = Transactions(coordinator)
            with monkeypatch.context() as patch:
                patch.setattr(shop.Accounts, "refund", fail)
                async with (
                    rpcfw.connect(URLS["stock"], middleware=[transaction.enlist]) as stock,
                    rpcfw.connect(URLS["accounts"], middleware=[transaction.enlist]) as accounts,
                ):
                    with pytest.raises(Aborted):
                        async with transaction("saga") as gid:
                            await asyncio.gather(  # steps may run side by side
                                stock.stub(shop.Stock).take("tea", 2),
                                accounts.stub(shop.Accounts).pay("ada", 600),
                            )
                            raise Aborted(gid, "changed my mind")
                await asyncio.sleep(60.0)
            [status] = await coordinator.unfinished()
            assert [*status.troubles] == ["saga.Accounts/pay"]
            assert world.rows("stock", "SELECT available FROM stock WHERE sku = 'tea'") == [(30,)]
            async with rpcfw.connect(URLS["orders"]) as client:  # other orders are not blocked
                await client.stub(shop.Orders).place_order("ben", "coffee", 1)
            await getattr(coordinator, ends_by)(status.gid, "the mistake is fixed")
            await coordinator.status(status.gid, until_over=True)
        cents = 10_000 if ends_by == "resume" else 9_400
        assert world.rows("accounts", "SELECT available FROM accounts WHERE owner = 'ada'") == [(cents,)]

    simulate(buy)
