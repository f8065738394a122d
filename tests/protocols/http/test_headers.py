"""Metadata, deadlines, idempotency keys, tracing, CORS and the Host check."""

import asyncio

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from rpcfw.http import Http
from rpcfw.telemetry import Tracing
from tests.protocols.http.raw import request, serving
from tests.protocols.http.service import Service
from tests.support.harness import limits
from tests.support.one_tenant import one_tenant_cache
from tests.support.virtual_time import now, virtual_time

SHOP = "https://shop.example"
PREFLIGHT = {"access-control-request-method": "POST", "access-control-request-headers": "authorization,x-a"}


async def test_headers_become_metadata():
    async with serving(Service()) as site:
        response = await site.ask("/T/metadata", {"reply": {}}, {"X-A": "é", "x-a": "2", "b-bin": "//8"})
    assert response.json() == {"host": "'localhost'", "x-a": "'é, 2'", "b-bin": repr(b"\xff\xff")}


async def test_reply_metadata_cannot_add_a_header_line_or_change_the_framing(caplog):
    async with serving(Service()) as site:
        response = await site.ask(
            "/T/metadata", {"reply": {"a": "é\r\nset-cookie: x", "content-type": "text/html"}}
        )
        assert response.headers["a"] == "%C3%A9%0D%0Aset-cookie: x"
        assert response.headers["content-type"] == "application/json"
        for name in ("a\r\nset-cookie", "content-length", "transfer-encoding"):
            response = await site.ask("/T/metadata", {"reply": {name: "1"}})
            assert response.json()["code"] == "INTERNAL"
            assert ("lowercase" if "\n" in name else "in chunks") in caplog.messages[-1]


@virtual_time
async def test_the_timeout_header_cancels_the_handler():
    async with serving(service := Service()) as site:
        assert (await site.ask("/T/wait", b"", {"Rpcfw-Timeout": "2.5"})).status == 504
        assert 2.5 <= now() < 3
        assert service.cancelled.is_set()


@virtual_time
async def test_a_one_way_method_outlives_its_connection_and_counts_against_the_limit():
    async with serving(service := Service(), limits=limits(max_running=1)) as site:
        connection = await site.send(request("/T/notify"))
        await service.started.wait()
        connection.close()
        await asyncio.sleep(1)
        assert (await site.ask("/T/add")).status == 429
        service.release.set()
    assert service.count == 1


async def test_a_request_with_the_same_idempotency_key_runs_once():
    async with serving(Service(), middleware=[one_tenant_cache()]) as site:
        keys = ["a", "a", "b", None, "a", "", ""]
        assert [(await site.ask("/T/add", b"", {"Idempotency-Key": key})).json() for key in keys] == [
            1,
            1,
            2,
            3,
            1,
            4,
            5,
        ]
        responses = [await site.ask("/T/echo", {"text": text}, {"Idempotency-Key": "c"}) for text in "xy"]
        assert [response.status for response in responses] == [200, 400]


@virtual_time
async def test_a_retry_after_a_disconnect_joins_the_running_call():
    async with serving(service := Service(), middleware=[one_tenant_cache()]) as site:
        first = await site.send(request("/T/wait", b"", {"Idempotency-Key": "a"}))
        await service.started.wait()
        first.close()
        await asyncio.sleep(0.5)
        asyncio.get_running_loop().call_later(1, service.release.set)
        assert (await site.ask("/T/wait", b"", {"Idempotency-Key": "a"})).json() == "released"
        assert not service.cancelled.is_set()


async def test_a_call_continues_the_trace_of_its_request_only():
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    async with serving(Service(), observers=[Tracing(provider)]) as site:
        connection = await site.connect()
        await connection.ask("GET /echo/a", b"", {"traceparent": f"00-{7:032x}-{8:016x}-01"})
        await connection.ask("GET /echo/a")
    first, second = exporter.get_finished_spans()
    assert (first.name, first.context.trace_id, first.parent.span_id, second.parent) == ("T/echo", 7, 8, None)


@pytest.mark.parametrize(
    ("origins", "allowed"), [([], None), (["https://other.example"], None), ([SHOP], SHOP), (["*"], "*")]
)
async def test_cors_is_off_unless_the_origin_is_configured(origins, allowed):
    async with serving(service := Service(), http=Http(cors_origins=origins)) as site:
        responses = [
            await site.ask("OPTIONS /T/add", b"", {"origin": SHOP, **PREFLIGHT}),
            await site.ask("/T/add", b"", {"origin": SHOP, "content-type": None}),
            await site.ask("/T/upload", b"a", {"origin": SHOP, "content-type": "text/plain"}),
            await site.ask("GET /nowhere", b"", {"origin": SHOP}),
        ]
    assert [each.status for each in responses] == ([204, 200, 200, 404] if allowed else [403, 403, 403, 404])
    assert {each.headers.get("access-control-allow-origin") for each in responses} == {allowed}
    assert responses[0].headers.get("access-control-allow-headers") == (allowed and "authorization, x-a")
    assert service.count == bool(allowed)


async def test_a_page_can_call_its_own_origin():
    async with serving(Service()) as site:
        assert (
            await site.ask("/T/add", b"", {"origin": "http://localhost", "content-type": None})
        ).json() == 1


@pytest.mark.parametrize("allowed", [[], ["*.shop.example"]])
async def test_a_loopback_server_checks_the_host(allowed):
    hosts = {"LocalHost:80": True, "[::1]:80": True, "127.0.0.1": True, "api.shop.example": bool(allowed)}
    hosts |= dict.fromkeys(["localhost.other.example", "othershop.example", ""], False)
    async with serving(Service(), listen="tcp://127.0.0.1:0", http=Http(allowed_hosts=allowed)) as site:
        assert {
            host: (await site.ask("/T/add", b"", {"host": host})).status != 403 for host in hosts
        } == hosts
