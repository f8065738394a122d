"""The calls whose instructions are counted. Each is a server and a load of 64 concurrent calls."""

import asyncio
import contextlib
import dataclasses
import functools
import importlib
import itertools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

import pydantic

import rpcfw
from benchmarks import orders
from benchmarks.peers.contents import KEPT, ORDER_NUMBER, check_order, order_fields
from rpcfw.balancer import IpHash
from rpcfw.router import PreferZone

IN_FLIGHT = 64
Calls = Sequence[Callable[[], Awaitable[object]]]
Observers = Callable[[], list[Any]]

_HOST = "127.0.0.1"
_ROWS = [order_fields(number) for number in range(KEPT)]


@dataclasses.dataclass(frozen=True, slots=True)
class Counted:
    """A call.

    Attributes:
        serving: runs the server, and yields its address.
        calling: connects to the addresses, and yields a function for each call in flight.
    """

    serving: Callable[[], AbstractAsyncContextManager[str]]
    calling: Callable[..., AbstractAsyncContextManager[Calls]]


def _imported(name: str) -> Any:
    """Import a module when a call needs it, so that the other calls work without its packages."""
    return importlib.import_module(name)


def _patient() -> dict[str, Any]:
    """Return client options for a server that is silent for many seconds, as it can be under valgrind."""
    return {
        "cluster": rpcfw.ClusterOptions(heartbeat_s=600),
        "options": rpcfw.ConnectionOptions(keepalive_s=600),
    }


@contextlib.asynccontextmanager
async def _serving(service: object, **options: Any) -> AsyncIterator[str]:
    async with rpcfw.serve(service, **options) as server:
        yield f"{_HOST}:{server.endpoint.port}"


@contextlib.asynccontextmanager
async def _posting(address: str, *requests: bytes) -> AsyncIterator[Calls]:
    """Send HTTP requests in turn, over a connection for each call in flight."""
    json_calls, loop = _imported("benchmarks.json_calls"), asyncio.get_running_loop()
    port, calls = int(address.rpartition(":")[2]), []
    with contextlib.ExitStack() as stack:
        for _ in range(IN_FLIGHT):
            transport, connection = await loop.create_connection(json_calls.Connection, _HOST, port)
            stack.callback(transport.close)
            calls.append(functools.partial(next, map(connection.send, itertools.cycle(requests))))
        check_order(json_calls.Order.model_validate_json(await calls[0]()), object, ORDER_NUMBER)
        yield calls


# observers


def _metrics() -> list[Any]:
    return [_imported("rpcfw.telemetry").PrometheusMetrics()]


def _tracing() -> list[Any]:
    provider = _imported("opentelemetry.sdk.trace").TracerProvider()
    return [_imported("rpcfw.telemetry").Tracing(provider, sample_ratio=0.01)]


def _sdk_sampling() -> list[Any]:
    sampling = _imported("opentelemetry.sdk.trace.sampling")
    sampler = sampling.ParentBasedTraceIdRatio(0.01)
    provider = _imported("opentelemetry.sdk.trace").TracerProvider(sampler=sampler)
    return [_imported("rpcfw.telemetry").Tracing(provider)]


def _access_log() -> list[Any]:
    logger = logging.getLogger("benchmarks.access")  # a record is created, but not formatted
    logger.addHandler(logging.NullHandler())
    logger.propagate = False
    logger.setLevel(logging.INFO)
    return [_imported("rpcfw.telemetry").AccessLog(logger)]


def _statistics() -> list[Any]:
    return [_imported("rpcfw.telemetry").Statistics("0123456789abcdef")]


# the best case


class _Suspending(orders.OrderBook):
    async def get_order(self, order_id: int) -> orders.Order:
        await asyncio.sleep(0)
        return self._orders[order_id]


class _Failing(orders.OrderBook):
    async def get_order(self, order_id: int) -> orders.Order:
        raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "there is no such order")


def _with_task_factory() -> orders.OrderBook:
    asyncio.get_running_loop().set_task_factory(
        lambda loop, run, **options: asyncio.Task(run, loop=loop, **options)
    )
    return orders.OrderBook()


