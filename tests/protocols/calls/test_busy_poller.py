"""Busy polling: when it starts, how long it lasts, and that it stops if it does not help."""

from __future__ import annotations

import asyncio
from typing import Protocol

import pytest

import rpcfw
import rpcfw._protocols.native.busy_poller as module
from rpcfw._protocols.native.busy_poller import BusyPoller
from rpcfw.transport import default_transports

TURNS = 10
FIRST_PAUSE = 64
LARGE_WRITES = 8
SAMPLES = 32
COMPARED_EVERY = 16_384


@rpcfw.service("test.Numbers")
class Numbers(Protocol):
    """Something to call."""

    async def next(self, number: int) -> int:
        """The next number."""
        ...

    async def size(self, body: bytes) -> int:
        """How many bytes."""
        ...


class Counting(Numbers):
    """Counts."""

    async def next(self, number: int) -> int:
        return number + 1

    async def size(self, body: bytes) -> int:
        return len(body)


class Core:
    """A core whose clock stands, and that takes note of every turn that yields it."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        self.work = 0.0
        self.yields = 0
        self.lengths: list[float] = []
        patch.setattr(module, "perf_counter", lambda: self.now)
        patch.setattr(module, "thread_time", lambda: self.work)
        patch.setattr(module, "_yield_core", self._yield)

    def _yield(self) -> None:
        self.yields += 1
        if self.lengths:
            self.now += self.lengths.pop(0)

    async def turns_until_rest(self) -> int:
        """Return the number of loop iterations until the poller stops spinning."""
        before, quiet = self.yields, 0
        while quiet < 3:  # a turn in which something was written or heard yields nothing
            seen = self.yields
            await asyncio.sleep(0)
            quiet = quiet + 1 if self.yields == seen else 0
        return self.yields - before


@pytest.fixture
def core(monkeypatch: pytest.MonkeyPatch) -> Core:
    return Core(monkeypatch)


def write(poller: BusyPoller, times: int = 1) -> None:
    for _ in range(times):
        poller.expect()


async def test_polling_lasts_longer_after_a_large_message_and_yields_each_turn(core: Core) -> None:
    poller = BusyPoller(TURNS)
    poller.large()
    write(poller, LARGE_WRITES + FIRST_PAUSE)
    assert await core.turns_until_rest() == TURNS, "so many writes later it is forgotten"
    for _ in range(FIRST_PAUSE):
        poller.large()
        write(poller)
    assert await core.turns_until_rest() == 4 * TURNS


async def test_receiving_a_large_message_extends_polling(core: Core) -> None:
    poller = BusyPoller(TURNS)
    write(poller, FIRST_PAUSE + 1)
    poller.large()
    poller.heard()
    assert await core.turns_until_rest() == 4 * TURNS


async def test_the_benefit_of_a_spin_is_credited_to_its_initial_kind(core: Core) -> None:
    poller = BusyPoller(TURNS)
    for attempt in range(3):  # useless spins that start after large messages and end after small ones
        for _ in range((FIRST_PAUSE << attempt) + 1):
            poller.large()
            write(poller)
        write(poller, LARGE_WRITES)
        assert await core.turns_until_rest() == TURNS
    for _ in range(8 * FIRST_PAUSE):
        poller.large()
        write(poller)
    assert await core.turns_until_rest() == 0, "large ones wait longer and longer"
    write(poller, LARGE_WRITES)
    assert await core.turns_until_rest() == TURNS, "and are due then"
    write(poller, FIRST_PAUSE)
    assert await core.turns_until_rest() == 0
    write(poller)
    assert await core.turns_until_rest() == TURNS, "small ones have not been tried before"


async def test_the_benefit_after_large_messages_is_tracked_separately(core: Core) -> None:
    poller = BusyPoller(TURNS)
    for pause in (FIRST_PAUSE, 2 * FIRST_PAUSE, 4 * FIRST_PAUSE):
        write(poller, pause + 1)
        assert await core.turns_until_rest() == TURNS
    for pause in (FIRST_PAUSE, 2 * FIRST_PAUSE):
        for _ in range(pause):
            poller.large()
            write(poller)
        assert await core.turns_until_rest() == 0
        write(poller)
        assert await core.turns_until_rest() == 4 * TURNS
    write(poller, LARGE_WRITES - 3)
    write(poller, 8 * FIRST_PAUSE)
    assert await core.turns_until_rest() == 0, "after small ones it goes on where it was"
    write(poller)
    assert await core.turns_until_rest() == TURNS


async def test_polling_starts_after_several_writes_and_stops_if_nothing_arrives(core: Core) -> None:
    poller = BusyPoller(TURNS)
    write(poller, FIRST_PAUSE)
    assert await core.turns_until_rest() == 0
    write(poller)
    assert await core.turns_until_rest() == TURNS


async def test_each_useless_attempt_doubles_the_next_pause(core: Core) -> None:
    poller = BusyPoller(TURNS)
    pause = FIRST_PAUSE
    for _ in range(4):
        write(poller, pause)
        assert await core.turns_until_rest() == 0
        write(poller)
        assert await core.turns_until_rest() == TURNS
        pause *= 2


@pytest.mark.slow_cases
async def test_pauses_are_capped(core: Core) -> None:
    poller = BusyPoller(TURNS)
    for _ in range(20):
        write(poller, 65_536 + 1)
        assert await core.turns_until_rest() == TURNS


async def test_polling_continues_while_frames_arrive_and_restarts_at_once_if_it_helped(core: Core) -> None:
    poller = BusyPoller(TURNS)
    write(poller, FIRST_PAUSE + 1)
    assert await core.turns_until_rest() == TURNS
    write(poller, 2 * FIRST_PAUSE + 1)
    for _ in range(8):
        before = core.yields
        while core.yields - before < TURNS - 1:
            await asyncio.sleep(0)
        poller.heard()
    assert await core.turns_until_rest() == TURNS
    write(poller)
    assert await core.turns_until_rest() == TURNS
    write(poller, 2 * FIRST_PAUSE)
    assert await core.turns_until_rest() == 0
    write(poller)
    assert await core.turns_until_rest() == TURNS, "what did not pay before it did is forgotten"


async def test_polling_stops_under_cpu_contention(core: Core) -> None:
    poller = BusyPoller(TURNS)
    write(poller, FIRST_PAUSE + 1)
    for _ in range(8):
        poller.heard()
    core.lengths = [1e-6, 1e-3, 1e-3, 1e-3]
    assert await core.turns_until_rest() == 4
    write(poller, 2 * FIRST_PAUSE)
    assert await core.turns_until_rest() == 0, "the next attempt comes later, though frames were heard"


async def lone_calls(core: Core, poller: BusyPoller, count: int, wait_s: float, work_s: float = 0.0) -> int:
    """Simulate sequential calls with the given reply delay and work. Return the iterations spun."""
    before = core.yields
    for _ in range(count):
        write(poller)
        for _ in range(3):  # the turn after a write yields nothing
            await asyncio.sleep(0)
        core.now += wait_s
        core.work += work_s
        poller.heard()
    return core.yields - before


async def test_polling_stops_if_sleeping_is_as_fast(core: Core) -> None:
    core.now = 1.0
    poller = BusyPoller(TURNS)
    assert await lone_calls(core, poller, FIRST_PAUSE, 50e-6) == 0
    assert await lone_calls(core, poller, SAMPLES, 45e-6) > 0
    await core.turns_until_rest()
    assert await lone_calls(core, poller, 2 * FIRST_PAUSE, 50e-6) == 0
    assert await lone_calls(core, poller, SAMPLES, 45e-6) > 0, "it is tried again, later each time"
    await core.turns_until_rest()
    assert await lone_calls(core, poller, 4 * FIRST_PAUSE, 50e-6) == 0


async def test_polling_continues_if_it_is_faster_and_is_reevaluated(core: Core) -> None:
    core.now = 1.0
    poller = BusyPoller(TURNS)
    await lone_calls(core, poller, FIRST_PAUSE, 100e-6)
    await lone_calls(core, poller, SAMPLES, 40e-6)
    assert await lone_calls(core, poller, 1000, 90e-6) > 1000, (
        "what was compared is not looked at for a while"
    )
    for _ in range(COMPARED_EVERY):
        poller.heard()
    assert await core.turns_until_rest() == 0
    assert await lone_calls(core, poller, SAMPLES, 50e-6) == 0
    assert await lone_calls(core, poller, SAMPLES, 45e-6) > 0
    await core.turns_until_rest()
    assert await lone_calls(core, poller, 2 * FIRST_PAUSE, 50e-6) == 0


@pytest.mark.parametrize(("work_s", "goes_on"), [(25e-6, True), (28e-6, False)])
async def test_polling_takes_little_more_cpu_time_than_sleeping(
    core: Core, work_s: float, goes_on: bool
) -> None:
    core.now = 1.0
    poller = BusyPoller(TURNS)
    await lone_calls(core, poller, FIRST_PAUSE, 100e-6, 20e-6)
    await lone_calls(core, poller, SAMPLES, 40e-6, work_s)
    await core.turns_until_rest()
    assert (await lone_calls(core, poller, SAMPLES, 40e-6, work_s) > 0) is goes_on


async def test_polling_lasts_no_longer_than_a_sleeping_loop_would_wait(core: Core) -> None:
    core.now = 1.0
    poller = BusyPoller(100)
    await lone_calls(core, poller, FIRST_PAUSE, 100e-6)
    await lone_calls(core, poller, SAMPLES, 40e-6)
    core.lengths = [5e-6] * 100
    assert 20 <= await core.turns_until_rest() <= 23


async def test_occasional_interrupts_do_not_stop_polling(core: Core) -> None:
    poller = BusyPoller(TURNS)
    write(poller, FIRST_PAUSE + 1)
    for _ in range(5):
        core.lengths = [1e-3]
        before = core.yields
        while core.yields == before:
            await asyncio.sleep(0)
        for _ in range(32):
            poller.heard()
    assert await core.turns_until_rest() == TURNS


async def test_zero_turns_never_spin_and_fewer_are_rejected(core: Core) -> None:
    poller = BusyPoller(0)
    write(poller, 1000)
    assert await core.turns_until_rest() == 0
    with pytest.raises(
        ValueError, match=r"busy_poll_turns must be non-negative, got -1; use 0 to disable polling"
    ):
        BusyPoller(-1)


def test_a_write_without_a_running_loop_does_not_start_polling() -> None:
    write(BusyPoller(TURNS), FIRST_PAUSE + 1)


async def _calls(endpoint: str, *, turns: int) -> None:
    limits, options = rpcfw.Limits(busy_poll_turns=turns), rpcfw.ConnectionOptions(busy_poll_turns=turns)
    transports = default_transports()
    async with (
        rpcfw.serve(Counting(), listen=endpoint, limits=limits, transports=transports) as server,
        rpcfw.connect(server.endpoint, options=options, transports=transports) as client,
    ):
        numbers = client.stub(Numbers)
        for number in range(2 * FIRST_PAUSE):
            assert await numbers.next(number) == number + 1


async def test_calls_over_a_socket_spin(core: Core) -> None:
    await _calls("tcp://127.0.0.1:0", turns=TURNS)
    assert core.yields > 0


async def test_calls_over_a_socket_do_not_spin_if_disabled(core: Core) -> None:
    await _calls("tcp://127.0.0.1:0", turns=0)
    assert core.yields == 0


async def test_calls_within_the_process_do_not_spin_as_the_other_side_needs_this_loop(core: Core) -> None:
    await _calls("mem://polled", turns=TURNS)
    assert core.yields == 0


async def test_the_poller_is_notified_of_large_writes_and_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    told: list[BusyPoller] = []
    expecting: list[BusyPoller] = []
    expect = BusyPoller.expect

    def take_note(poller: BusyPoller) -> None:
        told.append(poller)

    def take_note_and_expect(poller: BusyPoller) -> None:
        expecting.append(poller)
        expect(poller)

    monkeypatch.setattr(BusyPoller, "large", take_note)
    monkeypatch.setattr(BusyPoller, "expect", take_note_and_expect)
    transports = default_transports()
    async with (
        rpcfw.serve(Counting(), listen="tcp://127.0.0.1:0", transports=transports) as server,
        rpcfw.connect(server.endpoint, transports=transports) as client,
    ):
        numbers = client.stub(Numbers)
        assert await numbers.next(1) == 2
        assert told == []
        expecting.clear()
        assert await numbers.size(bytes(1_000_000)) == 1_000_000
    assert len({id(poller) for poller in told}) == 2, (
        "the client's, which wrote, and the server's, which read"
    )
    assert told[0] in expecting, "who wrote something large expects an answer too"
