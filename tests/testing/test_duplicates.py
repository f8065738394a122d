"""Calls that arrive twice, and a service that counts them."""

from __future__ import annotations

import asyncio
import json

import pytest

import rpcfw
from rpcfw.middleware import IdempotencyCache, IdempotencyKeys, Retry
from rpcfw.testing import Host, Schedule, Simulation, simulate


@rpcfw.service
class Account:
    """Its balance is on the disk."""

    def __init__(self, host: Host) -> None:
        self._file = host.disk.open("balance")
        host.disk.fsync_dir()

    @rpcfw.idempotent
    async def balance(self) -> int:
        return json.loads(self._file.pread(100, 0) or b"0")

    async def deposit(self, amount: int) -> int:
        balance = await self.balance() + amount
        self._file.pwrite(b"%5d" % balance, 0)
        self._file.fsync()
        return balance


async def serve(host: Host) -> None:
    async with rpcfw.serve(Account(host), listen="tcp://0.0.0.0:7000") as server:
        await server.wait_closed()


async def serve_once(host: Host) -> None:
    async with rpcfw.serve(
        Account(host), listen="tcp://0.0.0.0:7000", middleware=[IdempotencyCache()]
    ) as server:
        await server.wait_closed()


async def deposit(simulation: Simulation, *, keys: bool = False) -> int:
    middleware = [IdempotencyKeys(), Retry()] if keys else [Retry()]
    async with rpcfw.connect("tcp://bank:7000", middleware=middleware) as client:
        return await client.stub(Account).deposit(10)


async def balance_later(after_s: float = 100.0) -> int:
    await asyncio.sleep(after_s)
    async with rpcfw.connect("tcp://bank:7000") as client:
        return await client.stub(Account).balance()


@pytest.mark.parametrize(("main", "keys", "balance"), [(serve, False, 20), (serve_once, True, 10)])
def test_a_service_without_deduplication_is_caught(main: object, keys: bool, balance: int) -> None:
    async def scenario(simulation: Simulation) -> int:
        simulation.host("bank", main)  # type: ignore[arg-type]
        simulation.duplicate_calls(1.0, after_s=5.0)
        assert await deposit(simulation, keys=keys) == 10
        simulation.duplicate_calls(0.0)
        assert await balance_later(4.0) == 10
        return await balance_later()

    assert simulate(scenario) == balance


@pytest.mark.parametrize(("main", "keys", "balance"), [(serve, False, 20), (serve_once, True, 10)])
@pytest.mark.slow
def test_a_duplicate_outlives_its_client_and_a_crash_of_the_server(
    main: object, keys: bool, balance: int
) -> None:
    async def scenario(simulation: Simulation) -> int:
        bank, client = simulation.host("bank", main), simulation.host("client")  # type: ignore[arg-type]
        simulation.duplicate_calls(1.0, after_s=5.0)
        assert await client.call(lambda: deposit(simulation, keys=keys)) == 10
        simulation.duplicate_calls(0.0)
        client.crash()
        bank.crash()
        await asyncio.sleep(10.0)
        bank.restart()
        return await balance_later()

    assert simulate(scenario) == balance


def test_a_schedule_may_have_calls_arrive_twice() -> None:
    schedule = Schedule.parse("10 s  duplicate  *  for 10 s  probability 1")
    assert Schedule.parse(str(schedule)) == schedule

    async def scenario(simulation: Simulation) -> list[int]:
        simulation.host("bank", serve)
        nemesis = simulation.inject(schedule)
        balances = []
        for _ in range(3):
            await asyncio.sleep(8.0)
            await deposit(simulation)
        await nemesis
        balances.append(await balance_later(1000.0))
        return balances

    assert simulate(scenario) == [40]