def _native(observers: Observers = list, service: Callable[[], object] = orders.OrderBook) -> Counted:
    @contextlib.asynccontextmanager
    async def calling(*addresses: str) -> AsyncIterator[Calls]:
        urls = [f"tcp://{address}" for address in addresses]
        async with rpcfw.connect(*urls, observers=observers()) as client:
            get_order = functools.partial(client.stub(orders.Orders).get_order, ORDER_NUMBER)

            async def fail() -> None:
                with contextlib.suppress(rpcfw.RpcError):
                    await get_order()

            yield [fail if service is _Failing else get_order] * IN_FLIGHT

    return Counted(lambda: _serving(service(), observers=observers()), calling)


@rpcfw.service("bench.Orders")
class _OrdersWithDefault(Protocol):
    @rpcfw.idempotent
    async def get_order(self, order_id: int = ORDER_NUMBER) -> orders.Order: ...


def _called_with(*arguments: int, client: Callable[[], dict[str, Any]] = dict, **named: int) -> Counted:
    """Return the native call with these arguments. `client` returns options for `rpcfw.connect`."""

    @contextlib.asynccontextmanager
    async def calling(*addresses: str) -> AsyncIterator[Calls]:
        urls = [f"tcp://{address}?zone=eu" for address in addresses]
        async with rpcfw.connect(*urls, **client()) as connected:
            stub = connected.stub(_OrdersWithDefault)
            yield [functools.partial(stub.get_order, *arguments, **named)] * IN_FLIGHT

    return Counted(lambda: _serving(orders.OrderBook()), calling)


@rpcfw.service("bench.Feed")
class _Feed:
    """Streams of 20 items of 1 KB."""

    async def download(self) -> AsyncIterator[bytes]:
        for _ in range(20):
            yield bytes(1000)

    async def upload(self, items: AsyncIterator[bytes]) -> int:
        return sum([len(item) async for item in items])


def _stream(scheme: str) -> Counted:
    """Return a download whose items the client uploads again."""

    @contextlib.asynccontextmanager
    async def calling(address: str) -> AsyncIterator[Calls]:
        async with rpcfw.connect(f"{scheme}://{address}", timeout_s=600) as client:
            feed = client.stub(_Feed)
            yield [lambda: feed.upload(feed.download())] * IN_FLIGHT

    return Counted(lambda: _serving(_Feed(), protocols=[_imported("rpcfw.grpc").Grpc()]), calling)


@rpcfw.service("bench.Events")
class _Events:
    """The same empty method, with and without a reply."""

    async def ask(self, number: int) -> None:
        pass

    @rpcfw.method(oneway=True)
    async def tell(self, number: int) -> None:
        pass


def _event(method: str, scheme: str = "tcp") -> Counted:
    """Return a call of `_Events`. A round trip follows each burst, so that the client cannot outrun the server."""

    @contextlib.asynccontextmanager
    async def calling(address: str) -> AsyncIterator[Calls]:
        async with rpcfw.connect(f"{scheme}://{address}", timeout_s=600) as client:
            events = client.stub(_Events)
            send = getattr(events, method)
            channel: Any = client.channels[0]
            round_trip = channel.ping if scheme == "udp" else functools.partial(events.ask, 0)
            numbers = itertools.count(1)

            async def call() -> None:
                number = next(numbers)
                await send(number)
                if number % IN_FLIGHT == 0:
                    await round_trip()

            # A one-way call does not wait, so one task sends the whole burst.
            yield [call] if method == "tell" else [call] * IN_FLIGHT

    limits = rpcfw.Limits(busy_poll_turns=0)
    return Counted(lambda: _serving(_Events(), listen=f"{scheme}://{_HOST}:0", limits=limits), calling)


