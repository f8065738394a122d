"""Links that the server closed while the client's loop was busy: a call that was not sent there is made elsewhere."""

from __future__ import annotations

import asyncio
import math
import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
from rpcfw import Client, ClusterOptions, RpcError, Server
from tests.support.contract import Contract, Service, Step
from tests.support.harness import Harness, connection_of, until
from tests.support.virtual_time import virtual_time


@rpcfw.service
class Shop:
    """Counts what is bought, which is not idempotent."""

    def __init__(self) -> None:
        self.bought = 0

    async def buy(self) -> int:
        self.bought += 1
        return self.bought


def hang_up(server: Server) -> None:
    """Close the server's ends as its host would, while the loop of this test does not turn."""
    for connection in list(server._connections):
        end = socket.socket(fileno=connection.session.link.get_extra_info("socket").fileno())
        end.shutdown(socket.SHUT_RDWR)
        end.detach()


def compute(client: Client) -> None:
    """Simulate blocking the client's loop."""
    connection_of(client).session.heard_at -= 1


@pytest.mark.slow_cases
@pytest.mark.parametrize("harness", ["tcp", "unix", "tls"], indirect=True)
@pytest.mark.parametrize("cluster", [None, ClusterOptions()], ids=["single", "cluster"])
async def test_the_first_call_after_a_long_computation_goes_over_a_new_connection(
    harness: Harness, cluster: ClusterOptions | None
) -> None:
    shop = Shop()
    server = await harness.serve(shop)
    client = harness.connect(server, cluster=cluster, middleware=[])  # nothing else repeats it
    stub = client.stub(Shop)
    assert await stub.buy() == 1
    compute(client)
    hang_up(server)
    assert [await stub.buy(), await stub.buy()] == [2, 3]
    compute(client)
    hang_up(server)
    assert sorted(await asyncio.gather(*(stub.buy() for _ in range(100)))) == list(range(4, 104))


async def test_replies_that_came_before_the_link_was_closed_are_still_read(tcp_harness: Harness) -> None:
    shop = Shop()
    server = await tcp_harness.serve(shop)
    client = tcp_harness.connect(server, middleware=[])
    stub = client.stub(Shop)
    await stub.buy()
    link: Any = connection_of(client).session.link
    link.pause_reading()
    first = asyncio.create_task(stub.buy())
    await until(lambda: shop.bought == 2)
    await until(lambda: not server.running)
    hang_up(server)
    compute(client)
    second = asyncio.create_task(stub.buy())
    await asyncio.sleep(0)
    link.resume_reading()
    assert [await first, await second] == [2, 3]


async def test_a_call_that_may_have_run_is_not_repeated(
    tcp_harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "rpcfw._protocols.native.client.requests.QUIET_S", math.inf
    )  # however slow this machine is
    shop = Shop()
    server = await tcp_harness.serve(shop)
    client = tcp_harness.connect(server)
    await client.stub(Shop).buy()
    hang_up(server)  # right after a reply: the call is on its way before that can be known
    outcome = await asyncio.gather(client.stub(Shop).buy(), return_exceptions=True)
    assert isinstance(outcome[0], RpcError)
    assert outcome[0].executed is None


@pytest.mark.parametrize("size", [1, 10, 100_000, 1_000_000])
def test_calls_that_were_never_written_are_made_over_another_connection(size: int) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        service = Service()
        client = harness.connect(await harness.serve(service), middleware=[])
        stub = client.stub(Contract)
        assert await stub.blob(b"x") == b"x"
        connection = connection_of(client)
        connection.session.writer.pause()  # simulate backpressure
        connection.session.writer.congested = False  # the calls are made before that is known
        connection.session.writer.batch = 200
        calls = [asyncio.create_task(stub.blob(bytes([number]) * size)) for number in range(5)]
        await asyncio.sleep(0)
        assert connection.pending == 5
        connection.session.writer.pause()
        connection.session.abort("the link broke")
        assert [await call for call in calls] == [bytes([number]) * size for number in range(5)]
        await harness.close()

    scenario()


@pytest.mark.parametrize("cluster", [None, ClusterOptions()], ids=["single", "cluster"])
def test_a_call_whose_stream_was_read_is_not_retried_with_the_rest_of_it(
    cluster: ClusterOptions | None,
) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        client = harness.connect(await harness.serve(Service()), cluster=cluster)
        stub = client.stub(Contract)
        await stub.nothing()
        session = connection_of(client).session
        session.writer.batch = 200  # so the call is not written at once
        read: list[int] = []

        async def numbers() -> AsyncIterator[int]:
            for number in (1, 2, 3):
                read.append(number)
                yield number

        call = asyncio.create_task(stub.into(Step.SUCCEED, numbers()))
        await asyncio.sleep(0)
        session.writer.pause()  # simulate backpressure
        await until(lambda: read)
        session.abort("the link broke")
        with pytest.raises(RpcError, match="the link broke") as caught:
            await call
        assert caught.value.executed is False
        await harness.close()

    scenario()
