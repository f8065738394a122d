"""The gauge `rpcfw_server_waiting` counts the one-way calls that exceed `max_streams`."""

import asyncio

from prometheus_client import CollectorRegistry

import rpcfw
from rpcfw.telemetry import PrometheusMetrics


@rpcfw.service("shop.Audit")
class Audit:
    def __init__(self) -> None:
        self.may_finish = asyncio.Event()
        self.finished: asyncio.Queue[int] = asyncio.Queue()

    @rpcfw.method(oneway=True)
    async def note(self, number: int) -> None:
        await self.may_finish.wait()
        self.finished.put_nowait(number)


async def main() -> None:
    audit = Audit()
    registry = CollectorRegistry()
    limits = rpcfw.Limits(connection=rpcfw.ConnectionLimits(max_streams=4))
    async with (
        asyncio.timeout(60),
        rpcfw.serve(audit, limits=limits, observers=[PrometheusMetrics(registry=registry)]) as server,
        rpcfw.connect(server.endpoint, timeout_s=3600) as client,
    ):
        for number in range(10):
            await client.stub(Audit).note(number)
        while registry.get_sample_value("rpcfw_server_waiting") != 6:
            await asyncio.sleep(0.01)
        audit.may_finish.set()
        for _ in range(10):
            await audit.finished.get()
        assert registry.get_sample_value("rpcfw_server_waiting") == 0


if __name__ == "__main__":
    asyncio.run(main())