def _grpc(name: str, *, is_stock: bool = True) -> Counted:
    """Return the gRPC call, made by a stock grpc.aio client or by rpcfw's."""

    def service() -> Any:
        return getattr(_imported("benchmarks.grpc_calls"), name)

    @contextlib.asynccontextmanager
    async def calling(address: str) -> AsyncIterator[Calls]:
        grpc_calls = _imported("benchmarks.grpc_calls")
        async with contextlib.AsyncExitStack() as stack:
            if is_stock:
                port = int(address.rpartition(":")[2])
                stub = await stack.enter_async_context(grpc_calls.grpc_aio_client(port))
            else:
                client = await stack.enter_async_context(rpcfw.connect(f"grpc://{address}", **_patient()))
                stub = client.stub(service())
            check_order(await stub.get_order(ORDER_NUMBER), object, ORDER_NUMBER)
            yield [functools.partial(stub.get_order, ORDER_NUMBER)] * IN_FLIGHT

    return Counted(lambda: _serving(service()(), protocols=[rpcfw.grpc.Grpc()]), calling)


def _http(
    verb: str, vary: Callable[[bytes], list[bytes]] = lambda request: [request], **options: Any
) -> Counted:
    """Return the JSON call. `vary` returns the requests to send in turn, and `options` go to `_http_server`."""

    def calling(address: str) -> AbstractAsyncContextManager[Calls]:
        return _posting(address, *vary(getattr(_imported("benchmarks.json_calls"), verb)))

    return Counted(functools.partial(_http_server, **options), calling)


def _http_server(service: str = "Orders", *, is_compiled: bool = True) -> AbstractAsyncContextManager[str]:
    class Subclass(rpcfw.http.Http):
        """A subclass always takes the Python path."""

    http = rpcfw.http.Http() if is_compiled else Subclass()
    return _serving(getattr(_imported("benchmarks.json_calls"), service)(), protocols=[http])


def _with_request_ids(request: bytes) -> list[bytes]:
    return [request.replace(b"Accept:", b"X-Request-Id: %d\r\nAccept:" % number) for number in range(7)]


# the production call


def _production(observers: Observers = list, *, has_metadata: bool = False) -> Counted:
    """Return the native production call, with more observers on both sides, or with metadata for each call."""

    @contextlib.asynccontextmanager
    async def calling(address: str) -> AsyncIterator[Calls]:
        production = _imported("benchmarks.production.on_rpcfw")
        token, workload = production.workload.issue_token(), production.workload
        async with production.connected(address, token, 600, observers(), **_patient()) as shop:

            def place_order() -> Any:
                stub = shop.with_options(metadata={"request-id": "r-1234"}) if has_metadata else shop
                return stub.place_order(workload.Cart(items=workload.ITEMS, note=workload.NOTE))

            check_order(await place_order(), object, ORDER_NUMBER)
            yield [place_order] * IN_FLIGHT

    return Counted(lambda: _imported("benchmarks.production.on_rpcfw").serving(observers()), calling)


