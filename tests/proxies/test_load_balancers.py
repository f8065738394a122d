"""Real nginx and HAProxy in front of two `rpcfw run` processes, with the settings from the manual."""

import asyncio
import collections
import uuid

import httpx
import pytest

import rpcfw
from tests.examples.http_clients.conftest import TIMEOUT_S
from tests.proxies.app import CHUNK_BYTES, HOLD, Orders, OutOfStock, count_after_pause
from tests.proxies.deployment import URLS, Deployment, until
from tests.proxies.load import Load

pytestmark = [pytest.mark.integration, pytest.mark.linux(reason="uses several loopback addresses")]

MANY_CALLS = 2500
"""More than twice nginx's default limit for a connection."""


@pytest.fixture(params=["nginx", "haproxy"])
async def deployment(request, tmp_path):
    with Deployment(tmp_path) as deployment:
        await deployment.start(request.param)
        yield deployment


@pytest.fixture
async def orders(deployment):
    """A gRPC stub that calls through the balancer. It does not retry, which could hide a failure."""
    async with rpcfw.connect(deployment.url("grpc"), timeout_s=TIMEOUT_S, retry=None) as client:
        yield client.stub(Orders)


async def restart(host, deployment, load):
    old = deployment.servers[host]
    old.terminate()
    await until(lambda: old.poll() is not None)
    assert old.returncode == 0
    await load.continues()  # or the new server could arrive in time to hide that the balancer waits for it
    await deployment.start_server(host)


async def order_running_on(server, protocol, deployment, load):
    """Add callers until the server is running the order of one, and return that order."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            order = await load.add_caller(protocol)
            await until(lambda order=order: order in dict(deployment.ledger()))
            if (order, server.pid) in deployment.ledger():
                return order


async def kill_during_calls(server, deployment, load):
    """Kill a server while it is running a call of each protocol, and return those orders by protocol."""
    hold = deployment.folder / HOLD
    hold.touch()
    try:
        running = {protocol: await order_running_on(server, protocol, deployment, load) for protocol in URLS}
        server.kill()
        await until(lambda: server.poll() is not None)
    finally:
        hold.unlink()
    return running


async def test_restarts_fail_no_call_and_a_killed_server_runs_none_twice(deployment):
    async with Load(deployment) as load:
        for server in deployment.servers.values():
            await load.reaches(server)
        for host in list(deployment.servers):
            await restart(host, deployment, load)
            await load.reaches(deployment.servers[host])
    assert load.errors == {}
    assert load.replies.total() == len(deployment.ledger())

    victim, survivor = deployment.servers.values()
    async with load:
        interrupted = await kill_during_calls(victim, deployment, load)
        load.replies.clear()
        await load.reaches(survivor)
    runs = collections.Counter(order for order, _ in deployment.ledger())
    assert [order for order, count in runs.items() if count > 1] == []
    assert interrupted["http"] in load.errors
    for protocol in ("native", "grpc"):
        error = load.errors[interrupted[protocol]]
        assert (error.code, error.executed) == (rpcfw.Code.UNAVAILABLE, None)


@pytest.mark.parametrize("protocol", ["grpc", "http"])
async def test_a_caller_cannot_forge_its_address_or_scheme(deployment, protocol):
    # An rpcfw client would connect from 127.0.0.1, which is the trusted address of the balancer.
    is_grpc = protocol == "grpc"
    transport = httpx.AsyncHTTPTransport(
        local_address="127.0.0.7", http1=not is_grpc, http2=is_grpc, verify=False
    )
    async with httpx.AsyncClient(
        base_url=deployment.url(protocol).replace("grpc://", "http://"),
        headers={"x-forwarded-for": "192.0.2.1", "x-forwarded-proto": "https"},
        transport=transport,
        timeout=TIMEOUT_S,
        trust_env=False,
    ) as client:
        if is_grpc:
            headers = {"content-type": "application/grpc", "te": "trailers"}
            empty_message = bytes(5)
            response = await client.post("/shop.Orders/Caller", headers=headers, content=empty_message)
        else:
            response = await client.post("/shop.Orders/caller", json={})
    assert b"http://127.0.0.7:" in response.content


async def test_a_large_error_arrives_and_leaves_the_servers_in_service(orders):
    skus = [str(uuid.UUID(int=number)) for number in range(40)]
    for _ in range(2):  # once for each server
        with pytest.raises(OutOfStock) as raised:
            await orders.reserve(skus)
        assert raised.value.skus == skus
    await orders.reserve([])


async def test_no_one_way_call_is_lost(deployment, orders):
    for number in range(MANY_CALLS):
        await orders.record(str(number))
    await until(lambda: len(deployment.ledger()) >= MANY_CALLS)
    assert sorted(int(order) for order, _ in deployment.ledger()) == list(range(MANY_CALLS))


async def test_many_uploads_and_a_large_one_succeed(orders):
    async def chunks(size):
        for _ in range(4):
            yield bytes(size)

    async def upload_repeatedly(times):
        for _ in range(times):
            assert await orders.upload(chunks(1)) == 4

    async with asyncio.TaskGroup() as callers:
        for _ in range(20):
            callers.create_task(upload_repeatedly(MANY_CALLS // 20))
    assert await orders.upload(chunks(500_000)) == 2_000_000  # more than nginx's default limit of 1 MB


async def test_a_consumer_can_pause_for_longer_than_the_default_timeouts_of_nginx(tmp_path):
    count, pause_s = 600, 4
    short_defaults = "send_timeout 2s; grpc_send_timeout 2s; grpc_read_timeout 2s; client_body_timeout 2s;"

    async def chunks():
        for _ in range(count):
            yield bytes(CHUNK_BYTES)

    with Deployment(tmp_path) as deployment:
        config = tmp_path / "nginx.conf"
        config.write_text(config.read_text().replace("\nhttp {", f"\nhttp {{ {short_defaults}"))
        await deployment.start("nginx")
        async with rpcfw.connect(deployment.url("grpc"), timeout_s=TIMEOUT_S, retry=None) as client:
            orders = client.stub(Orders)
            download = count_after_pause(pause_s, orders.download(count))
            assert await asyncio.gather(download, orders.upload_with_pause(pause_s, chunks())) == [
                count,
                count,
            ]
