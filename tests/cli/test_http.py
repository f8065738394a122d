"""The HTTP options of `rpcfw run`, and the addresses that it prints."""

import signal
import socket
import subprocess
import sys

import httpx
import pytest

import rpcfw
from rpcfw._cli.hints import hint_of
from rpcfw.http import Http
from tests.cli.conftest import TIMEOUT_S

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
    async def start(self) -> None: ...


async def test_the_hint_has_the_addresses_of_http_and_its_documentation():
    http = Http("127.0.0.1:0")
    async with rpcfw.serve(Timer(), protocols=[http]) as server:
        [url] = http.endpoints
        assert hint_of(server).splitlines()[1:] == [f"HTTP: {url}", f"API docs: {url}/docs"]