def _production_over(protocol: str) -> Counted:
    """Return the production call to one server, over `http` or `grpc`."""

    def serving() -> AbstractAsyncContextManager[str]:
        production = _imported("benchmarks.production.on_rpcfw")
        served = rpcfw.grpc.Grpc() if protocol == "grpc" else rpcfw.http.Http()
        return _serving(
            production.Shop(), middleware=production.middleware(), observers=_metrics(), protocols=[served]
        )

    @contextlib.asynccontextmanager
    async def calling(address: str) -> AsyncIterator[Calls]:
        production = _imported("benchmarks.production.on_rpcfw")
        token, workload = production.workload.issue_token(), production.workload
        cart = workload.Cart(items=workload.ITEMS, note=workload.NOTE)
        if protocol == "grpc":
            async with production.connected(f"grpc://{address}", token, 600, nodes=1, **_patient()) as shop:
                check_order(await shop.place_order(cart), object, ORDER_NUMBER)
                yield [functools.partial(shop.place_order, cart)] * IN_FLIGHT
            return
        body = f'{{"cart":{cart.model_dump_json()}}}'
        head = (
            f"POST /bench.Shop/place_order HTTP/1.1\r\n{_imported('benchmarks.json_calls').HEADERS}"
            f"Authorization: Bearer {token}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        )
        async with _posting(address, f"{head}\r\n\r\n{body}".encode()) as calls:
            yield calls

    return Counted(serving, calling)


class _Item(pydantic.BaseModel):
    sku: str
    qty: int
    price: float


class _CheckedItem(_Item):
    """An item with a validator and a default that the client leaves unset."""

    gift: bool = False

    @pydantic.field_validator("qty")
    @classmethod
    def _check(cls, qty: int) -> int:
        return qty


class _CheckedCart(pydantic.BaseModel):
    items: list[_CheckedItem]
    note: str


class _LabelledCart(pydantic.BaseModel):
    """A cart with a dict field and a default that the client leaves unset."""

    items: list[_Item]
    note: str
    labels: dict[str, str]
    gift: bool = False


def _production_of(cart_type: Any, **fields: object) -> Counted:
    """Return the native production call with another model for its request."""

    def service() -> Any:
        production = _imported("benchmarks.production.on_rpcfw")
        order_type, items = production.Order, production.workload.ITEMS

        async def place_order(self: Any, cart: Any, user: str = rpcfw.Depends(production.get_user)) -> Any:
            await asyncio.sleep(0)
            return order_type(id=ORDER_NUMBER, user=user, items=items, note=cart.note)

        place_order.__annotations__ = {"cart": cart_type, "user": str, "return": order_type}
        return rpcfw.service("bench.Shop")(type("Shop", (), {"place_order": place_order}))

    @contextlib.asynccontextmanager
    async def calling(address: str) -> AsyncIterator[Calls]:
        production = _imported("benchmarks.production.on_rpcfw")
        token, row = production.workload.issue_token(), _ROWS[ORDER_NUMBER]
        cart = cart_type(items=row["items"], note=row["note"], **fields)
        async with production.connected(address, token, 600, service=service(), **_patient()) as shop:
            check_order(await shop.place_order(cart), object, ORDER_NUMBER)
            yield [functools.partial(shop.place_order, cart)] * IN_FLIGHT

    return Counted(lambda: _imported("benchmarks.production.on_rpcfw").serving(service=service()), calling)


CALLS = {
    "native": _native(),
    "keyword": _called_with(order_id=ORDER_NUMBER),
    "default-argument": _called_with(),
    "cluster": _called_with(ORDER_NUMBER),
    "cluster-ip-hash": _called_with(ORDER_NUMBER, client=lambda: {"balancer": IpHash()}),
    "cluster-router": _called_with(
        ORDER_NUMBER, client=lambda: {"cluster": rpcfw.ClusterOptions(routers=[PreferZone("eu")])}
    ),
    "cluster-pool": _called_with(
        ORDER_NUMBER, client=lambda: {"options": rpcfw.ConnectionOptions(pool_size=2)}
    ),
    "native-metrics": _native(_metrics),
    "suspending": _native(service=_Suspending),
    "failing": _native(service=_Failing),
    "task-factory": _native(service=_with_task_factory),
    "answered": _event("ask"),
    "oneway": _event("tell"),
    "oneway-udp": _event("tell", "udp"),
    "stream": _stream("tcp"),
    "grpc-stream": _stream("grpc"),
    "grpc": _grpc("Orders"),
    "grpc-pydantic": _grpc("ModelOrders"),
    "grpc-validator": _grpc("ValidatedOrders"),
    "grpc-own": _grpc("Orders", is_stock=False),
    "grpc-own-pydantic": _grpc("ModelOrders", is_stock=False),
    "http-get": _http("GET"),
    "http-post": _http("POST"),
    "http-get-dataclasses": _http("GET", service="DataclassOrders"),
    "http-suspending": _http("GET", lambda request: [_imported("benchmarks.json_calls").waiting(request)]),
    "http-request-id": _http("GET", _with_request_ids),
    "http-python": _http("GET", is_compiled=False),
    "production": _production(),
    "production-http": _production_over("http"),
    "production-grpc": _production_over("grpc"),
    "tracing": _production(_tracing),
    "tracing-sdk": _production(_sdk_sampling),
    "access-log": _production(_access_log),
    "statistics": _production(_statistics),
    "metadata": _production(has_metadata=True),
    "validator": _production_of(_CheckedCart),
    "dict-field": _production_of(_LabelledCart, labels={"channel": "web"}),
}
