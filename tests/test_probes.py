"""Liveness and readiness over HTTP: asked with a real client, over loopback."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator

import httpx
import pytest

import rpcfw
from rpcfw._protocols.http.page_server import MAX_CONNECTIONS, PageServer
from rpcfw._server.registration import register
from rpcfw.health import Status
from rpcfw.probes import Probes
from rpcfw.registry import MemoryRegistry, MemoryStore
from tests.support.harness import QUIET, Harness

ANYWHERE = "127.0.0.1:0"


@rpcfw.service("shop.Orders")
class Orders:
    async def get(self) -> int:
        return 1


@pytest.fixture
async def harness() -> AsyncIterator[Harness]:
    harness = Harness("mem")
    yield harness
    await harness.close()


async def ask(probes: Probes, path: str, method: str = "GET", **headers: str) -> tuple[int, str]:
    async with httpx.AsyncClient(transport=httpx.AsyncHTTPTransport(verify=False)) as client:
        response = await client.request(method, f"http://{probes.address}{path}", headers=headers)
    return response.status_code, response.text


@pytest.mark.both_loops
async def test_a_running_server_is_live_and_ready(harness: Harness) -> None:
    server = await harness.serve(Orders())
    async with Probes(server, ANYWHERE) as probes:
        assert await ask(probes, "/livez") == (200, "ok\n")
        assert await ask(probes, "/readyz") == (200, "ok\n")
        assert await ask(probes, "/healthz?verbose") == (200, "[+]loop ok\nhealthz check passed\n")
        assert await ask(probes, "/readyz?verbose") == (
            200,
            "[+]listening ok\n[+]draining ok\n[+]service shop.Orders ok\nreadyz check passed\n",
        )


async def test_an_unhealthy_service_makes_it_unready_but_not_dead(harness: Harness) -> None:
    server = await harness.serve(Orders())
    async with Probes(server, ANYWHERE) as probes:
        server.health.set("shop.Orders", Status.NOT_SERVING)
        status, text = await ask(probes, "/readyz")
        assert status == 503
        assert "[-]service shop.Orders failed: NOT_SERVING\nreadyz check failed\n" in text
        assert (await ask(probes, "/livez"))[0] == 200
        server.health.set("shop.Orders", Status.SERVING)
        assert await ask(probes, "/readyz") == (200, "ok\n")


async def test_a_starting_or_draining_server_is_live_but_not_ready() -> None:
    held, reached = asyncio.Event(), asyncio.Event()

    async def leave() -> None:
        reached.set()
        await held.wait()

    server = rpcfw.serve(Orders(), listen=f"tcp://{ANYWHERE}", limits=QUIET)
    async with Probes(server, ANYWHERE) as probes:
        status, text = await ask(probes, "/readyz")
        assert status == 503
        assert "[-]listening failed: the server is not listening yet" in text
        async with server:
            server.before_drain(leave)
            assert (await ask(probes, "/readyz"))[0] == 200
            draining = asyncio.create_task(server.drain())
            await reached.wait()  # at the very beginning of the drain, before registries have heard
            assert "[-]draining failed: the server is shutting down" in (await ask(probes, "/readyz"))[1]
            assert (await ask(probes, "/livez"))[0] == 200
            held.set()
            await draining
        assert (await ask(probes, "/readyz"))[0] == 503


async def test_a_server_that_is_closed_at_once_is_not_ready_either(harness: Harness) -> None:
    server = await harness.serve(Orders())
    async with Probes(server, ANYWHERE) as probes:
        await server.close()
        assert "[-]draining failed" in (await ask(probes, "/readyz"))[1]


async def test_a_server_is_not_ready_until_it_is_registered() -> None:
    registry = MemoryRegistry(MemoryStore())
    server = rpcfw.serve(Orders(), listen=f"tcp://{ANYWHERE}", limits=QUIET)
    membership = register(server, registry)
    async with Probes(server, ANYWHERE, memberships=[membership]) as probes, server:
        assert await ask(probes, "/readyz") == (
            503,
            "[+]listening ok\n[+]draining ok\n[+]service shop.Orders ok\n"
            "[-]registered failed: 1 of 1 registries do not list the server yet\nreadyz check failed\n",
        )
        async with membership:
            assert await ask(probes, "/readyz") == (200, "ok\n")
    await registry.close()


async def test_a_lagging_loop_fails_liveness_with_the_reason(harness: Harness) -> None:
    server = await harness.serve(Orders())
    async with Probes(server, ANYWHERE) as probes, Probes(server, ANYWHERE, max_lag_s=None) as patient:
        for asked in (probes, patient):
            asked._lag.stop()
            asked._lag.lag_s = 2.925
        status, text = await ask(probes, "/livez")
        assert status == 503
        assert "[-]loop failed: it lags by 2,925 ms" in text
        assert (await ask(patient, "/livez"))[0] == 200
        probes._lag.lag_s = 1.0
        assert (await ask(probes, "/livez"))[0] == 200


async def test_loop_lag_is_measured_only_while_the_probes_run(harness: Harness) -> None:
    server = await harness.serve(Orders())
    async with Probes(server, ANYWHERE) as probes:
        assert probes._lag.measuring
    assert not probes._lag.measuring


async def test_other_requests_are_rejected_with_an_explanation(harness: Harness) -> None:
    server = await harness.serve(Orders())
    async with Probes(server, ANYWHERE) as probes:
        assert await ask(probes, "/") == (404, "page not found; available pages: /livez, /healthz, /readyz\n")
        assert await ask(probes, "/livez", "POST") == (405, "only GET and HEAD are allowed\n")
        assert await ask(probes, "/livez", "HEAD") == (200, "")


async def test_a_request_that_is_too_large_is_rejected(harness: Harness) -> None:
    server = await harness.serve(Orders())
    async with Probes(server, ANYWHERE) as probes:
        assert (await ask(probes, f"/livez?{'x' * 9000}"))[0] == 414
        assert (await ask(probes, "/livez", large="x" * 20_000))[0] == 431


@pytest.mark.both_loops
async def test_each_connection_answers_once_and_is_closed(harness: Harness) -> None:
    server = await harness.serve(Orders())
    async with Probes(server, ANYWHERE) as probes:
        reader, writer = await connected(probes)
        writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n" * 2)
        said = await reader.read()
        assert said.count(b"HTTP/1.1 200 OK") == 1
        assert b"connection: close" in said.lower()
        writer.close()
        await writer.wait_closed()


@pytest.mark.both_loops(uvloop="scenarios")
async def test_connections_over_the_limit_are_rejected_until_one_closes(harness: Harness) -> None:
    server = await harness.serve(Orders())
    async with Probes(server, ANYWHERE) as probes:
        silent = [await connected(probes) for _ in range(MAX_CONNECTIONS)]
        try:
            assert (await ask(probes, "/livez"))[0] == 503
            silent.pop()[1].close()
            async with asyncio.timeout(30):
                while (answer := await ask(probes, "/livez"))[0] == 503:
                    pass
            assert answer == (200, "ok\n")
        finally:
            for _, writer in silent:
                writer.close()


@pytest.mark.both_loops
@pytest.mark.slow
@pytest.mark.parametrize(("sent", "expected"), [(b"", b""), (b"GET /li", b"HTTP/1.1 408 ")])
async def test_a_silent_connection_is_closed_after_the_timeout(sent: bytes, expected: bytes) -> None:
    async with PageServer(ANYWHERE, {}, what="probes", connection_s=2) as pages:
        reader, writer = await connected(pages)
        writer.write(sent)
        try:
            assert (await asyncio.wait_for(reader.read(), 30))[:13] == expected
        finally:
            writer.close()


@pytest.mark.both_loops
async def test_shutdown_closes_silent_connections(harness: Harness) -> None:
    server = await harness.serve(Orders())
    async with Probes(server, ANYWHERE) as probes:
        reader, writer = await connected(probes)
        writer.write(b"GET /li")
        assert (await ask(probes, "/livez"))[0] == 200  # the earlier connection has been accepted too
    assert await reader.read() == b""  # a timeout would have sent a 408 response
    writer.close()


async def test_a_taken_port_is_reported_with_the_fix(harness: Harness) -> None:
    server = await harness.serve(Orders())
    with socket.create_server(("127.0.0.1", 0)) as taken:
        probes = Probes(server, f"127.0.0.1:{taken.getsockname()[1]}")
        with pytest.raises(OSError, match=r"cannot listen on .* address already in use"):
            await probes.__aenter__()


@pytest.mark.parametrize(
    "listen", ["8080", "http://127.0.0.1:8080", "127.0.0.1", "127.0.0.1:http", "", "x:1/y"]
)
async def test_an_invalid_address_is_rejected(harness: Harness, listen: str) -> None:
    server = await harness.serve(Orders())
    with pytest.raises(
        ValueError, match=r"is not a host and a port; use an address such as 127\.0\.0\.1:8080"
    ):
        Probes(server, listen)


async def test_a_limit_of_no_lag_at_all_is_rejected(harness: Harness) -> None:
    server = await harness.serve(Orders())
    with pytest.raises(ValueError, match="max_lag_s=0 must be more than 0 seconds"):
        Probes(server, ANYWHERE, max_lag_s=0)


async def connected(probes: Probes | PageServer) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, port = probes.address.split(":")
    return await asyncio.open_connection(host, int(port))
