"""A service, a few servers and an in-memory store for the tests of traffic rules."""

import asyncio
import collections
import contextlib
import copy
import functools
from collections.abc import AsyncIterator
from typing import Protocol

import rpcfw
from rpcfw.config import ConfigError, TrafficRules
from rpcfw.config.rules.document import validated
from rpcfw.config.rules.editing import set_rule, unset_rule
from rpcfw.transport import default_transports

SERVICE = "shop.Stock"
TRANSPORTS = default_transports()
serve = functools.partial(rpcfw.serve, transports=TRANSPORTS)
connect = functools.partial(rpcfw.connect, transports=TRANSPORTS)


@rpcfw.service(SERVICE)
class Stock(Protocol):
    @rpcfw.idempotent
    async def name(self) -> str: ...
    def names(self) -> AsyncIterator[str]: ...
    async def take(self) -> str: ...
    async def left_s(self) -> float: ...
    def lefts_s(self) -> AsyncIterator[float]: ...


class Warehouse(Stock):
    def __init__(self, name):
        self._name, self.calls, self.error = name, 0, None

    async def name(self) -> str:
        self.calls += 1
        if self.error is not None:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, self.error)
        return self._name

    async def names(self) -> AsyncIterator[str]:
        yield await self.name()

    async def take(self) -> str:
        return await self.name()

    async def left_s(self) -> float:
        return min(1e6, rpcfw.current_call().remaining_s(asyncio.get_running_loop()))

    async def lefts_s(self) -> AsyncIterator[float]:
        yield await self.left_s()


class Store:
    """A source whose reads take `delay_s`, and fail while `is_down` is set."""

    name = "store"

    def __init__(self, delay_s=0.0):
        self.document, self.delay_s, self.is_down = {}, delay_s, False
        self.watchers = set()

    async def read(self):
        await asyncio.sleep(self.delay_s)
        if self.is_down:
            raise ConfigError(self.name, "", "unreachable")
        return copy.deepcopy(self.document)

    async def changes(self):
        self.watchers.add(changed := asyncio.Event())
        try:
            while True:
                yield
                await changed.wait()
                changed.clear()
        finally:
            self.watchers.discard(changed)

    async def update(self, change):
        self.document = change(self.document)
        for changed in self.watchers:
            changed.set()

    async def close(self):
        pass

    async def set(self, kind, value, key=None, *, method=""):
        await set_rule(self, f"{SERVICE}/{method}".rstrip("/"), kind, value, key)
        await asyncio.sleep(0.5 if self.watchers else 0)

    async def unset(self, kind, key=None):
        assert await unset_rule(self, SERVICE, kind, key)
        await asyncio.sleep(0.5)


@contextlib.asynccontextmanager
async def fleet(store, *names, **options):
    """Start a server for each name, such as `a?tag=x`, and yield a stub, the services and the client."""
    services = {name.partition("?")[0]: Warehouse(name.partition("?")[0]) for name in names}
    async with contextlib.AsyncExitStack() as stack:
        for name, service in services.items():
            await stack.enter_async_context(serve(service, listen=f"mem://{name}"))
        client = connect(*(f"mem://{name}" for name in names), rules=TrafficRules(store), **options)
        await stack.enter_async_context(client)
        yield client.stub(Stock), services, client


@contextlib.asynccontextmanager
async def closing(resource):
    """Close a client or a source after the block, without entering it."""
    try:
        yield resource
    finally:
        await resource.close()


async def spread(stub, count=30):
    """Count which servers answer. Every fifth call is a stream."""
    return collections.Counter(
        [
            await stub.name() if index % 5 else "".join([name async for name in stub.names()])
            for index in range(count)
        ]
    )


async def read_rules(source):
    return validated(await source.read(), source)
