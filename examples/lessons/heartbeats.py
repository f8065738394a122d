"""Heartbeats detect a server that is silent. A circuit breaker detects one that replies with errors.

A host that loses its network does not close its connections, so the client pings it and counts the missing
replies. A server with a full disk still answers pings, so the client also counts its failed calls.

Copy the file to any folder and run `python heartbeats.py`.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import rpcfw
from rpcfw.balancer import RoundRobin
from rpcfw.breaker import ConsecutiveFailures, Recovery

HEARTBEAT_S = 0.3  # the default is 3 seconds
OPEN_S = 1.0  # the default is 5 seconds


@rpcfw.service
class Worker:
    """A service that replies with the name of its server, unless its disk is full."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.disk_is_full = False
        self.calls = 0

    async def where(self) -> str:
        self.calls += 1
        if self.disk_is_full:
            raise rpcfw.RpcError(rpcfw.Code.INTERNAL, "the disk is full")
        return self.name


async def show_calls(worker: Worker, count: int) -> list[str]:
    """Make some calls, and return the server's name or the error code for each."""
    outcomes = []
    for _ in range(count):
        try:
            outcomes.append(await worker.where())
        except rpcfw.RpcError as error:
            outcomes.append(error.code.name)
        print(f"  call -> {outcomes[-1]}")
    return outcomes


async def heartbeats() -> None:
    plugged_in = asyncio.Event()
    plugged_in.set()
    went_down = asyncio.Event()

    def on_event(event: rpcfw.ClusterEvent) -> None:
        if event.kind is rpcfw.EventKind.DOWN:
            print(f"  the client marks {event.endpoint} as down: {event.reason}")
            went_down.set()

    limits = rpcfw.Limits(min_ping_interval_s=0.01)
    options = rpcfw.ClusterOptions(heartbeat_s=HEARTBEAT_S, max_missed_heartbeats=3, on_event=on_event)
    async with (
        rpcfw.serve(Worker("a"), limits=limits) as a,
        rpcfw.serve(Worker("b"), limits=limits) as b,
        cable(b.endpoint, plugged_in) as address_of_b,
        rpcfw.connect(a.endpoint, address_of_b, balancer=RoundRobin(), cluster=options) as client,
    ):
        worker = client.stub(Worker)

        print(f"A client sends heartbeats to the servers a and b every {HEARTBEAT_S} seconds.")
        await client.ready(Worker, nodes=2)
        outcomes = await show_calls(worker, 4)
        assert set(outcomes) == {"a", "b"}

        print("The cable of b is unplugged. Its connection stays open, but nothing arrives.")
        plugged_in.clear()
        await went_down.wait()
        outcomes = await show_calls(worker, 4)
        assert set(outcomes) == {"a"}

        print("The cable is plugged in again, and the client reconnects.")
        plugged_in.set()
        await client.ready(Worker, nodes=2)
        outcomes = await show_calls(worker, 4)
        assert set(outcomes) == {"a", "b"}


async def circuit_breaker() -> None:
    def on_event(event: rpcfw.ClusterEvent) -> None:
        if event.kind is rpcfw.EventKind.BREAKER:
            print(f"  breaker: {event.reason}")

    service = Worker("c")
    breaker = ConsecutiveFailures(3, recovery=Recovery(open_s=OPEN_S, max_open_s=OPEN_S))
    options = rpcfw.ClusterOptions(breaker=lambda: breaker, on_event=on_event)  # there is only one server
    async with (
        rpcfw.serve(service) as server,
        rpcfw.connect(server.endpoint, cluster=options, retry=None) as client,
    ):
        worker = client.stub(Worker)

        print("\nThe disk of server c is full. It answers heartbeats, but every call fails.")
        print("A change of the breaker is printed before the result of the call that caused it.")
        service.disk_is_full = True
        await show_calls(worker, 6)
        print(f"  only {service.calls} calls reached the server, because the open breaker rejected the rest")
        assert service.calls < 6

        print("The disk is cleaned up. After a delay, the breaker allows probe calls.")
        service.disk_is_full = False
        await asyncio.sleep(OPEN_S + 0.1)
        outcomes = await show_calls(worker, 3)
        assert outcomes == ["c", "c", "c"]
        assert breaker.closed


@contextlib.asynccontextmanager
async def cable(server: rpcfw.Endpoint, plugged_in: asyncio.Event) -> AsyncIterator[str]:
    """Simulate a network cable: yield an address that forwards bytes to a server while `plugged_in` is set."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(4096):
                await plugged_in.wait()
                writer.write(data)

    async def forward(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_server, to_server = await asyncio.open_connection(server.host, server.port)
        tasks.create_task(copy(from_client, to_server))
        tasks.create_task(copy(from_server, to_client))

    async with await asyncio.start_server(forward, "127.0.0.1", 0) as proxy, asyncio.TaskGroup() as tasks:
        host, port = proxy.sockets[0].getsockname()
        yield f"tcp://{host}:{port}"


async def main() -> None:
    async with asyncio.timeout(60):
        await heartbeats()
        await circuit_breaker()


if __name__ == "__main__":
    asyncio.run(main())
