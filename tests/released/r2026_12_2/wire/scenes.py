"""Conversations between a client and a server of release 0.2.0."""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable

import rpcfw
from rpcfw.auth import BearerToken, Login, StaticTokens, requires
from rpcfw.middleware import only_for


@dataclasses.dataclass
class Order:
    order_id: int
    sku: str = "tea"
    paid: bool = False


class OutOfStock(rpcfw.ServiceError):
    sku: str
    left: int = 0


@rpcfw.service("shop.Orders", version="1.0")
class Shop:
    def __init__(self) -> None:
        self.forgotten: list[int] = []
        self.cancelled = 0

    @rpcfw.idempotent
    async def get(self, order_id: int, sku: str = "tea") -> Order:
        metadata = rpcfw.current_call().metadata
        if "trace" in metadata:
            rpcfw.set_reply_metadata({"traced": metadata["trace"]})
        return Order(order_id, sku)

    @rpcfw.method(raises=[OutOfStock])
    async def place(self, order: Order) -> Order:
        if order.sku == "moon":
            raise OutOfStock("moon", left=1)
        if order.sku == "sun":
            raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "there is no sun", {"sky": "grey"})
        return Order(order.order_id // order.order_id, order.sku)

    @rpcfw.method(oneway=True)
    async def forget(self, order_id: int) -> None:
        self.forgotten.append(order_id)

    async def watch(self, first: int, count: int) -> AsyncIterator[Order]:
        for number in range(first, first + count):
            yield Order(number)

    async def total(self, orders: AsyncIterator[Order], start: int = 0) -> int:
        return start + sum([order.order_id async for order in orders])

    async def pay(self, orders: AsyncIterator[Order]) -> AsyncIterator[Order]:
        async for order in orders:
            yield dataclasses.replace(order, paid=True)

    async def scan(self, data: bytes) -> bytes:
        return data

    async def lead(self, to: str | None) -> None:
        raise rpcfw.Redirect(to) if to else rpcfw.Redirect(retry_after_s=0.25)

    async def wait(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled += 1


@rpcfw.service("shop.Support", version="1.0")
class Support:
    @requires("support")
    async def whoami(self) -> str:
        return rpcfw.current_call().principal.name


async def some(count: int) -> AsyncIterator[Order]:
    for number in range(count):
        yield Order(number)


async def unary(client: rpcfw.Client) -> None:
    shop = client.stub(Shop)
    assert await shop.get(7) == Order(7)
    assert await shop.get(order_id=8, sku="milk") == Order(8, "milk")


async def options(client: rpcfw.Client) -> None:
    """A deadline, metadata both ways, a one-way call."""
    shop, replied = client.stub(Shop), {}
    traced = rpcfw.with_options(
        shop, timeout_s=30.0, metadata={"trace": b"\x01\x02", "tenant": "ada"}, reply_metadata=replied
    )
    assert await traced.get(7) == Order(7)
    assert replied == {"traced": b"\x01\x02"}
    await shop.forget(7)
    assert await shop.get(1) == Order(1)


async def errors(client: rpcfw.Client) -> None:
    """A declared one, an RpcError, one that was not declared, a refusal."""
    shop = client.stub(Shop)
    try:
        await shop.place(Order(1, "moon"))
    except OutOfStock as error:
        assert (error.sku, error.left) == ("moon", 1)
    codes = []
    for order in (Order(1, "sun"), Order(0), Order("one")):
        try:
            await shop.place(order)
        except rpcfw.RpcError as error:
            codes.append((error.code, error.executed, error.details))
    assert codes == [
        (rpcfw.Code.NOT_FOUND, True, {"sky": "grey"}),
        (rpcfw.Code.UNKNOWN, True, {}),
        (rpcfw.Code.INVALID_ARGUMENT, False, {}),
    ]


async def streams(client: rpcfw.Client) -> None:
    shop = client.stub(Shop)
    assert [order.order_id async for order in shop.watch(5, count=300)] == [*range(5, 305)]
    assert await shop.total(some(9), start=1) == 37
    assert [order.paid async for order in shop.pay(some(6))] == [True] * 6


async def large(client: rpcfw.Client) -> None:
    """Messages that go in pieces, both ways."""
    data = bytes(600_000)
    assert await client.stub(Shop).scan(data) == data


async def cancelled(client: rpcfw.Client) -> None:
    """A call given up, a stream left early."""
    shop = client.stub(Shop)
    waiting = asyncio.create_task(shop.wait())
    assert await shop.get(1) == Order(1)
    waiting.cancel()
    await asyncio.wait([waiting])
    async with contextlib.aclosing(shop.watch(0, 1_000_000)) as orders:
        assert await anext(orders) == Order(0)
    assert await shop.get(2) == Order(2)


async def bearer_token(client: rpcfw.Client) -> None:
    """A valid token, sent by the middleware."""
    assert await client.stub(Support).whoami() == "ada"


async def rejected_tokens(client: rpcfw.Client) -> None:
    """No token, an unknown token, and a token without the required role."""
    codes = []
    for metadata in ({}, {"authorization": "Bearer unknown"}, {"authorization": "Bearer token-of-bob"}):
        try:
            await rpcfw.with_options(client.stub(Support), metadata=metadata).whoami()
        except rpcfw.RpcError as error:
            codes.append((error.code.name, error.executed))
    assert codes == [("UNAUTHENTICATED", False), ("UNAUTHENTICATED", False), ("PERMISSION_DENIED", False)]


async def redirect(client: rpcfw.Client) -> None:
    """Redirects with and without a target. The client has no retries, so it does not follow them."""
    targets = []
    for to in ("tcp://leader.invalid:7000", None):
        try:
            await client.stub(Shop).lead(to)
        except rpcfw.RpcError as error:
            assert (error.code, error.executed) == (rpcfw.Code.UNAVAILABLE, False)
            targets.append(error.to if to else error.details["retry_after_s"])
    assert targets == ["tcp://leader.invalid:7000", 0.25]


def serve(shop: Shop) -> rpcfw.Server:
    """Create the server for all scenes. Only `Support` requires authentication."""
    users = {"token-of-ada": rpcfw.Principal("ada", {"support"}), "token-of-bob": rpcfw.Principal("bob")}
    return rpcfw.serve(shop, Support(), middleware=[only_for(Support, Login(StaticTokens(users)))])


CLIENT_OPTIONS = {"bearer_token": {"middleware": [BearerToken("token-of-ada")]}, "redirect": {"retry": None}}
"""Arguments of `rpcfw.connect`, by scene."""
SCENES: dict[str, Callable[[rpcfw.Client], Awaitable[None]]] = {
    "unary": unary,
    "options": options,
    "errors": errors,
    "streams": streams,
    "large": large,
    "cancelled": cancelled,
    "bearer_token": bearer_token,
    "rejected_tokens": rejected_tokens,
    "redirect": redirect,
}


def look_after(scene: str, shop: Shop) -> None:
    """What the server's side must have seen."""
    assert shop.forgotten == ([7] if scene == "options" else [])
    assert shop.cancelled == (1 if scene == "cancelled" else 0)
