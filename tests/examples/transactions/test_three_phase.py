"""Three-phase commit finishes without its coordinator, but can split under a partition."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

import rpcfw
from examples.transactions.active_transactions import ActiveTransactions
from examples.transactions.contract import Coordinator, OutcomeUnknown
from examples.transactions.machine import Answer, Decide, Enlist, Event, Expire, Message, State, advance
from examples.transactions.messenger import Messenger
from examples.transactions.peers import Operational
from examples.transactions.schemes.three_phase import ABORTED, ThreePhase
from examples.transactions.shop import three_phase as shop
from examples.transactions.shop.audit import audit
from examples.transactions.shop.customers import identifies
from rpcfw.testing import Simulation, simulate
from tests.sim.transactions import blackout
from tests.sim.transactions.shop import CENTS, PIECES, URLS, World

CALLS = Enlist("a", "shop.Stock/take"), Enlist("b", "shop.Accounts/pay")
LOCKS = "SELECT locked, is_prepared FROM redo_records"
PARTICIPANTS = ["accounts", "orders", "stock"]


def played(*events: Event) -> tuple[str, str]:
    """Apply two calls and the events. Return the last action sent to branches, and the outcome."""
    state = State("3pc-1", 5.0)
    for event in (*CALLS, *events):
        state, _ = advance(ThreePhase, state, event)
    return state.action, state.outcome


def test_a_commit_needs_the_vote_and_pre_commit_of_every_branch() -> None:
    can = Decide(True), Answer("a", "can_commit"), Answer("b", "can_commit")
    assert played(*can[:2]) == ("can_commit", "open")
    for no in (Answer("b", "can_commit", "no"), Expire(), Decide(False)):
        assert played(*can[:2], no) == ("abort", "aborted")
    assert played(*can, Answer("a", "pre_commit"), Decide(False)) == ("pre_commit", "open")
    assert played(*can, Answer("a", "pre_commit"), Answer("b", "pre_commit")) == ("do_commit", "committed")


def test_after_pre_commit_the_coordinator_adopts_the_participants_outcome() -> None:
    pre = Decide(True), Answer("a", "can_commit"), Answer("b", "can_commit"), Answer("a", "pre_commit")
    for lost in (Expire(), Answer("b", "pre_commit", ABORTED)):
        assert played(*pre, lost) == ("settle", "open")
        assert played(*pre, lost, Expire(), Answer("a", "settle", "a mistake")) == ("settle", "open")
        assert played(*pre, lost, Answer("a", "settle")) == ("do_commit", "committed")
        assert played(*pre, lost, Answer("a", "settle", ABORTED)) == ("abort", "aborted")


def test_a_participant_has_missed_messages_only_if_it_was_down_since_its_first_call() -> None:
    known = Operational()
    known.add("3pc-1", served_at=100.0)  # after a rest
    known.tick(100.3)
    assert "3pc-1" in known
    known.add("3pc-2", served_at=97.0)  # it was paused before it noted the call
    known.tick(100.6)
    assert "3pc-1" not in known
    assert "3pc-2" not in known


def tell_only(patch: pytest.MonkeyPatch, action: str, services: Sequence[str]) -> None:
    """Let messages of this kind reach these services only."""
    tell = Messenger.tell

    async def tell_some(self: Messenger, message: Message, active: ActiveTransactions) -> None:
        service = message.method.partition("/")[0].partition(".")[2]
        if message.action != action or service in services:
            await tell(self, message, active)

    patch.setattr(Messenger, "tell", tell_some)


async def buy(world: World) -> str:
    """Place an order whose outcome is unknown, and return its transaction ID."""
    async with rpcfw.connect(URLS["orders"], middleware=[identifies(shop)]) as client:
        with pytest.raises(OutcomeUnknown) as unknown:
            await client.stub(shop.Orders).place_order("ada", "tea", 2)
    world.told.unknown.add(unknown.value.gid)
    return str(unknown.value.gid)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("action", "told", "outcome"),
    [
        ("can_commit", ["Stock", "Accounts"], "aborted"),
        ("pre_commit", [], "aborted"),
        ("pre_commit", ["Stock"], "committed"),
    ],
    ids=["before PreCommit", "PreCommit is written", "PreCommit is told to one"],
)
def test_participants_finish_the_transaction_if_the_coordinator_dies(
    action: str, told: list[str], outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play(simulation: Simulation) -> None:
        world = World(simulation)
        with monkeypatch.context() as patch:
            tell_only(patch, action, told)
            buying = asyncio.create_task(buy(world))
            await asyncio.sleep(1.0)
            await simulation.crash("coordinator")
        await asyncio.sleep(6.0)
        assert [world.rows(name, LOCKS) for name in ("accounts", "orders", "stock")] == [[], [], []]
        sold = 2 if outcome == "committed" else 0
        assert world.rows("stock", "SELECT available FROM stock WHERE sku = 'tea'") == [(PIECES - sold,)]
        number = await buying
        await simulation.restart("coordinator")
        async with rpcfw.connect(URLS["coordinator"]) as client:
            assert await client.stub(Coordinator).outcome(number) == outcome
        await world.settle()
        world.check()

    simulate(play)


def test_a_partition_in_the_middle_of_pre_commit_splits_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def play(simulation: Simulation) -> None:
        world = World(simulation)
        with monkeypatch.context() as patch:
            tell_only(patch, "pre_commit", ["Stock"])
            buying = asyncio.create_task(buy(world))
            await asyncio.sleep(1.0)
            simulation.partition(["stock"], ["accounts", "orders"])
            await simulation.crash("coordinator")
        number = await buying
        await asyncio.sleep(10.0)
        simulation.heal()
        await simulation.restart("coordinator")
        await asyncio.sleep(10.0)
        async with rpcfw.connect(URLS["coordinator"]) as client:
            status = await client.stub(Coordinator).status(number)
        assert not status.is_over
        assert set(status.troubles.values()) <= {ABORTED, "the participants have committed it"}
        assert audit(world.rows, PIECES, CENTS) == ["tea: 28 available, 0 frozen and 0 sold of 30"]

    simulate(play)


@pytest.mark.long
@pytest.mark.seeds(5)
async def test_participants_agree_whatever_else_fails_while_the_coordinator_is_dead(
    simulation: Simulation,
) -> None:
    await blackout.scenario(simulation)
