"""A server can be started again after a failed start, and servers can share their protocol objects."""

import contextlib
import socket

import httpx
import pytest

import rpcfw
from examples.ports import free_port
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.mcp import Mcp, tool

PROTOCOLS = [Http, Grpc, Mcp]


@rpcfw.service("reuse.Names")
class Names:
    def __init__(self, name):
        self._name = name

    @tool
    async def get(self) -> str:
        """Return the name."""
        return self._name


async def ask(protocol):
    url = "http" + protocol.endpoints[0].removeprefix(protocol.schemes[0])
    path, body = "/reuse.Names/Get" if isinstance(protocol, Grpc) else "/reuse.Names/get", {}
    if isinstance(protocol, Mcp):
        path, body = "/mcp", {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": "get"}}
    async with httpx.AsyncClient(verify=False, trust_env=False) as client:
        return (await client.post(url + path, json=body)).raise_for_status().text


@pytest.mark.slow_cases
@pytest.mark.parametrize("listen", [None, "127.0.0.1:0"])
@pytest.mark.parametrize("kind", PROTOCOLS)
async def test_servers_that_share_a_protocol_object_serve_their_own_services(kind, listen):
    shared = kind(listen)
    first, second = (rpcfw.serve(Names(name), protocols=[shared]) for name in ("Ann", "Bob"))
    async with second:
        async with first:
            assert "Ann" in await ask(first.protocols[0])
            assert "Bob" in await ask(second.protocols[0])
        assert "Bob" in await ask(shared)
    async with rpcfw.serve(Names("Cy"), protocols=[shared]):
        assert "Cy" in await ask(shared)


@pytest.mark.parametrize("kind", [Http, Grpc])
async def test_servers_that_run_in_turn_use_the_protocol_object_itself(kind):
    shared = kind()
    for name in ("Ann", "Bob"):
        async with rpcfw.serve(Names(name), protocols=[shared]) as server:
            assert server.protocols == (shared,)


@pytest.mark.slow_cases
@pytest.mark.parametrize("taken", ["native", "protocol"])
@pytest.mark.parametrize("kind", PROTOCOLS)
async def test_a_server_starts_after_a_failed_start(kind, taken):
    entered = []

    @contextlib.asynccontextmanager
    async def lifespan():
        entered.append(True)
        yield
        entered.pop()

    with socket.create_server(("127.0.0.1", free_port())) as other:
        busy, free = f"tcp://127.0.0.1:{other.getsockname()[1]}", "tcp://127.0.0.1:0"
        server = rpcfw.serve(
            Names("Ann"),
            listen=[free, "udp://127.0.0.1:0", *[busy] * (taken == "native")],
            protocols=[kind(), kind(free), kind(busy if taken == "protocol" else free)],
            lifespan=lifespan,
        )
        with pytest.raises(OSError, match="in use"):
            await server.start()
        assert not entered
        assert not any(each.endpoints for each in (server, *server.protocols))
    async with server, rpcfw.connect(server.endpoint) as client:
        assert (await client.stub(Names).get(), entered) == ("Ann", [True])
        for protocol in server.protocols:
            assert "Ann" in await ask(protocol)
