"""The time, the random numbers and the access rules of a command."""

import asyncio
import datetime
import functools

import pytest

import rpcfw
from rpcfw import raft
from rpcfw.auth import BearerToken, Login, StaticTokens, hash_token, requires
from rpcfw.raft.services.clock import LogClock
from rpcfw.raft.services.command_context import CHECKS_RULES
from rpcfw.raft.services.state_machine import ServiceMachine
from tests.raft.test_replicated_deploys import simulated
from tests.raft.value_kinds import logged_without

NOON = datetime.datetime(2030, 1, 1, 12, tzinfo=datetime.UTC)


@requires("clerk")
def small_discount():
    return 1


@requires("owner")
def large_discount():
    return 10


@raft.replicated
@rpcfw.service
class Till:
    discounts: int

    async def draw(self) -> tuple[datetime.datetime, float]:
        return raft.now(), raft.random().random()

    async def discount(self, is_large: bool) -> None:
        self.discounts += large_discount() if is_large else small_discount()

    @raft.reads
    async def view(self) -> int:
        return self.discounts

    @raft.reads
    async def time(self) -> datetime.datetime:
        return raft.now()


async def test_a_unit_test_can_set_the_time_and_the_seed():
    with raft.override(now=NOON, seed=1):
        first = await Till().draw()
        assert first[0] == NOON
        assert await Till().draw() != first
        with raft.override(seed=1):
            assert await Till().draw() == first
    assert (await Till().draw())[0] != NOON
    with pytest.raises(ValueError, match="time zone"):
        raft.override(now=NOON.replace(tzinfo=None))


@simulated(1)
async def test_a_served_read_has_no_time(cluster):
    await cluster.deploy(Till)
    with pytest.raises(rpcfw.RpcError, match="LookupError"):
        await cluster.call("time")


def test_the_initial_state_cannot_depend_on_the_time():
    @raft.replicated
    @rpcfw.service
    class Dated(Till):
        def __init__(self):
            raft.now()

    with pytest.raises(LookupError, match="in a command"):
        ServiceMachine(Dated)


def test_the_time_runs_on_after_a_wrong_clock_until_it_is_right_again(caplog):
    elapsed_s = 0
    clock = LogClock(lambda: 1000 + elapsed_s, lambda: elapsed_s)
    clock.follow(1100)
    for step_s, expected in (10, 1109), (10, 1118), (480, 1550), (1500, 3000):
        elapsed_s += step_s
        assert clock.next(1100) == expected
    assert caplog.text.count("ahead of this leader's clock") == 1


TOKENS = {
    hash_token("t"): rpcfw.Principal("ada", {"clerk"}),
    hash_token("m"): rpcfw.Principal("m", {"member"}),
}


def test_rules_of_called_functions_apply_to_new_entries_but_not_to_stored_ones_without_the_note():
    connect = functools.partial(rpcfw.connect, middleware=[BearerToken("m")])

    @simulated(3, middleware=[Login(StaticTokens(TOKENS))], connect=connect)
    async def play(cluster):
        with logged_without(CHECKS_RULES):
            await cluster.deploy(Till)
            await cluster.call("discount", True)
        await asyncio.sleep(1.5)
        for number in range(3):
            await cluster.call("discount", False, at=number)
            with pytest.raises(rpcfw.RpcError, match=r"PERMISSION_DENIED.*owner"):
                await cluster.call("discount", True, at=number)
        await cluster.deploy(Till, crash=True)
        assert await cluster.view() == 13

    play()
