"""The stub of a Protocol learns from the handshake that its service is replicated, and then retries like any other."""

import asyncio
from typing import Protocol
from unittest import mock

import msgspec
import pytest

import rpcfw
from rpcfw import raft
from rpcfw._core.idempotency_keys import KEY
from rpcfw._protocols.native.wire.handshake import Hello
from rpcfw.middleware import IdempotencyKeys, Retry
from rpcfw.testing import simulate
from rpcfw.testing.memory import in_memory
from tests.raft.test_replicated_deploys import Cluster, simulated
from tests.raft.test_replicated_stubs import losing_every_other_reply

pytestmark = pytest.mark.scenarios


@rpcfw.service
class Counter(Protocol):
    async def add(self, amount: int = 1) -> int: ...

    @rpcfw.idempotent
    async def total(self) -> int: ...


@raft.replicated(shared_keys=True)
class ReplicatedCounter(Counter):
    value: int

    async def add(self, amount: int = 1) -> int:
        self.value += amount
        return self.value

    @raft.reads
    async def total(self) -> int:
        return self.value


class FakeCounter(Counter):
    value = 0

    async def add(self, amount: int = 1) -> int:
        self.value += amount
        return self.value


@pytest.mark.parametrize("crash", [False, True])
@pytest.mark.parametrize(("size", "addresses"), [(3, 3), (3, 1), (1, 1)])
def test_a_rolling_restart_loses_no_call_and_applies_none_twice(size, addresses, crash):
    @simulated(size)
    async def play(cluster):
        await cluster.deploy(ReplicatedCounter)
        results = []
        is_done = False

        async def add_and_read(counter):
            while not is_done:
                results.append(added := await counter.add())
                assert await counter.total() >= added
                await asyncio.sleep(0.05)

        async with rpcfw.connect(*cluster.urls[:addresses], timeout_s=30) as client:
            counter = client.stub(Counter)
            async with asyncio.TaskGroup() as callers:
                for _ in range(4):
                    callers.create_task(add_and_read(counter))
                for number in range(size):
                    await asyncio.sleep(0.3)
                    await cluster.deploy(ReplicatedCounter, number, crash=crash)
                is_done = True
            assert sorted(results) == [*range(1, await counter.total() + 1)]

    play()


@simulated(1)
async def test_a_call_that_finds_no_member_waits_for_one(cluster):
    await cluster.deploy(ReplicatedCounter)
    async with rpcfw.connect(*cluster.urls, timeout_s=30) as client:
        counter = client.stub(Counter)
        await counter.add()
        cluster.hosts[0].crash()
        await asyncio.sleep(20)
        waiting = asyncio.ensure_future(counter.add())
        await asyncio.sleep(8)
        await cluster.deploy(ReplicatedCounter, crash=True)
        assert await waiting == 2


@pytest.mark.parametrize("middleware", [None, [IdempotencyKeys()]])
def test_a_command_whose_reply_is_lost_is_applied_once(middleware, caplog):
    @simulated(3, middleware=[losing_every_other_reply])
    async def play(cluster):
        await cluster.deploy(ReplicatedCounter)
        async with rpcfw.connect(*cluster.urls, middleware=middleware) as client:
            keys = {}, {KEY: "mine"}, {KEY: b"binary"}, {KEY: "mine"}, {KEY: b"binary"}, {}
            stubs = [rpcfw.with_options(client.stub(Counter), metadata=key) for key in keys]
            assert [await stub.add() for stub in stubs] == [1, 2, 3, 2, 3, 4]
            with pytest.raises(rpcfw.RpcError, match="already used with other arguments"):
                await stubs[1].add(5)

    play()
    assert "idempotency cache" not in caplog.text


def test_a_duplicate_in_a_simulation_has_the_key_of_its_call():
    async def play(simulation):
        cluster = Cluster(simulation, 1, {})
        await cluster.deploy(ReplicatedCounter)
        simulation.duplicate_calls(1.0, after_s=0.1)
        async with rpcfw.connect(*cluster.urls) as client:
            counter = client.stub(Counter)
            for _ in range(3):
                await counter.add()
            await asyncio.sleep(1)
            assert await counter.total() == 3

    simulate(play, seed=1)


@simulated(1, middleware=[losing_every_other_reply])
async def test_a_command_without_a_key_is_not_retried_because_an_earlier_handshake_listed_its_service(
    cluster,
):
    await cluster.deploy(ReplicatedCounter)
    async with rpcfw.connect(*cluster.urls) as client:
        counter = client.stub(Counter)
        assert await counter.add() == 1
        pack = Hello.pack
        with mock.patch.object(
            Hello, "pack", lambda hello: pack(msgspec.structs.replace(hello, replicated=()))
        ):
            await cluster.deploy(ReplicatedCounter)
            with pytest.raises(rpcfw.RpcError, match="may have run"):
                await counter.add()
        assert await counter.total() == 2


@simulated(1, middleware=[losing_every_other_reply])
async def test_the_error_of_a_command_does_not_make_another_call_safe_to_retry(cluster):
    await cluster.deploy(ReplicatedCounter)

    @rpcfw.service
    class Mailer:
        sent = 0

        async def send(self) -> None:
            self.sent += 1

    def count_afterward(handler):
        async def handle(call):
            await handler(call)
            return await client.stub(Counter).add()

        return handle

    mailer = Mailer()
    async with (
        rpcfw.connect(*cluster.urls, retry=None) as client,
        rpcfw.serve(mailer, listen="tcp://127.0.0.1:7100") as server,
        rpcfw.connect(server.endpoint, middleware=[Retry(), count_afterward]) as other,
    ):
        with pytest.raises(rpcfw.RpcError, match="the reply was lost"):
            await other.stub(Mailer).send()
    assert mailer.sent == 1


async def test_a_fake_of_the_protocol_runs_and_is_not_taken_for_replicated():
    fake = FakeCounter()
    async with in_memory(fake, middleware=[losing_every_other_reply]) as client:
        with pytest.raises(rpcfw.RpcError, match="may have run"):
            await client.stub(Counter).add()
    assert fake.value == 1


def test_a_handshake_can_list_more_services_than_an_array_may_hold():
    hello = Hello(rpcfw.ConnectionLimits(), replicated=frozenset(f"Service{number}" for number in range(40)))
    frame = hello.pack()
    assert Hello.unpack(frame[frame.index(b"\xa7version") - 1 :]).replicated == hello.replicated
