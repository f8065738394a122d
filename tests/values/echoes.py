"""Sends one value as an argument and as a result over each protocol, and copies it for storage."""

import httpx

import rpcfw
from rpcfw._core.codec import plan_of
from rpcfw.grpc import Grpc
from rpcfw.http import Http


def echo_of(declared, result=None):
    """Return a service that records its arguments in `received`, and returns `result`."""

    @rpcfw.service("tests.Echo")
    class Echo:
        def __init__(self):
            self.received = []

        async def put(self, value: declared) -> None:
            self.received.append(value)

        async def get(self) -> declared:
            return result

    return Echo()


async def echoes(declared, value):
    """Return the value that arrives on each route."""
    stored = plan_of(declared, stored=True)
    arrived = {"stored copy": stored.decode(stored.encode(value))}
    echo = echo_of(declared, value)
    async with rpcfw.serve(echo, listen="tcp://127.0.0.1:0", protocols=[Http(), Grpc()]) as server:
        address = f"127.0.0.1:{server.endpoint.port}"
        for scheme in ("tcp", "grpc"):
            async with rpcfw.connect(f"{scheme}://{address}") as client:
                stub = client.stub(type(echo))
                await stub.put(value)
                arrived[f"{scheme} argument"] = echo.received.pop()
                arrived[f"{scheme} result"] = await stub.get()
        async with httpx.AsyncClient(base_url=f"http://{address}/tests.Echo", trust_env=False) as web:
            result = (await web.post("/get", json={})).raise_for_status().json()
            (await web.post("/put", json={"value": result})).raise_for_status()
            arrived["JSON result and argument"] = echo.received.pop()
    return arrived
