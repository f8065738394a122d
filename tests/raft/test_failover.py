"""The loss of the leader fails no call that has time left, and applies none twice."""

import asyncio
import collections
import contextlib
import functools
import sys

import pytest

import rpcfw
from examples.ports import free_url
from rpcfw import raft
from rpcfw.limiter import RetryBudget
from rpcfw.middleware import Retry
from rpcfw.router import ToLeader
from rpcfw.testing import SimStorage, simulate

URLS = [f"tcp://n{number}:7000" for number in range(3)]
CLIENTS = {
    "default": dict,
    "to leader": lambda: {"cluster": rpcfw.ClusterOptions(routers=[ToLeader()])},
    "no deadline": lambda: {"timeout_s": None},
}


@raft.replicated
@rpcfw.service
class Tally:
    count: int

    async def add(self) -> int:
        self.count += 1
        return self.count

    @raft.reads
    async def total(self) -> int:
        return self.count


async def leader_among(urls):
    while True:
        for number, url in enumerate(urls):
            with contextlib.suppress(rpcfw.RpcError):
                async with rpcfw.connect(url, retry=None) as client:
                    if (await client.stub(raft.Admin).status()).role == "leader":
                        return number
        await asyncio.sleep(0.1)


async def serve_member(url, middleware, host):
    options = {"listen": "tcp://0.0.0.0:7000", "limits": rpcfw.Limits(block_threshold_s=None)}
    async with raft.serve(
        Tally, url, peers=URLS, data=SimStorage(host.disk), middleware=middleware, **options
    ) as server:
        await server.wait_closed()


def start_members(simulation, middleware=()):
    return [
        simulation.host(f"n{number}", functools.partial(serve_member, url, middleware))
        for number, url in enumerate(URLS)
    ]


async def check_failover(tally, in_flight, kill_leader):
    for _ in range(30):
        await tally.add()
    commands, reads = [], []
    # On a busy machine, a whole burst can finish during the pause. The leader must die with calls in flight.
    while all(command.done() for command in commands):
        commands += [asyncio.create_task(tally.add()) for _ in range(in_flight)]
        reads += [asyncio.create_task(tally.total()) for _ in range(in_flight // 10)]
        await asyncio.sleep(0.001)
    kill_leader()
    outcomes = await asyncio.gather(*commands, *reads, return_exceptions=True)
    assert collections.Counter(str(each) for each in outcomes if not isinstance(each, int)) == {}
    assert sorted(outcomes[: len(commands)]) == list(range(31, 31 + len(commands)))


@pytest.mark.parametrize("kind", CLIENTS)
@pytest.mark.parametrize("seed", range(4))
def test_no_call_fails_when_the_leader_is_lost(kind, seed):
    async def scenario(simulation):
        hosts = start_members(simulation)
        leader = hosts[await leader_among(URLS)]
        async with rpcfw.connect(*URLS, **CLIENTS[kind]()) as client:
            await check_failover(client.stub(Tally), 100, leader.crash)

    simulate(scenario, seed=seed)


def test_a_call_without_a_deadline_fails_if_no_leader_is_elected():
    async def scenario(simulation):
        for host in start_members(simulation)[1:]:
            host.crash()
        async with rpcfw.connect(*URLS, timeout_s=None) as client, asyncio.timeout(30):
            with pytest.raises(rpcfw.RpcError, match="has no leader"):
                await client.stub(Tally).add()

    simulate(scenario, seed=1)


@pytest.mark.parametrize(
    ("code", "executed"), [(rpcfw.Code.RESOURCE_EXHAUSTED, False), (rpcfw.Code.UNAVAILABLE, True)]
)
def test_the_budget_still_limits_the_retries_of_other_errors(code, executed):
    attempts = []

    def reject(handler):
        async def handle(call):
            if call.method.name != "add":
                return await handler(call)
            attempts.append(call)
            if executed:
                await handler(call)
            raise rpcfw.RpcError(code, "not now", executed=executed)

        return handle

    async def scenario(simulation):
        start_members(simulation, [reject])
        await leader_among(URLS)
        async with rpcfw.connect(*URLS, retry=Retry(budget=RetryBudget(0, reserve=2))) as client:
            with pytest.raises(rpcfw.RpcError, match="the retry budget is exhausted"):
                await client.stub(Tally).add()

    simulate(scenario, seed=1)
    assert len(attempts) == 3


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
@pytest.mark.parametrize("kind", CLIENTS)
async def test_killing_the_leaders_process_fails_none_of_1000_calls(kind, scheme, tmp_path):
    urls = [free_url() for _ in range(3)]
    command = [sys.executable, "-m", "rpcfw", "run", f"{__name__}:Tally", "--grpc", "--peers", ",".join(urls)]
    members = []
    for number, url in enumerate(urls):
        member = await asyncio.create_subprocess_exec(
            *command, "--listen", url, "--data", tmp_path / str(number)
        )
        members.append(member)
    try:
        leader = members[await leader_among(urls)]
        async with rpcfw.connect(*(url.replace("tcp", scheme) for url in urls), **CLIENTS[kind]()) as client:
            await check_failover(client.stub(Tally), 1000, leader.kill)
    finally:
        for member in members:
            with contextlib.suppress(ProcessLookupError):
                member.kill()
            await member.wait()
