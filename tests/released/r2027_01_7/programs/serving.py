"""Servers: their limits, endpoints, health and end; and the connections of clients."""

import asyncio
import pathlib

from greeting import Greeter

import rpcfw
from rpcfw.health import Health, Status
from rpcfw.transport import (
    DatagramTransport,
    MemoryTransport,
    TcpTransport,
    UnixTransport,
    default_transports,
)

SETTINGS = rpcfw.ConnectionLimits(
    max_frame_bytes=65_536,
    max_message_bytes=1_000_000,
    max_assemblies=4,
    max_streams=100,
    max_metadata_bytes=4_096,
    window_bytes=65_536,
)
LIMITS = rpcfw.Limits(
    max_connections=100,
    max_running=100,
    max_memory_bytes=64_000_000,
    threads=2,
    processes=1,
    handshake_timeout_s=5.0,
    stall_s=30.0,
    keepalive_s=60.0,
    keepalive_timeout_s=20.0,
    min_ping_interval_s=0.5,
    idle_s=600.0,
    max_age_s=None,
    block_threshold_s=None,
    busy_poll_turns=0,
    connection=SETTINGS,
)
OPTIONS = rpcfw.ConnectionOptions(
    handshake_timeout_s=5.0,
    attempt_s=3.0,
    keepalive_s=15.0,
    keepalive_timeout_s=5.0,
    idle_s=300.0,
    max_age_s=None,
    first_backoff_s=0.1,
    max_backoff_s=1.0,
    pool_size=2,
    settings=SETTINGS,
    max_memory_bytes=64_000_000,
    busy_poll_turns=0,
)


def fields() -> None:
    assert (LIMITS.max_running, LIMITS.connection.max_message_bytes) == (100, 1_000_000)
    assert (OPTIONS.pool_size, OPTIONS.settings) == (2, SETTINGS)
    assert rpcfw.ConnectionLimits(65_536, 1_000_000, 4, 100, 4_096, 65_536) == SETTINGS
    assert (
        rpcfw.Limits(100, 100, 64_000_000, 2, 1, 5.0, 30.0, 60.0, 20.0, 0.5, 600.0, None, None, 0, SETTINGS)
        == LIMITS
    )
    assert (
        rpcfw.ConnectionOptions(5.0, 3.0, 15.0, 5.0, 300.0, None, 0.1, 1.0, 2, SETTINGS, 64_000_000, 0)
        == OPTIONS
    )


def endpoints() -> None:
    endpoint = rpcfw.Endpoint.parse("tcp://10.0.0.1:7000?weight=50&zone=eu")
    assert (endpoint.scheme, endpoint.host, endpoint.port, endpoint.path) == ("tcp", "10.0.0.1", 7000, "")
    assert (endpoint.weight, dict(endpoint.labels)) == (50, {"zone": "eu"})
    assert endpoint.address == "tcp://10.0.0.1:7000"
    assert str(endpoint) == "tcp://10.0.0.1:7000?weight=50&zone=eu"
    made = rpcfw.Endpoint(scheme="tcp", host="10.0.0.1", port=7000, path="", weight=50, labels={"zone": "eu"})
    assert made == endpoint == rpcfw.Endpoint("tcp", "10.0.0.1", 7000, "", 50)
    assert rpcfw.Endpoint.parse("unix:///run/shop.sock?mode=660").path == "/run/shop.sock"


async def everywhere() -> None:
    here = pathlib.Path.cwd()
    transports = {
        "tcp": TcpTransport(reuse_port=False, backlog=10, connect_timeout_s=3.0),
        "unix": UnixTransport(mode=0o600, backlog=10, connect_timeout_s=3.0),
        "mem": MemoryTransport(),
    }
    listen = ["tcp://127.0.0.1:0", f"unix://{here}/hall.sock", "mem://hall"]
    server = rpcfw.serve(Greeter("a"), listen=listen, limits=LIMITS, transports=transports)
    async with server:
        assert [endpoint.scheme for endpoint in server.endpoints] == ["tcp", "unix", "mem"]
        assert server.endpoint is server.endpoints[0]
        assert [spec.name for spec in server.specs] == ["hall.Greeter"]
        assert server.limits is LIMITS
        assert server.grace_s == 10.0
        assert server.instance
        for endpoint in server.endpoints:
            async with rpcfw.connect(endpoint, options=OPTIONS, transports=transports) as client:
                assert await client.stub(Greeter).hello("Ada") == "Hello, Ada!"
                assert client.timeout_s == 10.0
                assert client.nodes == client.channels
                assert client.event_counts == {}
                assert server.connections == 1
                assert server.running == 0
    assert set(default_transports()) == {"tcp", "tls", "unix", "mem"}
    DatagramTransport(reuse_port=False, connect_timeout_s=3.0)


@rpcfw.service
class Log:
    def __init__(self) -> None:
        self.lines: asyncio.Queue[str] = asyncio.Queue()

    @rpcfw.method(oneway=True)
    async def write(self, line: str) -> None:
        self.lines.put_nowait(line)


async def datagrams() -> None:
    log = Log()
    async with (
        rpcfw.serve(log, listen="udp://127.0.0.1:0") as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        await client.stub(Log).write("it rains")
        assert await log.lines.get() == "it rains"


async def health() -> None:
    async with rpcfw.serve(Greeter()) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(Health)
        assert await stub.check("hall.Greeter") == Status.SERVING == "SERVING"
        server.health.set("hall.Greeter", Status.NOT_SERVING)
        assert await stub.check(service="hall.Greeter") == "NOT_SERVING"
        assert server.health.status("hall.Greeter") is Status.NOT_SERVING
        assert server.health.unhealthy() == server.health.services() == ["hall.Greeter"]
        async for status in stub.watch(service="hall.Greeter"):
            assert status is Status.NOT_SERVING
            break
        server.health.set("", Status.SERVING)
        assert await stub.check() is Status.SERVING
        assert server.health.status("nobody") is Status.SERVICE_UNKNOWN
        assert not server.health.ended


async def ends() -> None:
    """A drain waits for calls, a close does not."""
    left = []

    async def leave() -> None:
        left.append("the list")

    server = await rpcfw.serve(Greeter(), grace_s=5.0).start()
    server.before_drain(leave)
    client = rpcfw.connect(server.endpoint)
    await client.ready(Greeter, nodes=1)
    await server.drain(grace_s=1.0)
    await server.wait_closed()
    assert left == ["the list"]
    await client.close()

    async with rpcfw.serve(Greeter()) as server, rpcfw.connect(server.endpoint) as client:
        await client.ready(Greeter)
        calling = asyncio.create_task(client.stub(Greeter).forever())
        while not server.running:
            await asyncio.sleep(0)
        await server.close()
        try:
            await calling
        except rpcfw.RpcError as error:
            assert error.code is rpcfw.Code.UNAVAILABLE
        else:
            raise AssertionError("the call has a result")


async def main() -> None:
    fields()
    endpoints()
    await everywhere()
    await datagrams()
    await health()
    await ends()


if __name__ == "__main__":
    asyncio.run(main())
