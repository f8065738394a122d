"""Without `store=`, an `IdempotencyCache` only accepts generated keys, which never reach another process."""

import asyncio
import uuid

import httpx
import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.grpc import Grpc
from rpcfw.http import Http, asgi
from rpcfw.mcp import Mcp, tool
from rpcfw.middleware import IdempotencyCache, IdempotencyKeys, MemoryIdempotencyStore
from tests.middleware.fleet import Fleet
from tests.middleware.test_idempotency_cache import counted, keyed
from tests.support.virtual_time import virtual_time

KEY = uuid.UUID("3f0c1f6e-8a52-4d7b-9c1e-5b2a7d904e61")


@rpcfw.service
class Payments:
    count = 0

    @tool
    async def pay(self) -> int:
        """Make a payment."""
        self.count += 1
        return self.count

    @rpcfw.idempotent
    async def total(self) -> int:
        return self.count


class Site(Http):
    """A subclass is the same protocol."""


@pytest.mark.parametrize("key", [str(KEY), KEY.bytes], ids=["text", "binary"])
@pytest.mark.parametrize("scope", [None, lambda call: None], ids=["unscoped", "scoped"])
async def test_a_chosen_key_is_rejected_before_it_runs(key, scope, caplog):
    async with (
        rpcfw.serve(Payments(), middleware=[IdempotencyCache(scope=scope)]) as server,
        rpcfw.connect(server.endpoint, middleware=[IdempotencyKeys()]) as client,
    ):
        generated = client.stub(Payments)
        chosen = rpcfw.with_options(generated, metadata={":key": key})
        with pytest.raises(RpcError, match=r"store=RedisIdempotencyStore.*MemoryIdempotencyStore") as raised:
            await chosen.pay()
        assert (raised.value.code, raised.value.executed) == (Code.FAILED_PRECONDITION, False)
        assert [await chosen.total(), await generated.pay(), await chosen.total()] == [0, 1, 1]
    assert "store=RedisIdempotencyStore" in caplog.text


async def test_a_chosen_key_runs_once_on_servers_that_share_a_store():
    payments, store = Payments(), MemoryIdempotencyStore()
    for _ in range(2):
        async with (
            rpcfw.serve(payments, middleware=[IdempotencyCache(store=store)]) as server,
            rpcfw.connect(server.endpoint) as client,
        ):
            assert await client.stub(Payments).with_options(metadata={":key": str(KEY)}).pay() == 1


@pytest.mark.parametrize("protocol", [Http, Site, Grpc])
@pytest.mark.parametrize("listen", [None, "127.0.0.1:0"])
def test_a_server_with_http_or_grpc_needs_a_store(protocol, listen):
    with pytest.raises(ValueError, match=rf"{protocol.__name__}.*store=RedisIdempotencyStore"):
        rpcfw.serve(Payments(), middleware=[IdempotencyCache()], protocols=[protocol(listen)])


def test_a_protocol_that_is_added_later_needs_a_store():
    server = rpcfw.serve(Payments(), middleware=[IdempotencyCache()])
    with pytest.raises(ValueError, match="store="):
        server.reconfigure(protocols=[Http()])
    assert server.protocols == ()


async def test_an_asgi_application_needs_a_store():
    with pytest.raises(ValueError, match="store="):
        asgi(Payments(), middleware=[IdempotencyCache()])
    app = asgi(Payments(), middleware=[IdempotencyCache(store=MemoryIdempotencyStore())])
    async with (
        app.lifespan(),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as web,
    ):
        web.headers["Idempotency-Key"] = str(KEY)
        assert [(await web.post("/Payments/pay", json={})).json() for _ in range(2)] == [1, 1]


async def test_mcp_needs_no_store_but_rejects_a_call_with_a_key(caplog):
    payments, mcp = Payments(), Mcp()
    request = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": "pay"}}
    async with (
        rpcfw.serve(payments, middleware=[IdempotencyCache()], protocols=[mcp]),
        httpx.AsyncClient(base_url=mcp.endpoints[0], trust_env=False, verify=False) as web,
    ):
        await web.post("/mcp", json=request)
        rejected = await web.post("/mcp", json=request, headers={"Idempotency-Key": str(KEY)})
    assert payments.count == 1
    assert "store=" in rejected.text
    assert "store=" in caplog.text


@pytest.mark.parametrize(
    ("name", "value"), [("keep_s", 3600), ("keep_s", 600.0), ("max_entries", 10_000), ("max_bytes", 2**26)]
)
def test_a_limit_beside_a_store_is_rejected(name, value):
    with pytest.raises(TypeError, match=rf"{name}={value}.*MemoryIdempotencyStore"):
        IdempotencyCache(store=MemoryIdempotencyStore(), **{name: value})


@virtual_time
async def test_keep_s_applies_to_the_default_store_and_to_a_given_one():
    for cache in (IdempotencyCache(keep_s=3600), IdempotencyCache(store=MemoryIdempotencyStore(keep_s=3600))):
        handler = cache(Fleet(a=counted()))
        for wait_s, expected in ((0, "run 1"), (3599, "run 1"), (2, "run 2")):
            await asyncio.sleep(wait_s)
            assert await handler(keyed(bytes(16))) == expected
