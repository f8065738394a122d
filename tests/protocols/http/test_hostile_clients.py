"""Clients that exhaust resources are cut off by a server process with little memory, while other calls succeed."""

import asyncio
import contextlib
import gzip
import sys
from pathlib import Path
from subprocess import PIPE

import pytest

import rpcfw
from tests.platforms import resource
from tests.protocols.http.form_service import END, MULTIPART, part
from tests.protocols.http.raw import Connection, Site, request
from tests.protocols.http.service import Service

SPARE_BYTES = 160 << 20


async def status_of(site, data, *, trickles=False):
    connection = await site.send(data)
    response = asyncio.ensure_future(connection.response())
    while not (await asyncio.wait([response], timeout=0.2))[0]:
        connection.write(b" " * trickles)
    return response.result().status


async def answers_to_flood(site):
    connection = await site.send(request("GET /numbers?count=1&pause_s=0.05") * 50_000)
    return (await connection.reader.read()).count(b"200 OK")


async def call_repeatedly(endpoint, done):
    connection, calls = await Connection.open(endpoint), 0
    with contextlib.closing(connection):
        async with rpcfw.connect(endpoint, timeout_s=60) as client:
            while not done.is_set():
                assert (
                    (await connection.ask("GET /echo/a")).json()
                    == await client.stub(Service).echo("a")
                    == "a"
                )
                calls += 1
                await asyncio.sleep(0.01)
    return calls


@pytest.fixture
async def site(request):
    files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(files[0], 2048), files[1]))
    command = (
        sys.executable,
        "-m",
        f"tests.protocols.http.{getattr(request, 'param', 'service')}",
        str(SPARE_BYTES),
    )
    process = await asyncio.create_subprocess_exec(
        *command, cwd=Path(__file__).parents[3], stdout=PIPE, stderr=PIPE
    )
    site = Site(process, None)
    try:
        process.endpoint = (await process.stdout.readline()).decode().strip()
        yield site
    finally:
        for connection in site.connections:
            connection.close()
        process.kill()
        _, errors = await process.communicate()
        resource.setrlimit(resource.RLIMIT_NOFILE, files)
    assert errors == b""


@pytest.mark.slow
async def test_hostile_clients_are_cut_off_while_healthy_callers_continue(site):
    before, done = (await site.ask("/T/peak_bytes")).json(), asyncio.Event()
    healthy = asyncio.create_task(call_repeatedly(site.server.endpoint, done))
    bomb = gzip.compress(bytes(10 << 20)) * 100
    async with asyncio.timeout(90):
        idle = [await site.connect() for _ in range(1000)]
        *statuses, answers = await asyncio.gather(
            status_of(site, b"POST /T/add HTTP/1.1\r\na: b", trickles=True),
            status_of(site, request("/T/add", b"", {"content-length": 10_000}), trickles=True),
            status_of(site, request("/T/add", b"", {"a": "x" * 5_000_000})),
            status_of(site, request("/T/add", bomb, {"content-encoding": "gzip"})),
            status_of(site, request("/T/anything", b'{"value":[%b[]]}' % (b"[]," * ((14 << 20) // 3)))),
            status_of(site, request("/T/anything", b'{"value":%b}' % (b"[" * 100_000 + b"]" * 100_000))),
            answers_to_flood(site),
        )
        assert [await connection.reader.read() for connection in idle] == [b""] * 1000
        done.set()
        assert await healthy > 1
    assert statuses == [408, 408, 431, 413, 400, 400]
    assert answers <= 40
    assert (await site.ask("/T/peak_bytes")).json() - before < SPARE_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("site", ["form_service"], indirect=True)
async def test_forms_use_bounded_memory(site):
    padded = b'--b\r\ncontent-disposition:%bform-data; name="a"\r\n\r\n\r\n' % (b" " * 4000)
    for body, status in [
        (part("file", bytes(15 << 20), "a"), 200),
        (part("file", b"\r\n--bx" * 2_000_000, "a"), 200),
        (part("title", bytes(15 << 20)), 413),
        (part("a", b"") * 200_000, 413),
        (padded * 999, 413),
        (b"\r\n" * 5_000_000, 413),
        (b"--b\r\na: " + b"x" * 10_000_000, 400),
    ]:
        assert await status_of(site, request("/small", body + END, MULTIPART)) == status
    encoded = {"content-type": "application/x-www-form-urlencoded"}
    for body in (b"title=" + b"%41" * 5_000_000, b"a&" * 400_000):
        assert await status_of(site, request("/small", body, encoded)) == 413
    assert await status_of(site, request("/large", part("a", bytes(20 << 20), "a"), MULTIPART)) == 413


@pytest.mark.slow
@pytest.mark.parametrize("site", ["form_service"], indirect=True)
async def test_curl_uploads_a_file_that_is_larger_than_the_servers_memory(site, tmp_path):
    with (path := tmp_path / "é.png").open("wb") as file:
        file.truncate(2 * SPARE_BYTES)
    url = site.server.endpoint.replace("tcp", "http") + "/large"
    options = "-sS", "--noproxy", "*", "-F", "title=a", "-F", f"file=@{path}"
    curl = await asyncio.create_subprocess_exec("curl", *options, url, stdout=PIPE)
    assert (await curl.communicate())[0].decode() == f'"a é.png image/png {2 * SPARE_BYTES}"'


@pytest.mark.slow
@pytest.mark.parametrize("site", ["form_service"], indirect=True)
async def test_forwarded_headers_use_bounded_memory(site):
    connection = await site.connect()
    for number in range(1, 500):
        for chain, peer in [
            ("," * 7000 + f"2001:db8::{number}", f"2001:db8::{number}:0"),
            (f"{number:07000}", "unknown:0"),
            (",".join(["127.0.0.1"] * 700), "unknown:0"),
        ]:
            assert (await connection.ask("/T/peer", b"", {"x-forwarded-for": chain})).json() == peer
    assert await status_of(site, request("/T/peer", b"", {"x-forwarded-for": "1," * 5_000_000})) == 431
