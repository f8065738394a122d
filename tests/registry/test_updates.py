"""A registration follows its server's services when `rpcfw run` has replaced all workers."""

import asyncio
import contextlib
import uuid

import pytest

import rpcfw
import rpcfw.naming
from rpcfw._cli.serve.worker_group import WorkerGroup
from rpcfw._cli.serve.worker_messages import WorkerStatus
from rpcfw.registry import open_registry
from tests.registry.servers import Etcd, Redis, ZooKeeper, owned

SERVERS = {"etcd": Etcd, "redis": Redis, "zookeeper": ZooKeeper}
EXTERNAL = [pytest.mark.integration, pytest.mark.long]


@contextlib.asynccontextmanager
async def registry_url(scheme):
    if scheme == "zeroconf":
        yield f"zeroconf://127.0.0.1?group={uuid.uuid4().hex}"
    elif scheme == "rpcfw":
        async with rpcfw.naming.serve("tcp://127.0.0.1:0") as server:
            yield f"rpcfw://127.0.0.1:{server.endpoint.port}"
    else:
        with owned(SERVERS[scheme]()) as server:
            await server.start()
            yield f"{scheme}://127.0.0.1:{server.port}"


@contextlib.asynccontextmanager
async def registered(registry, **services):
    """Register a group of workers, and yield a function that changes its services."""
    group = WorkerGroup(["tcp://127.0.0.1:7000"])
    group.update(1, WorkerStatus("", services))
    async with rpcfw.register(group, registry) as registration:
        group.on_new_services = registration._update
        yield lambda **new: group.update(1, WorkerStatus("", new))


@pytest.mark.slow
@pytest.mark.parametrize(
    "scheme",
    [
        pytest.param("rpcfw", marks=pytest.mark.long),
        "zeroconf",
        *(pytest.param(name, marks=EXTERNAL) for name in SERVERS),
    ],
)
async def test_a_new_version_replaces_the_old_one_without_a_gap(scheme):
    async with asyncio.timeout(60), registry_url(scheme) as url, contextlib.AsyncExitStack() as stack:
        reader = open_registry(url)
        stack.push_async_callback(reader.close)
        stock, removed = reader.watch("Stock"), reader.watch("Removed")
        stack.push_async_callback(stock.aclose)
        stack.push_async_callback(removed.aclose)
        async with registered(url, Stock="1.0", Removed="1.0") as deploy:
            for watch in (stock, removed):
                while not await anext(watch):
                    pass
            deploy(Stock="2.0")
            assert [entry.version for entry in await anext(stock)] == ["2.0"]
            assert not await anext(removed)
            assert await reader.services() == {"Stock"}
        assert not await anext(stock)


class OnlyFirstVersion:
    def __init__(self, code):
        self.code, self.versions = code, []

    @contextlib.asynccontextmanager
    async def register(self, registration):
        if registration.version != "1.0":
            raise rpcfw.RpcError(self.code, "not this version")
        self.versions.append(registration.version)
        try:
            yield
        finally:
            self.versions.remove(registration.version)


async def test_a_rejected_update_keeps_the_previous_entries(virtual_clock, caplog):
    registry = OnlyFirstVersion(rpcfw.Code.RESOURCE_EXHAUSTED)
    async with registered(registry, Stock="1.0") as deploy:
        deploy(Stock="2.0")
        await asyncio.sleep(5)
        assert registry.versions == ["1.0"]
    assert "the previous ones stay listed" in caplog.text


async def test_an_update_during_an_outage_does_not_delay_shutdown(virtual_clock, caplog):
    registry = OnlyFirstVersion(rpcfw.Code.UNAVAILABLE)
    async with asyncio.timeout(60), registered(registry, Stock="1.0") as deploy:
        deploy(Stock="2.0")
        await asyncio.sleep(5)
    assert registry.versions == []
    assert "trying again" in caplog.text
