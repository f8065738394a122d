"""Service discovery without asyncio, and the errors for a `with` statement on the async API."""

import asyncio
import contextlib
import inspect
import subprocess
import sys

import pytest

import rpcfw
import rpcfw.blocking
import rpcfw.naming
from examples.ports import free_port
from rpcfw.balancer import RoundRobin
from tests.docs.pages import ROOT


@rpcfw.service("tests.Scale")
class Scale:
    def __init__(self, grams=0):
        self._grams = grams

    def grams(self) -> int:
        return self._grams


@pytest.fixture
def url():
    with rpcfw.blocking.BlockingServer(rpcfw.naming.serve("tcp://127.0.0.1:0")) as registry:
        yield f"rpcfw://127.0.0.1:{registry.endpoint.port}"


def test_a_client_discovers_registered_servers(url):
    with (
        rpcfw.blocking.serve(Scale(1)) as first,
        rpcfw.blocking.register(first, url, weight=7, labels={"zone": "a"}) as registration,
        rpcfw.blocking.serve(Scale(2)) as second,
        rpcfw.blocking.register(second, url),
        rpcfw.blocking.connect(url, balancer=RoundRobin()) as client,
    ):
        assert registration.wait_registered(30)
        (entry,) = registration.registrations
        assert (entry.endpoint.weight, entry.endpoint.labels["zone"]) == (7, "a")
        client.ready(Scale, nodes=2, timeout_s=30)
        assert {client.stub(Scale).grams() for _ in range(4)} == {1, 2}


@pytest.mark.parametrize("end", ["leave", "drain", "close"])
def test_the_registry_is_closed_however_the_registration_ends(url, end):
    with rpcfw.blocking.serve(Scale()) as server, rpcfw.blocking.register(server, url) as registration:
        getattr(registration if end == "leave" else server, end)()
        assert registration._registration._registry._hub.closed


@pytest.mark.slow
def test_entering_succeeds_while_the_registry_is_unreachable(caplog):
    with (
        rpcfw.blocking.serve(Scale()) as server,
        rpcfw.blocking.register(server, f"rpcfw://127.0.0.1:{free_port()}") as registration,
    ):
        assert not registration.wait_registered(0.01)
        server.close()
        assert not registration.wait_registered()
    assert "registry" in caplog.text


def test_errors_of_the_registration_reach_the_caller(url):
    server = rpcfw.blocking.serve(Scale())
    with pytest.raises(ValueError, match="enter it first"), rpcfw.blocking.register(server, url):
        pass
    with (
        server,
        pytest.raises(rpcfw.RpcError, match="FAILED_PRECONDITION"),
        rpcfw.blocking.register(server, "static://127.0.0.1:1"),
    ):
        pass


def test_each_register_names_the_other(url):
    with pytest.raises(TypeError, match=r"or use rpcfw.register\(\)"):
        rpcfw.blocking.register(rpcfw.serve(Scale()), url)
    with pytest.raises(TypeError, match=r"rpcfw.blocking.register\(\)"):
        rpcfw.register(rpcfw.blocking.serve(Scale()), url)


@pytest.mark.parametrize("name", ["connect", "serve", "register"])
def test_blocking_functions_take_the_options_of_the_async_ones(name):
    blocking, other = (inspect.signature(getattr(each, name)).parameters for each in (rpcfw.blocking, rpcfw))
    assert blocking.keys() - {"loop_factory"} == other.keys()


def test_ready_has_a_timeout():
    with (
        rpcfw.blocking.serve(Scale()) as server,
        rpcfw.blocking.connect(server.endpoint, cluster=rpcfw.ClusterOptions()) as client,
        pytest.raises(TimeoutError, match="2 server"),
    ):
        client.ready(Scale, nodes=2, timeout_s=0.05)


@pytest.mark.parametrize("name", ["connect", "serve", "register"])
def test_a_plain_with_statement_names_the_blocking_function(name):
    server = rpcfw.serve(Scale())
    arguments = {
        "connect": ["tcp://127.0.0.1:1"],
        "serve": [Scale()],
        "register": [server, "static://127.0.0.1:1"],
    }
    value = getattr(rpcfw, name)(*arguments[name])
    with pytest.raises(TypeError, match=rf"rpcfw.blocking.{name}\(\)"), value:
        pass
    # Frameworks use these tests to choose between `with` and `async with`.
    assert not isinstance(value, contextlib.AbstractContextManager)
    assert not hasattr(value, "__enter__")
    assert not hasattr(value, "__exit__")


@pytest.mark.parametrize("end", ["drain", "close"])
def test_a_server_that_has_stopped_is_no_longer_listed(url, end):
    with rpcfw.blocking.serve(Scale()) as server, rpcfw.blocking.register(server, url) as registration:
        assert registration.wait_registered(30)
        assert listed(url) == {"tests.Scale"}
        getattr(server, end)()
        assert listed(url) == set()


def listed(url):
    async def ask():
        registry = rpcfw.open_registry(url)
        try:
            return await registry.services()
        finally:
            await registry.close()

    return asyncio.run(ask())


EXITING = """
import os, sys, warnings
import rpcfw.blocking
from tests.server.test_blocking_registration import Scale

url = sys.argv[1]
server = rpcfw.blocking.serve(Scale()).start()
registration = rpcfw.blocking.register(server, url).__enter__()
assert registration.wait_registered(30)
bindings = [rpcfw.blocking.bind(f"{url}/scale", server), rpcfw.blocking.bind(f"{url}/other", server.endpoint, Scale)]
bindings[0].__enter__()
with bindings[1], warnings.catch_warnings(action="ignore"):  # about a fork with threads
    if os.fork() == 0:
        sys.exit()
    assert os.wait()[1] == 0
    assert list(rpcfw.blocking.names(url)) == ["other", "scale"]
"""


@pytest.mark.slow
@pytest.mark.posix(reason="fork")
def test_an_exit_unlists_a_server_but_that_of_a_forked_child_does_nothing(url):
    command = [sys.executable, "-c", EXITING, url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, cwd=ROOT)
    assert (done.returncode, done.stderr) == (0, "")
    assert (listed(url), rpcfw.blocking.names(url)) == (set(), {})
