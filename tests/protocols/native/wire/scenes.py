"""Conversations between a real client and server. The clock is frozen, so the bytes are reproducible."""

from __future__ import annotations

import asyncio
import contextlib
import random
import types
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from unittest import mock

import rpcfw
from rpcfw._client.callbacks import Callbacks
from rpcfw._core.limits import ConnectionLimits
from tests.protocols.native.wire.ends import Ends, serve
from tests.protocols.native.wire.links import split, turn
from tests.protocols.native.wire.recordings import Said
from tests.protocols.native.wire.shop import Order, Orders, OutOfStock
from tests.support.virtual_time import VirtualLoop

SMALL = ConnectionLimits(max_frame_bytes=16_384, max_message_bytes=50_000, window_bytes=300)
Scene = Callable[[Ends, Orders], Awaitable[Any]]


async def _orders(count: int) -> AsyncIterator[Order]:
    for number in range(count):
        if number == count // 2:
            await turn(6)  # let the peer read earlier items and grant credit
        yield Order(number, "pen")


async def unary(ends: Ends, orders: Orders) -> None:
    assert await orders.get(7) == Order(7, "pen")


async def options(ends: Ends, orders: Orders) -> None:
    """A deadline, metadata both ways, a one-way call."""
    seen: dict[str, str | bytes] = {}
    stub: Any = orders
    await stub.with_options(timeout_s=0.5, metadata={"trace": b"\x01\x02"}, reply_metadata=seen).get(7)
    assert seen == {"cache": "miss"}
    await orders.forget(7)
    await turn(3)


async def errors(ends: Ends, orders: Orders) -> None:
    """Trigger a declared error, an RpcError with details, invalid arguments and an unknown method."""
    for order in (Order(1, "moon"), Order(2, "")):
        with contextlib.suppress(OutOfStock, rpcfw.RpcError):
            await orders.place(order)
    with contextlib.suppress(rpcfw.RpcError):
        await orders.get("seven")  # type: ignore[arg-type]  # refused by the server
    by_name = ends.client._methods
    for spec, (_, codec) in list(by_name.items()):
        by_name[spec] = (999, codec)
    with contextlib.suppress(rpcfw.RpcError):
        await orders.get(7)


async def streams(ends: Ends, orders: Orders) -> None:
    """Run every kind of stream through a 300-byte window, which soon fills."""
    assert [order.id async for order in orders.watch(5, 70)] == [*range(5, 75)]
    assert await orders.total(_orders(9)) == 36
    assert [order.paid async for order in orders.pay(_orders(6))] == [True] * 6


async def chunks(ends: Ends, orders: Orders) -> None:
    """A message above the frame limit both ways, and a small call that overtakes it."""
    scan = asyncio.create_task(orders.scan(bytes(40_000)))
    await turn()
    assert await orders.get(1) == Order(1, "pen")
    assert await scan == bytes(40_000)


async def endings(ends: Ends, orders: Orders) -> None:
    """Cancel a call and a partly sent message, then ping and drain."""
    waiting = asyncio.create_task(orders.wait())
    await turn(3)
    waiting.cancel()
    await turn(3)
    ends.near.limit = 0  # so that the first chunk stays the only one
    scan = asyncio.create_task(orders.scan(bytes(40_000)))
    await turn(3)
    scan.cancel()
    await turn(3)
    ends.near.limit = None
    ends.near.relieve()
    await asyncio.wait([waiting, scan])
    await ends.client.session.ping()
    for connection in ends.server._connections:
        connection.send_away("the server is shutting down")
    await turn(3)


@rpcfw.service("shop.Basket")
class Basket:
    async def size(self) -> int:
        return 2


@rpcfw.service("shop.Baskets")
class Baskets:
    async def open(self) -> rpcfw.Ref[Basket]:
        return Basket()

    async def check_out(self, basket: rpcfw.Ref[Basket]) -> None:
        assert isinstance(basket, Basket)


async def references(ends: Ends, orders: Orders) -> None:
    """A reference is received, called, returned to its owner and released. The server then shuts down."""
    resources = ends.client.session._resources
    shared: Any = types.SimpleNamespace(options=rpcfw.ConnectionOptions(), resources=resources)
    callbacks = Callbacks(shared, None, (), (), ())
    resources.references = callbacks.table_for
    baskets = ends.stub(Baskets)
    with mock.patch("rpcfw._server.references.table.new_rng", return_value=random.Random(0)):
        basket = await baskets.open()
    assert await basket.size() == 2
    await baskets.check_out(basket)
    rpcfw.release(basket)
    await turn(5)
    assert ends.server.references == 0
    ends.server._connections.send_away()
    await turn(3)
    await callbacks.close()


SCENES: dict[str, Scene] = {
    "unary": unary,
    "options": options,
    "errors": errors,
    "streams": streams,
    "chunks": chunks,
    "endings": endings,
    "references": references,
}


def play(name: str) -> list[Said]:
    """Run a scene and return its writes in order."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(_play(name))


async def _play(name: str) -> list[Said]:
    settings = ConnectionLimits() if name in ("unary", "options", "errors") else SMALL
    limits = rpcfw.Limits(block_threshold_s=None, keepalive_s=None, connection=settings)
    server = serve(Baskets() if name == "references" else Orders(), limits=limits)
    server.instance = "0123456789abcdef"  # random by default
    ends = await Ends(server, settings).open()
    await SCENES[name](ends, ends.stub(Orders))
    said = [(who, frame) for who, data in ends.writes for frame in split(data)]
    await ends.close()
    await server.close()
    return said


__all__ = ["SCENES", "play"]
