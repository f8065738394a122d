"""The service in rpcfw, with one server for each `Feature`.

The servers share a process, so that a call and its baseline also share their memory layout and their source data.
Each service here has the name of `on_rpcfw.Orders` and some of its methods, so that the same clients can call it.
"""

import collections
import contextlib
import functools
import json
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager

from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
from benchmarks.everyday import clients, tokens
from benchmarks.everyday.cases import Case, Feature
from benchmarks.everyday.on_rpcfw import (
    PACKAGES,
    SERVICE_NAME,
    Orders,
    TypedValues,
    UntypedValues,
    over_native,
    yield_value,
)
from benchmarks.everyday.orders import (
    DATACLASSES,
    DICTS,
    MODELS,
    ORM_ROWS,
    Order,
    OrderRecord,
    OrderView,
    new_models,
)
from benchmarks.everyday.subject import Caller, Calling, EverydaySubject
from rpcfw.auth import JwtTokens, Login
from rpcfw.http import Http
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore, around

TOTAL_S: collections.defaultdict[str, float] = collections.defaultdict(float)
"""The time spent in each method."""


async def return_value() -> int:
    return 1


async def open_session() -> AsyncIterator[AsyncSession]:
    async with AsyncSession() as session:
        yield session


@around
async def time_whole_call(call: rpcfw.Call) -> AsyncIterator[None]:
    """Time a call without access to its result."""
    started = time.perf_counter()
    yield
    TOTAL_S[call.method.path] += time.perf_counter() - started


def time_and_hold_result(handler: rpcfw.Handler) -> rpcfw.Handler:
    """Time a call, and keep its result in a variable, so that the server must assume that it is read."""

    async def handle(call: rpcfw.Call) -> object:
        started = time.perf_counter()
        result = await handler(call)
        TOTAL_S[call.method.path] += time.perf_counter() - started
        return result

    return handle


@rpcfw.service(SERVICE_NAME)
class OrdersWithDependency:
    """The provider returns its value."""

    @rpcfw.http.get("/models")
    async def list_models(self, limit: int, value: int = rpcfw.Depends(return_value)) -> list[Order]:
        return MODELS[:limit]


@rpcfw.service(SERVICE_NAME)
class OrdersWithYield:
    """The provider yields its value."""

    @rpcfw.http.get("/models")
    async def list_models(self, limit: int, value: int = rpcfw.Depends(yield_value)) -> list[Order]:
        return MODELS[:limit]


@rpcfw.service(SERVICE_NAME)
class SyncOrders:
    """The method runs in a thread."""

    @rpcfw.http.get("/models")
    def list_models(self, limit: int) -> list[Order]:
        return MODELS[:limit]


@rpcfw.service(SERVICE_NAME)
class BatchedOrders:
    """The rows of concurrent calls are created in one batch."""

    @rpcfw.http.get("/new")
    async def list_new(self, limit: int) -> list[Order]:
        return await self._create_many(limit)

    @rpcfw.batched(max_size=16, max_wait_s=0.002, copy=True)
    async def _create_many(self, limits: list[int]) -> list[list[Order]]:
        return [new_models(limit) for limit in limits]


@rpcfw.service(SERVICE_NAME)
class OrdersWithSession:
    """Each call opens and closes a SQLAlchemy session."""

    @rpcfw.http.get("/models")
    async def list_models(
        self, limit: int, session: AsyncSession = rpcfw.Depends(open_session)
    ) -> list[Order]:
        return MODELS[:limit]

    @rpcfw.http.get("/dataclasses")
    async def list_dataclasses(
        self, limit: int, session: AsyncSession = rpcfw.Depends(open_session)
    ) -> list[OrderRecord]:
        return DATACLASSES[:limit]

    @rpcfw.http.get("/orm")
    async def list_orm(
        self, limit: int, session: AsyncSession = rpcfw.Depends(open_session)
    ) -> list[OrderView]:
        return ORM_ROWS[:limit]

    @rpcfw.http.get("/dicts")
    async def list_dicts(
        self, limit: int, session: AsyncSession = rpcfw.Depends(open_session)
    ) -> list[Order]:
        return DICTS[:limit]


def _applications() -> dict[Feature, tuple[object, list[rpcfw.Middleware]]]:
    """Return the service and the middleware of each server."""
    authenticator = JwtTokens(
        tokens.SECRET, algorithms=[tokens.ALGORITHM], issuer=tokens.ISSUER, audience=tokens.AUDIENCE
    )
    return {
        Feature.NONE: (Orders(), []),
        Feature.DEPENDENCY: (OrdersWithDependency(), []),
        Feature.YIELD: (OrdersWithYield(), []),
        Feature.AROUND: (Orders(), [time_whole_call]),
        Feature.SYNC: (SyncOrders(), []),
        Feature.MIDDLEWARE: (Orders(), [time_and_hold_result]),
        Feature.BATCH: (BatchedOrders(), []),
        Feature.TYPED: (TypedValues(), []),
        Feature.UNTYPED: (UntypedValues(), []),
        Feature.IDEMPOTENCY: (TypedValues(), [IdempotencyCache(store=MemoryIdempotencyStore())]),
        Feature.TOGETHER: (OrdersWithSession(), [time_whole_call, Login(authenticator)]),
    }


@contextlib.asynccontextmanager
async def serving(*protocol_types: type[Http]) -> AsyncIterator[str]:
    """Run the servers, and yield a JSON object with the host and port for each feature."""
    addresses = {}
    async with contextlib.AsyncExitStack() as stack:
        for feature, (service, middleware) in _applications().items():
            protocols = [protocol_type() for protocol_type in protocol_types]
            server = await stack.enter_async_context(
                rpcfw.serve(service, listen="tcp://127.0.0.1:0", protocols=protocols, middleware=middleware)
            )
            addresses[feature] = f"127.0.0.1:{server.endpoint.port}"
        yield json.dumps(addresses)


def _by_feature(calling: Calling) -> Calling:
    """Wrap a client so that it connects to the server for the feature of its case."""

    def connect(addresses: str, case: Case) -> AbstractAsyncContextManager[Caller]:
        return calling(json.loads(addresses)[case.feature], case)

    return connect


SUBJECTS = {
    "json": EverydaySubject(functools.partial(serving, Http), _by_feature(clients.over_http), PACKAGES),
    "native": EverydaySubject(serving, _by_feature(over_native), PACKAGES),
}
