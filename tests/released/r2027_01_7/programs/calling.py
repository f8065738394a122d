"""Calls of every kind between a server and a client, with all that a caller may say about them."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator
from typing import Protocol

import rpcfw


class OutOfStock(rpcfw.ServiceError):
    sku: str
    left: int = 0


@rpcfw.service("shop.Orders", version="1.2")
class Orders(Protocol):
    """Takes orders."""

    @rpcfw.method(timeout_s=5.0, raises=[OutOfStock])
    async def place(self, sku: str, amount: int = 1) -> int: ...

    async def slow(self) -> None: ...

    async def context(self) -> dict[str, str]: ...

    def watch(self, user: str) -> AsyncIterator[int]: ...

    async def upload(self, lines: AsyncIterator[str]) -> int: ...

    def chat(self, lines: AsyncIterator[str]) -> AsyncIterator[str]: ...

    @rpcfw.method(oneway=True)
    async def seen(self, order_id: int) -> None: ...


class Shop(Orders):
    def __init__(self) -> None:
        self.noted: asyncio.Queue[str] = asyncio.Queue()

    async def place(self, sku: str, amount: int = 1) -> int:
        if sku == "nothing":
            raise rpcfw.RpcError(
                rpcfw.Code.NOT_FOUND, "there is none", {"sku": sku}, origin=rpcfw.Origin.LOCAL, executed=True
            )
        if amount > 10:
            raise OutOfStock(sku, left=10)
        return 7 // amount

    async def slow(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            self.noted.put_nowait("cancelled")

    async def context(self) -> dict[str, str]:
        call = rpcfw.current_call()
        rpcfw.set_reply_metadata({"node": "a", "raw": b"\x01"})
        assert call.method.path == "shop.Orders/context"
        assert call.arguments == ()
        assert call.deadline < math.inf
        assert 0 < call.remaining_s(asyncio.get_running_loop()) <= 5
        assert not call.is_over
        assert call.server_context is not None
        assert call.route is None
        return {"trace": str(call.metadata["trace"]), "peer": call.peer}

    async def watch(self, user: str) -> AsyncIterator[int]:
        try:
            for order_id in range(1_000_000):
                yield order_id
        finally:
            self.noted.put_nowait("closed")

    async def upload(self, lines: AsyncIterator[str]) -> int:
        return sum([1 async for line in lines])

    async def chat(self, lines: AsyncIterator[str]) -> AsyncIterator[str]:
        async for line in lines:
            yield line.upper()

    async def seen(self, order_id: int) -> None:
        self.noted.put_nowait(f"seen {order_id}")


async def words() -> AsyncIterator[str]:
    for word in ("one", "two", "three"):
        yield word


async def call(shop: Shop, client: rpcfw.Client) -> None:
    orders = client.stub(Orders)
    assert await orders.place("tea") == 7
    assert await orders.place(sku="tea", amount=7) == 1
    assert await orders.upload(words()) == 3
    assert [line async for line in orders.chat(words())] == ["ONE", "TWO", "THREE"]
    await orders.seen(7)
    assert await shop.noted.get() == "seen 7"
    async with contextlib.aclosing(orders.watch("ada")) as items:
        async for order_id in items:
            if order_id == 3:
                break
    assert await shop.noted.get() == "closed"


async def options(client: rpcfw.Client) -> None:
    replied: dict[str, str | bytes] = {}
    stub = rpcfw.with_options(
        client.stub(Orders),
        timeout_s=5.0,
        metadata={"trace": "4711"},
        reply_metadata=replied,
        route=rpcfw.CallRoute(pinned=None, every=False),
    )
    told = await stub.context()
    assert told["trace"] == "4711"
    assert told["peer"].startswith("127.0.0.1")
    assert replied == {"node": "a", "raw": b"\x01"}
    again = stub.with_options(timeout_s=4.0, metadata={"trace": "1"}, reply_metadata=None, route=None)
    assert (await again.context())["trace"] == "1"


async def errors(shop: Shop, client: rpcfw.Client) -> None:
    orders = client.stub(Orders)
    try:
        await orders.place("tea", 12)
    except OutOfStock as error:
        assert (error.sku, error.left) == ("tea", 10)
    else:
        raise AssertionError("a declared error arrives as itself")

    async def failure(calling: object) -> rpcfw.RpcError:
        try:
            await calling
        except rpcfw.RpcError as error:
            return error
        raise AssertionError("the call succeeded")

    error = await failure(orders.place("nothing"))
    assert (error.code, error.message, error.details) == (
        rpcfw.Code.NOT_FOUND,
        "there is none",
        {"sku": "nothing"},
    )
    assert (error.origin, error.executed, error.remote_traceback) == (rpcfw.Origin.REMOTE, True, None)
    assert error.endpoint == ""
    assert str(error) == "NOT_FOUND: there is none"

    assert (await failure(orders.place("tea", amount="many"))).code is rpcfw.Code.INVALID_ARGUMENT
    assert (await failure(orders.place("tea", amount=0))).code is rpcfw.Code.UNKNOWN
    late = await failure(rpcfw.with_options(orders, timeout_s=0.01).slow())
    assert late.code is rpcfw.Code.DEADLINE_EXCEEDED
    assert await shop.noted.get() == "cancelled"
    try:
        async with asyncio.timeout(0.01):
            await orders.slow()
    except TimeoutError:
        assert await shop.noted.get() == "cancelled"
    try:
        orders.place()
    except TypeError as error:
        assert "sku" in str(error)


def count(handler: rpcfw.Handler) -> rpcfw.Handler:
    """A middleware, for either side."""

    async def counted(call: rpcfw.Call) -> object:
        seen.append(call.method.name)
        return await handler(call)

    return counted


seen: list[str] = []


async def main() -> None:
    shop = Shop()
    async with (
        rpcfw.serve(
            shop,
            listen="tcp://127.0.0.1:0",
            middleware=[count],
            limits=rpcfw.Limits(),
            grace_s=5.0,
            dev=False,
            transports=None,
        ) as server,
        rpcfw.connect(
            server.endpoint,
            timeout_s=5.0,
            balancer=None,
            middleware=[count],
            options=rpcfw.ConnectionOptions(),
            transports=None,
            cluster=None,
        ) as client,
    ):
        await call(shop, client)
        assert seen[:2] == ["place", "place"]  # the client's, then the server's
        await options(client)
        await errors(shop, client)


if __name__ == "__main__":
    asyncio.run(main())
