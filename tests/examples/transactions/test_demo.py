"""The transactions demo and its measurements."""

from __future__ import annotations

import asyncio
import io
import json
import os
import signal
import subprocess
import sys
from types import SimpleNamespace
from typing import IO, Any

import msgspec
import pytest

import rpcfw
from examples.transactions.demo import __main__ as demo
from examples.transactions.demo import load
from examples.transactions.demo.figures import overhead, user_lines
from examples.transactions.demo.processes import ShopProcesses, commits
from examples.transactions.demo.recorder import LOOKS, ProcessRecorder, RecordedEvent, SeenDatabase
from examples.transactions.shop import coordinated_tcc, half_messages, tcc, two_phase
from examples.transactions.shop.customers import Told
from examples.transactions.shop.servers import SCHEMES, SHOPS, serving
from rpcfw.testing import Host, Simulation, simulate
from tests.sim.transactions.shop import URLS, World


class RecordedWorld(World):
    """The simulated shop, with the demo's recorder."""

    def __init__(self, simulation: Simulation, file: IO[bytes]) -> None:
        super().__init__(simulation)
        self._file = file

    async def _serve(self, host: Host) -> None:
        recorder = ProcessRecorder(host.name, self._file)
        database = await self.database(host.name)
        if host.name in LOOKS:
            database = SeenDatabase(database, recorder, LOOKS[host.name])
        connect = recorder.connect({url: name for name, url in URLS.items()})
        listen = "tcp://0.0.0.0:7000"
        async with serving(host.name, URLS, database, listen, connect=connect, has_library=False) as server:
            await server.wait_closed()


@pytest.mark.slow_cases
@pytest.mark.parametrize("scheme", SCHEMES, ids=lambda scheme: scheme.scheme)
def test_a_branch_needs_at_most_two_extra_calls(scheme: Any) -> None:
    record = io.BytesIO()

    async def buy(simulation: Simulation) -> None:
        world = RecordedWorld(simulation, record)
        async with rpcfw.connect(URLS["orders"]) as client:
            await client.stub(SCHEMES[scheme].Orders).place_order("ada", "tea", 2)
        await world.settle()

    simulate(buy)
    events = [msgspec.json.decode(line, type=RecordedEvent) for line in record.getvalue().splitlines()]
    enlisted = [event for event in events if event.what == "enlist"]
    assert len(enlisted) == 3
    assert {event.to for event in events if event.who == "coordinator"} & {"stock", "accounts", "orders"}
    assert 1 <= overhead(events) <= 2


def test_commits_in_the_log_of_sqlite_are_the_syncs_of_the_disk() -> None:
    async def buy(simulation: Simulation) -> None:
        world = World(simulation)
        async with rpcfw.connect(URLS["orders"]) as client:
            orders = client.stub(coordinated_tcc.Orders)
            await orders.place_order("ada", "tea", 2)
            await world.settle()
            disk, synced = simulation.host("stock").disk, []
            disk.hook = lambda done: synced.append(done) if done.call == "fsync" else None
            with disk.open("shop.db-wal") as log:
                before = commits(log.pread(log.size, 0))
                await orders.place_order("ada", "tea", 2)
                await world.settle()
                assert commits(log.pread(log.size, 0)) - before == len(synced) == 2

    simulate(buy)


def test_a_recorded_process_exits_at_the_requested_point(monkeypatch: pytest.MonkeyPatch) -> None:
    signals: list[int] = []
    monkeypatch.setattr(os, "kill", lambda _, number: signals.append(number))
    record = io.BytesIO()
    recorder = ProcessRecorder("stock", record)
    recorder.die_at("point", "branch has worked", 2)
    for point in ("branch has worked", "branch is to work", "branch has worked"):
        assert not signals
        recorder.reach(point)
    assert signals == [signal.SIGKILL]
    recorder.die_at("call", "confirm")
    recorder.note("call", "confirm", to="orders")
    kinds = [msgspec.json.decode(line, type=RecordedEvent).kind for line in record.getvalue().splitlines()]
    assert kinds == ["point", "point", "point", "killed", "killed"]  # the last call was not sent any more


def test_the_lines_of_a_shop_are_those_of_its_code() -> None:
    assert 20 < user_lines(two_phase) < user_lines(tcc) < user_lines(half_messages)


def test_orders_are_measured_without_proc(monkeypatch: pytest.MonkeyPatch) -> None:
    async def order(*_: object) -> str:
        await asyncio.sleep(0.25)
        return "bought"

    async def measure(_: Simulation) -> None:
        shop: Any = SimpleNamespace(urls=URLS, told=Told(), servers={"stock": SimpleNamespace(pid="absent")})
        shop.processor_s = lambda: ShopProcesses.processor_s(shop)
        pace = await load.measure(shop, "saga", 1.0, is_contended=False)
        assert (pace.per_s, pace.processor_ms) == (4 * load.CUSTOMERS, None)

    monkeypatch.setattr(load, "order", order)
    simulate(measure)


def test_a_slow_first_order_is_not_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    async def measure(_: Simulation) -> None:
        imported = asyncio.create_task(asyncio.sleep(3))

        async def order(*_: object) -> str:
            await imported
            await asyncio.sleep(0.25)
            return "bought"

        monkeypatch.setattr(load, "order", order)
        shop: Any = SimpleNamespace(urls=URLS, told=Told(), processor_s=lambda: 0.0)
        pace = await load.measure(shop, "at", 1.0, is_contended=False)
        assert pace.per_s == 4 * load.CUSTOMERS

    simulate(measure)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", {*SHOPS} - {"saga-coordinated", "tcc-coordinated"}),
        ("--coordinators 3", {"2pc", "3pc", "lcn", "at", "xa"}),
        ("--scheme saga-coordinated --scheme tcc-coordinated", {"saga-coordinated", "tcc-coordinated"}),
        ("--bench", {*SHOPS}),
        ("--json", {*SHOPS}),
    ],
)
def test_the_demo_selects_its_schemes(arguments, expected, monkeypatch: pytest.MonkeyPatch) -> None:
    played: set[str] = set()

    async def play(schemes: list[str], *_: object) -> demo.Findings:
        played.update(schemes)
        return demo.Findings()

    monkeypatch.setattr(demo, "play", play)
    monkeypatch.setattr(sys, "argv", ["demo", *arguments.split()])
    assert demo.main() == 0
    assert played == expected


@pytest.mark.long
def test_the_demo_conserves_the_money() -> None:
    command = [
        sys.executable,
        "-m",
        "examples.transactions.demo",
        "--json",
        "--scheme",
        "2pc",
        "--seconds",
        "0.2",
    ]
    done = subprocess.run(command, capture_output=True, check=True)
    found = json.loads(done.stdout)
    assert found["money"] == "conserved"
    scenes = found["schemes"]["2pc"]["scenes"]
    assert scenes["success"]["told"] == "bought"
    assert scenes["sold out"]["told"] == "sold out"
    assert scenes["reply lost"]["told"] == "unknown, then bought"
    assert found["schemes"]["2pc"]["figures"]["blocked_s"] > 1.0
