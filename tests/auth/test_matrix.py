"""With a login on, all that worked without one works with a token, and nothing without."""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Callable
from typing import Any, Protocol

import pytest
import trustme

import rpcfw
from rpcfw import generic
from rpcfw.auth import BearerToken, ClientCertificates, Login
from rpcfw.health import Health
from rpcfw.middleware import Hedge
from rpcfw.transport import TlsTransport, default_transports
from tests.auth.shop import ADA, BOB, Orders, static_login
from tests.protocols.callers import CALLERS
from tests.support.virtual_time import virtual_time
from tests.transport.issue import write_certificate


@dataclasses.dataclass
class ItemThen:
    sku: str


@dataclasses.dataclass
class ItemNow:
    sku: str
    note: str = ""


@rpcfw.service("shop.Stock")
class Then(Protocol):
    async def get(self) -> ItemThen: ...

    async def put(self, sku: str) -> None: ...


@rpcfw.service("shop.Stock")
class Now:
    async def get(self) -> ItemNow:
        return ItemNow("tea")

    async def put(self, sku: str, count: int) -> None: ...


@contextlib.asynccontextmanager
async def stock(*middleware: rpcfw.Middleware) -> AsyncIterator[tuple[rpcfw.Server, rpcfw.Client]]:
    async with (
        rpcfw.serve(Now(), middleware=[static_login()]) as server,
        rpcfw.connect(server.endpoint, middleware=middleware) as client,
    ):
        yield server, client


async def code_of(call: Any) -> str:
    try:
        await call
    except rpcfw.RpcError as error:
        return error.code.name
    return "OK"


CALLS: dict[str, Callable[[rpcfw.Client], Any]] = {
    "an old client after a safe change": lambda client: client.stub(Then).get(),
    "the list of services": generic.services_of,
    "a description": lambda client: generic.schema_from(client, "shop.Stock"),
    "health": lambda client: client.stub(Health).check(),
}


@pytest.mark.parametrize("name", CALLS)
async def test_built_in_requests_succeed_only_with_a_token(name: str):
    async with stock(BearerToken(BOB)) as (server, client), rpcfw.connect(server.endpoint) as stranger:
        assert [await code_of(CALLS[name](who)) for who in (client, stranger)] == ["OK", "UNAUTHENTICATED"]


@virtual_time
async def test_an_interface_change_is_reported_to_an_authorized_caller_after_an_anonymous_one_on_the_connection():
    links = default_transports()
    async with (
        rpcfw.serve(Now(), listen="mem://a", transports=links, middleware=[static_login()]) as server,
        rpcfw.connect(server.endpoint, transports=links) as client,
    ):
        stub = client.stub(Then)
        assert [await code_of(stub.put("tea")) for _ in range(2)] == ["UNAUTHENTICATED"] * 2
        bobs = rpcfw.with_options(stub, metadata={"authorization": f"Bearer {BOB}"})
        await asyncio.sleep(1)
        with pytest.raises(rpcfw.RpcError, match="count: the server requires a parameter") as caught:
            await bobs.put("tea")
        assert caught.value.code is rpcfw.Code.FAILED_PRECONDITION


@virtual_time
async def test_a_cluster_finds_its_nodes_healthy_without_a_token_and_calls_them_with_one():
    links, login = default_transports(), static_login()
    async with (
        rpcfw.serve(Orders(), listen="mem://a", transports=links, middleware=[login]),
        rpcfw.serve(Orders(), listen="mem://b", transports=links, middleware=[login]),
        rpcfw.connect(
            "mem://a", "mem://b", transports=links, middleware=[BearerToken(BOB), Hedge(0.5)]
        ) as client,
        rpcfw.connect("mem://a", "mem://b", transports=links) as stranger,
    ):
        for who, expected in ((client, "OK"), (stranger, "UNAUTHENTICATED")):
            await who.ready(Orders, 2)
            await asyncio.sleep(60)  # of heartbeats
            assert {await code_of(who.stub(Orders).get()) for _ in range(50)} == {expected}
            assert {kind.value for kind, _ in who.event_counts} == {"added", "up"}


# Callers that use another protocol

OK, UNKNOWN, DENIED = "OK", "UNAUTHENTICATED", "PERMISSION_DENIED"
FOREIGN_CALLS = {  # the options of the call, and its outcome for Ada, Bob, a wrong token and no token
    "unary": ((Orders, "get"), {}, [OK, OK, UNKNOWN, UNKNOWN]),
    "role": ((Orders, "refund"), {}, [OK, DENIED, UNKNOWN, UNKNOWN]),
    "public": ((Orders, "opening_hours"), {}, [OK, OK, OK, OK]),
    "server stream": ((Orders, "watch"), {"arguments": {"count": 2}}, [OK, OK, UNKNOWN, UNKNOWN]),
    "client stream": ((Orders, "upload"), {"items": ["a", "b"]}, [OK, OK, UNKNOWN, UNKNOWN]),
    "one-way": ((Orders, "note"), {"arguments": {"text": "a"}}, [OK, OK, UNKNOWN, UNKNOWN]),
    "invalid argument": ((Orders, "watch"), {}, ["INVALID_ARGUMENT"] * 2 + [UNKNOWN] * 2),
    "unknown method": ((Now, "get"), {}, ["UNIMPLEMENTED"] * 2 + [UNKNOWN] * 2),
}


@pytest.fixture(params=CALLERS)
def caller_class(request):
    return CALLERS[request.param]


@pytest.mark.slow_cases
@pytest.mark.parametrize("name", FOREIGN_CALLS)
async def test_a_foreign_call_runs_only_with_a_sufficient_token(caller_class, name):
    (method, options, expected), shop = FOREIGN_CALLS[name], Orders()
    if (caller_class, name) == (CALLERS["mcp"], "client stream"):  # it cannot be a tool
        expected = FOREIGN_CALLS["unknown method"][2]
    async with (
        rpcfw.serve(shop, middleware=[static_login()], protocols=[caller_class.protocol()]) as server,
        caller_class(server.endpoint) as caller,
    ):
        tokens = [*({"authorization": f"Bearer {token}"} for token in (ADA, BOB, "wrong")), {}]
        assert [await code_of(caller.call(method, metadata=token, **options)) for token in tokens] == expected
    assert len(shop.ran) == expected.count(OK)


@pytest.mark.slow_cases
@pytest.mark.both_loops
async def test_a_foreign_caller_is_identified_by_its_certificate(caller_class, tmp_path):
    authority, configs = trustme.CA(), {}
    for name in ("127.0.0.1", "cart.shop", "support.shop"):
        (tmp_path / name).mkdir()
        configs[name] = write_certificate(authority, tmp_path / name, name)
    own = dataclasses.replace(configs.pop("127.0.0.1"), require_client_certificate=True)
    async with rpcfw.serve(
        Orders(),
        listen="tls://127.0.0.1:0",
        transports={"tls": TlsTransport(own)},
        middleware=[Login(ClientCertificates({"cart.shop": ["buyer"], "support.shop": ["support"]}))],
        protocols=[caller_class.protocol()],
    ) as server:
        for (name, config), refund in zip(configs.items(), (DENIED, OK), strict=True):
            async with caller_class(server.endpoint, {"tls": TlsTransport(config)}) as caller:
                assert await caller.call((Orders, "get")) == name
                assert await code_of(caller.call((Orders, "refund"))) == refund
