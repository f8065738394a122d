"""The HTTP options of `rpcfw run`, and the curl command that it prints."""

import asyncio
import datetime
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator

import httpx
import pytest
import trustme

import rpcfw
from rpcfw._cli.protocol_detection import detect_protocol
from rpcfw._cli.serve.hints.server import hint_of
from rpcfw.auth import Login, Principal, StaticTokens, public
from rpcfw.http import Http
from tests.cli.conftest import TIMEOUT_S
from tests.transport.issue import write_certificate

ANY_PORT = ("--listen", "tcp://127.0.0.1:0")
CONFIGURED = """
import rpcfw, shop
server = rpcfw.serve(shop.Orders(), protocols=[rpcfw.http.Http("127.0.0.1:0", docs=False)])
"""
INVALID_ROUTE = """
import rpcfw

@rpcfw.service
class Orders:
    @rpcfw.http.get({path!r})
    async def get(self, order_id: int) -> int:
        return order_id
"""


def post(url, **headers):
    return httpx.post(f"{url}/shop.Orders/pid", headers=headers, trust_env=False, timeout=TIMEOUT_S)


def printed(running, label):
    return running.wait_for(label).removeprefix(label)


@pytest.mark.slow
def test_http_shares_the_port_of_the_server(start):
    running = start("run", "shop.py", *ANY_PORT, "--http")
    endpoint, pid = running.serving()
    url = printed(running, "HTTP: ")
    assert url == endpoint.replace("tcp:", "http:")
    assert post(url).json() == pid
    assert printed(running, "API docs: ") == f"{url}/docs"
    running.signal(signal.SIGTERM)
    assert running.code() == 0


@pytest.mark.slow
def test_workers_share_a_separate_port_and_the_browser_options(start):
    options = (
        "--http-listen",
        "127.0.0.1:0",
        "--cors-origin",
        "https://a.example",
        "--allowed-host",
        "b.example",
    )
    running = start("run", "shop.py", *ANY_PORT, "--workers", "2", *options)
    (endpoint, first), (_, second) = running.serving(), running.serving()
    url = printed(running, "HTTP: ")
    assert url != endpoint.replace("tcp:", "http:")
    with httpx.Client(trust_env=False, timeout=TIMEOUT_S, headers={"connection": "close"}) as client:
        assert {client.post(f"{url}/shop.Orders/pid").json() for _ in range(40)} == {first, second}
    assert post(url, origin="https://a.example").headers["access-control-allow-origin"] == "https://a.example"
    assert [post(url, host=host).status_code for host in ("b.example", "c.example")] == [200, 403]
    running.signal(signal.SIGTERM)
    assert running.code() == 0


@pytest.mark.slow
def test_reload_keeps_the_http_port(start, folder):
    running = start("run", "shop.py", *ANY_PORT, "--reload", "--http-listen", "127.0.0.1:0")
    url = printed(running, "HTTP: ")
    with (folder / "shop.py").open("a") as module:
        module.write("# changed\n")
    _, pid = running.serving()
    assert post(url).json() == pid
    running.signal(signal.SIGTERM)
    assert running.code() == 0


@pytest.mark.slow
def test_the_flag_keeps_the_http_settings_of_the_target(start, folder):
    (folder / "app.py").write_text(CONFIGURED)
    running = start("run", "app.py", *ANY_PORT, "--http")
    endpoint, pid = running.serving()
    assert post(printed(running, "HTTP: ")).json() == pid
    assert post(endpoint.replace("tcp:", "http:")).status_code == 400
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    assert "/docs" not in running.text


@pytest.mark.long_cases
@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "options", "code", "message"),
    [
        (
            CONFIGURED,
            "--cors-origin *",
            2,
            "--cors-origin cannot be used because app.py already configures HTTP",
        ),
        (
            CONFIGURED,
            "--cors-origin a.example --reload",
            2,
            "--cors-origin: invalid value 'a.example'; expected",
        ),
        (CONFIGURED, "--http-listen nowhere --workers 2", 2, "--http-listen: "),
        (INVALID_ROUTE.format(path="/{number}"), "--http", 1, "Orders/get: invalid route"),
        (INVALID_ROUTE.format(path="orders"), "--http", 1, "invalid path in @rpcfw.http.get('orders')"),
    ],
    ids=["conflict", "origin", "address", "parameter", "path"],
)
def test_invalid_options_and_routes_give_a_short_error(start, folder, source, options, code, message):
    (folder / "app.py").write_text(source)
    running = start("run", "app.py", *ANY_PORT, *options.split())
    assert running.code() == code
    (line,) = running.lines
    assert line.startswith(f"error: {message}")


@pytest.mark.slow
def test_workers_do_not_share_the_http_port_of_another_server(start):
    with socket.create_server(("127.0.0.1", 0), reuse_port=True) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        running = start("run", "shop.py", *ANY_PORT, "--workers", "2", "--http-listen", address)
        assert running.code() == 1
    assert "address already in use" in running.text


@pytest.mark.slow
def test_a_server_without_http_does_not_import_it():
    code = "import sys, rpcfw._cli.serve.supervisor; print('rpcfw.http' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], timeout=TIMEOUT_S) == b"False\n"


@rpcfw.service("shop.Timer")
class Timer:
    async def start(self, name: str, wait: datetime.timedelta, data: bytes, days: list[datetime.date]) -> str:
        return "ok"


@rpcfw.service
class Uploads:
    async def add(self, name: str, tags: int, numbers: AsyncIterator[int]) -> str:
        return "ok"


@rpcfw.service
class Mixed:
    async def secret(self) -> str:
        return "secret"

    @public
    async def hello(self, name: str) -> str:
        return "ok"


async def run_printed_curl(server, token=""):
    (line,) = [line for line in hint_of(server).splitlines() if line.startswith("with curl: ")]
    done = await asyncio.to_thread(
        subprocess.run,
        ["sh", "-c", line.removeprefix("with curl: ")],
        env={**os.environ, "TOKEN": token, "no_proxy": "*"},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    return done.stdout or done.stderr


@pytest.mark.integration
@pytest.mark.parametrize(("service", "token"), [(Timer, "t0ken"), (Uploads, "t0ken"), (Mixed, "")])
async def test_the_printed_curl_command_works_with_authentication(service, token):
    login = Login(StaticTokens({"t0ken": Principal("ada")}))
    async with rpcfw.serve(service(), middleware=[login], protocols=[Http()]) as server:
        assert await run_printed_curl(server, token) == '"ok"'


@pytest.mark.integration
async def test_the_printed_curl_command_works_over_tls_and_unix_sockets(tmp_path):
    files = write_certificate(trustme.CA(), tmp_path, "127.0.0.1")
    tls = f"tls://127.0.0.1:0?cert={files.certificate}&key={files.key}&ca={files.ca}"
    with tempfile.TemporaryDirectory() as folder:  # tmp_path can be too long for a Unix socket
        for listen in (tls, f"unix://{folder}/http.sock"):
            async with rpcfw.serve(Timer(), protocols=[Http(listen)]) as server:
                assert await run_printed_curl(server) == '"ok"'


async def test_protocol_detection_distinguishes_a_shared_port_from_an_http_port():
    separate = Http("127.0.0.1:0")
    async with rpcfw.serve(Timer(), protocols=[Http(), separate]) as server:
        assert await detect_protocol(server.endpoint) == ""
        only_http = rpcfw.Endpoint.parse(separate.endpoints[0].replace("http:", "tcp:"))
        assert "the server speaks HTTP, not rpcfw" in await detect_protocol(only_http)
