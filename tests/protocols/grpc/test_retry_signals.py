"""No response over HTTP, gRPC, gRPC-Web or Connect invites a retry of a call that may have taken effect."""

import asyncio
import json
import re
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw._core.idempotency_keys import REPLICATED
from rpcfw._core.interface import Marker
from rpcfw._core.interface.http_mapping import status_of_declared
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.transactions import OutcomeUnknown
from tests.protocols.grpc.raw import GRPC, framed
from tests.protocols.grpc.service import error_of, request, served
from tests.protocols.grpc.test_browsers import CONNECT, over_http1, over_http2
from tests.protocols.http import raw
from tests.support.harness import limits
from tests.support.one_tenant import one_tenant_cache
from tests.support.virtual_time import virtual_time

pytestmark = pytest.mark.both_loops(uvloop="scenarios")

JSON = {"content-type": "application/json"}


@rpcfw.service
class Ledger:
    has_started = False

    async def one(self) -> None:
        self.has_started = True

    async def many(self, amounts: AsyncIterator[int]) -> None:
        self.has_started = True
        async for _ in amounts:
            pass

    @rpcfw.idempotent
    async def reset(self) -> None:
        raise RpcError(Code.UNAVAILABLE, "lost", {"outcome": "unknown"})

    @rpcfw.http.get("/balance")
    async def balance(self) -> None:
        await self.reset()

    async def forward(self) -> None:
        rpcfw.set_reply_metadata({"rpcfw-executed": "false"})
        raise RpcError(Code.UNAVAILABLE, "a downstream call was rejected", executed=False)


@pytest.mark.parametrize("rest", [b"", b"not a chunk\r\n"], ids=["stalled", "malformed"])
@pytest.mark.parametrize("kind", ["json", "grpc-web", "connect+proto"])
@pytest.mark.parametrize("name", ["one", "many"])
@virtual_time
async def test_a_broken_request_is_not_executed_only_if_its_handler_never_started(name, kind, rest):
    ledger, headers = Ledger(), {**raw.CHUNKED, "content-type": f"application/{kind}"}
    path, item = (name, b"5\n") if kind == "json" else (name.title(), framed(b""))
    async with raw.serving(ledger, protocols=[Http(), Grpc()], limits=limits(stall_s=5)) as site:
        connection = await site.send(raw.request(f"/Ledger/{path}", raw.chunk(item), headers))
        await asyncio.sleep(1)
        connection.write(rest)
        response = await connection.response()
    assert ledger.has_started == (name == "many")
    assert ("rpcfw-executed" in repr(response)) != ledger.has_started
    assert response.status == (200 if kind != "json" else 400 if rest or ledger.has_started else 408)


async def assert_no_protocol_invites_a_retry(setup, code):
    path, message = request("act")
    plain, connect, web, grpc, own = await asyncio.gather(
        over_http1(setup, "/t.Lab/act", b"{}", JSON),
        over_http1(setup, path, b"{}", CONNECT),
        over_http1(setup, path, message, {"content-type": "application/grpc-web"}),
        over_http2(setup, path, message, GRPC),
        error_of(setup.connect().act()),
    )
    body = json.loads(plain[2])
    assert (plain[0], body["code"], body["details"]) == (500, code.name, {"outcome": "unknown"})
    assert (connect[0], json.loads(connect[2])["code"]) == (500, "unknown")
    assert b"grpc-status: 2\r\n" in web[2]
    assert grpc[1]["grpc-status"] == "2"
    assert not re.search("rpcfw-executed|retry-after|RetryInfo", repr((plain, connect, web, grpc)))
    assert (own.code, own.details, own.executed) == (code, {"outcome": "unknown"}, None)


@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.ABORTED, Code.RESOURCE_EXHAUSTED])
@virtual_time
async def test_an_unknown_outcome_has_no_retryable_status(code):
    async def action():
        raise RpcError(code, "lost", {"outcome": "unknown", "retry_after_s": 1})

    async with served(action, protocols=[Http(), Grpc()]) as setup:
        await assert_no_protocol_invites_a_retry(setup, code)


@virtual_time
async def test_a_handler_that_shutdown_cancels_has_an_unknown_outcome():
    async with served(asyncio.Event().wait, protocols=[Http(), Grpc()]) as setup:
        checking = asyncio.create_task(assert_no_protocol_invites_a_retry(setup, Code.UNAVAILABLE))
        await asyncio.sleep(1)
        await setup.server.drain(1)
        await checking


@virtual_time
async def test_a_downstream_connection_that_is_lost_during_a_call_is_an_unknown_outcome():
    async def action():
        raise RpcError(Code.UNAVAILABLE, "lost", origin=rpcfw.Origin.CONNECTION)

    async with served(action, protocols=[Http(), Grpc()]) as setup:
        await assert_no_protocol_invites_a_retry(setup, Code.UNAVAILABLE)


async def test_an_idempotent_method_keeps_its_retryable_status():
    async with raw.serving(Ledger()) as site:
        assert (await site.ask("/Ledger/reset")).status == 503


async def test_a_get_request_keeps_its_retryable_status():
    async with raw.serving(Ledger()) as site:
        assert [(await site.ask(each)).status for each in ("GET /balance", "/Ledger/balance")] == [503, 500]


async def test_a_key_makes_a_retry_safe_only_for_a_replicated_service():
    class Replicated(Marker, schema_name=REPLICATED): ...

    class Replica(Ledger):
        @Replicated()
        async def one(self) -> None:
            await self.reset()

    async with raw.serving(Replica(), middleware=[one_tenant_cache()]) as site:
        for name, key, status in [("one", "a", 503), ("one", "", 500), ("balance", "b", 500)]:
            assert (
                await site.ask(f"/Ledger/{name}", {}, {"idempotency-key": key} if key else {})
            ).status == status


async def test_middleware_that_reports_an_unknown_outcome_does_not_reject_the_call():
    async def lose(call):
        raise RpcError(Code.UNAVAILABLE, "lost", {"outcome": "unknown"})

    async with raw.serving(Ledger(), middleware=[lambda handler: lose]) as site:
        response = await site.ask("/Ledger/one")
    assert (response.status, response.headers.get("rpcfw-executed")) == (500, None)


async def test_a_handler_cannot_claim_that_it_never_started():
    async with raw.serving(Ledger()) as site:
        assert "rpcfw-executed" not in (await site.ask("/Ledger/forward")).headers


def test_the_unknown_outcome_of_a_saga_is_not_a_client_error():
    assert status_of_declared(OutcomeUnknown) == 500
