"""Registries: those that need no server of their own, names, and one that a program brings itself."""

import asyncio
import contextlib
import json
import pathlib
from collections.abc import AsyncGenerator, AsyncIterator

from greeting import Greeter

import rpcfw
from rpcfw import naming
from rpcfw.registry import (
    FileRegistry,
    MemoryRegistry,
    MemoryStore,
    StaticRegistry,
    is_registry_url,
    open_registry,
)


class Board:
    """A registry of a program's own, with what the release told of registries, and no more."""

    problem = ""

    def __init__(self) -> None:
        self.entries: frozenset[rpcfw.Registration] = frozenset()
        self.changed = asyncio.Event()

    @contextlib.asynccontextmanager
    async def register(self, registration: rpcfw.Registration) -> AsyncIterator[None]:
        self._set(self.entries | {registration})
        try:
            yield
        finally:
            self._set(self.entries - {registration})

    async def watch(self, service: str) -> AsyncGenerator[frozenset[rpcfw.Registration], None]:
        while True:
            changed = self.changed
            yield frozenset(entry for entry in self.entries if entry.service == service)
            await changed.wait()

    async def services(self) -> frozenset[str]:
        return frozenset(entry.service for entry in self.entries)

    async def close(self) -> None:
        pass

    def _set(self, entries: frozenset[rpcfw.Registration]) -> None:
        self.entries = entries
        self.changed.set()
        self.changed = asyncio.Event()


async def answers(registry: rpcfw.Registry | str) -> bool:
    options = rpcfw.ClusterOptions(attempt_s=5.0)
    async with rpcfw.connect(registry, cluster=options) as client:
        return await client.stub(Greeter).hello("Ada") == "Hello, Ada!"


def registrations(address: str) -> None:
    registration = rpcfw.Registration(
        service="hall.Greeter",
        endpoint=rpcfw.Endpoint.parse(f"{address}?zone=a&weight=50"),
        version="1.0",
        instance="4711",
        started_at=1.5,
    )
    assert registration.key == f"hall.Greeter/{address}"
    assert rpcfw.Registration.from_json(registration.to_json()) == registration
    assert (
        json.loads(registration.to_json()).items()
        >= {
            "service": "hall.Greeter",
            "endpoint": f"{address}?weight=50&zone=a",
            "version": "1.0",
            "instance": "4711",
            "started_at": 1.5,
        }.items()
    )


async def lists(address: str) -> None:
    assert await answers(StaticRegistry({"hall.Greeter": [f"{address}?zone=a&weight=50"]}))
    assert await answers(StaticRegistry([address]))
    assert await answers(address.replace("tcp://", "static://"))
    path = pathlib.Path("services.toml").resolve()
    path.write_text(f'[services]\n"hall.Greeter" = ["{address}?zone=a"]\n')
    file = FileRegistry(path, interval_s=1.0)
    assert await answers(file)
    assert await file.services() == {"hall.Greeter"}
    assert file.problem == ""
    await file.close()
    assert await answers(f"file://{path}?interval_s=1")
    try:
        async with file.register(rpcfw.Registration("hall.Greeter", rpcfw.Endpoint.parse(address))):
            pass
    except rpcfw.RpcError as error:
        assert error.code is rpcfw.Code.FAILED_PRECONDITION


async def objects(server: rpcfw.Server) -> None:
    store = MemoryStore(lease_s=10.0)
    for registry in (MemoryRegistry(store), Board()):
        async with rpcfw.register(server, registry):
            assert await registry.services() == {"hall.Greeter"}
            assert await answers(registry)
            watching = registry.watch("hall.Greeter")
            (known,) = await anext(watching)
            assert known.instance == server.instance
            await watching.aclose()
        assert await registry.services() == frozenset()
    store.stop(forget=False)
    store.start()
    assert store.lease_s == 10.0

    assert is_registry_url("static://127.0.0.1:7000", openers={})
    assert is_registry_url("board://here", openers={"board": lambda url: Board()})
    assert not is_registry_url("tcp://127.0.0.1:7000")
    opened = open_registry("board://here", openers={"board": lambda url: Board()})
    assert isinstance(opened, Board)
    await rpcfw.open_registry("static://127.0.0.1:7000").close()


async def rpcfws_own(server: rpcfw.Server) -> None:
    bounds = naming.RegistryLimits(
        max_registrations=100,
        max_per_service=100,
        max_service_bytes=100_000,
        max_names=100,
        max_leases=100,
        max_streams=100,
        per_client=0.5,
    )
    serving = naming.serve(
        "tcp://127.0.0.1:0", lease_s=10.0, bounds=bounds, limits=None, grace_s=1.0, transports=None
    )
    async with serving as registry:
        url = registry.endpoint.address.replace("tcp://", "rpcfw://")
        async with rpcfw.register(server, url) as member:
            await member.registered.wait()
            assert await answers(url)
            assert await answers(naming.NamingRegistry.from_url(f"{url}?timeout_s=5"))
        name = f"{url}/greeter"
        async with naming.bind(name, server, Greeter, advertise=server.endpoint) as binding:
            assert (binding.name, binding.lost) == ("greeter", "")
            assert binding.registration.endpoint == server.endpoint
            looking = rpcfw.lookup(
                name, Greeter, timeout_s=5.0, middleware=None, options=None, transports=None
            )
            async with looking as greeter:
                assert await greeter.hello("Ada") == "Hello, Ada!"
            assert (await naming.names(url))["greeter"].endpoint == server.endpoint
            async with naming.rebind(name, server.endpoint, Greeter, advertise=None):
                while not binding.lost:
                    await asyncio.sleep(0.01)
        async with naming.bind(name, server):
            async with naming.lookup(name, Greeter) as greeter:
                assert await greeter.hello("Ada") == "Hello, Ada!"
            await naming.unbind(name)
            try:
                await naming.unbind(name)
            except rpcfw.RpcError as error:
                assert error.code is rpcfw.Code.NOT_FOUND


async def main() -> None:
    async with rpcfw.serve(Greeter()) as server:
        address = server.endpoint.address
        registrations(address)
        await lists(address)
        await objects(server)
        await rpcfws_own(server)


if __name__ == "__main__":
    asyncio.run(main())
