"""The service in rpcfw, with default settings and one server for each protocol. It uses only the public API."""

import contextlib
import functools
from collections.abc import AsyncIterator
from typing import Any

import rpcfw
from benchmarks.everyday import clients, tokens
from benchmarks.everyday.cases import Case, Work
from benchmarks.everyday.orders import (
    DATACLASSES,
    DICTS,
    INTERNAL_ORDERS,
    MODELS,
    ORDER_LIST,
    ORM_ROWS,
    Order,
    OrderPage,
    OrderRecord,
    OrderView,
    checksum,
    large_request,
    new_models,
)
from benchmarks.everyday.subject import Caller, EverydaySubject
from benchmarks.everyday.values import VALUES
from rpcfw.auth import BearerToken
from rpcfw.grpc import Grpc
from rpcfw.http import Http

SERVICE_NAME = "everyday.Orders"
PACKAGES = ("pydantic", "msgspec", "sqlalchemy", "uvloop")


async def yield_value() -> AsyncIterator[int]:
    yield 1


@rpcfw.service(SERVICE_NAME)
class Orders:
    """The service under measurement."""

    @rpcfw.http.get("/models")
    async def list_models(self, limit: int) -> list[Order]:
        return MODELS[:limit]

    @rpcfw.http.get("/dataclasses")
    async def list_dataclasses(self, limit: int) -> list[OrderRecord]:
        return DATACLASSES[:limit]

    @rpcfw.http.get("/orm")
    async def list_orm(self, limit: int) -> list[OrderView]:
        return ORM_ROWS[:limit]

    @rpcfw.http.get("/dicts")
    async def list_dicts(self, limit: int) -> list[Order]:
        return DICTS[:limit]

    @rpcfw.http.get("/subclasses")
    async def list_subclasses(self, limit: int) -> list[Order]:
        return INTERNAL_ORDERS[:limit]

    @rpcfw.http.get("/envelope")
    async def list_envelope(self, limit: int, value: int = rpcfw.Depends(yield_value)) -> dict[str, Any]:
        return {"items": MODELS[:limit]}

    @rpcfw.http.get("/page")
    async def list_page(self, limit: int, value: int = rpcfw.Depends(yield_value)) -> OrderPage:
        return {"items": ORM_ROWS[:limit]}

    @rpcfw.http.get("/new")
    async def list_new(self, limit: int) -> list[Order]:
        return new_models(limit)

    @rpcfw.http.get("/stream")
    async def stream_models(self, limit: int) -> AsyncIterator[Order]:
        for order in MODELS[:limit]:
            yield order

    @rpcfw.http.post("/orders")
    async def submit(self, orders: list[Order]) -> int:
        return checksum(orders)


@rpcfw.service("everyday.Values")
class TypedValues:
    """Results without models. The server checks that their numbers have the declared classes."""

    async def tuples(self) -> list[tuple[int, float]]:
        return VALUES[Work.TUPLES]

    async def named(self) -> list[tuple[int, float]]:
        return VALUES[Work.NAMED]

    async def enums(self) -> list[int]:
        return VALUES[Work.ENUMS]

    async def counters(self) -> dict[str, dict[str, int]]:
        return VALUES[Work.COUNTERS]

    async def floats(self) -> list[float]:
        return VALUES[Work.FLOATS]

    @rpcfw.http.post("/lines")
    async def lines(self) -> dict[str, Any]:
        return VALUES[Work.LINES]


@rpcfw.service("everyday.Values")
class UntypedValues:
    """The results of `TypedValues`, which the server sends without a check."""

    async def tuples(self) -> Any:
        return VALUES[Work.TUPLES]

    async def named(self) -> Any:
        return VALUES[Work.NAMED]

    async def enums(self) -> Any:
        return VALUES[Work.ENUMS]

    async def counters(self) -> Any:
        return VALUES[Work.COUNTERS]

    async def floats(self) -> Any:
        return VALUES[Work.FLOATS]


@contextlib.asynccontextmanager
async def serving(*protocol_types: type[Http | Grpc]) -> AsyncIterator[str]:
    """Run a server with the native protocol and these others, and yield its host and port."""
    protocols = [protocol_type() for protocol_type in protocol_types]
    async with rpcfw.serve(Orders(), listen="tcp://127.0.0.1:0", protocols=protocols) as server:
        yield f"127.0.0.1:{server.endpoint.port}"


@contextlib.asynccontextmanager
async def over_native(address: str, case: Case) -> AsyncIterator[Caller]:
    """Yield the call of a case, with rpcfw's stub."""
    token = tokens.token_for(case)
    middleware = [BearerToken(token)] if token else []
    async with rpcfw.connect(f"tcp://{address}", middleware=middleware) as client:
        stub = client.stub(Orders)

        async def read_stream() -> list[Order]:
            return [order async for order in stub.stream_models(case.size)]

        if case.work is Work.REQUEST:
            yield Caller(functools.partial(stub.submit, large_request()), int)
        elif case.work in VALUES:
            yield Caller(getattr(client.stub(TypedValues), case.work), lambda reply: reply)
        elif case.work is Work.STREAM:
            yield Caller(read_stream, list)
        else:
            method = getattr(stub, f"list_{case.work}")
            to_models = functools.partial(ORDER_LIST.validate_python, from_attributes=True)
            yield Caller(functools.partial(method, case.size), to_models)


SUBJECTS = {
    "json": EverydaySubject(functools.partial(serving, Http), clients.over_http, PACKAGES),
    "grpc": EverydaySubject(functools.partial(serving, Grpc), clients.over_grpc, PACKAGES),
    "native": EverydaySubject(serving, over_native, PACKAGES),
}
