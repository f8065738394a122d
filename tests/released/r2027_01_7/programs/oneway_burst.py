"""One-way calls beyond `max_streams` wait on the server, and start in order after their client has closed."""

import asyncio

import rpcfw

CALLS = 20


@rpcfw.service("shop.Audit")
class Audit:
    def __init__(self) -> None:
        self.started: list[int] = []
        self.may_finish = asyncio.Event()
        self.finished: asyncio.Queue[int] = asyncio.Queue()

    @rpcfw.method(oneway=True)
    async def note(self, number: int) -> None:
        self.started.append(number)
        await self.may_finish.wait()
        self.finished.put_nowait(number)


async def main() -> None:
    audit = Audit()
    limits = rpcfw.Limits(connection=rpcfw.ConnectionLimits(max_streams=4))
    async with rpcfw.serve(audit, limits=limits) as server:
        async with rpcfw.connect(server.endpoint, timeout_s=3600) as client:
            for number in range(CALLS):
                await client.stub(Audit).note(number)
        assert len(audit.started) <= 4
        audit.may_finish.set()
        for _ in range(CALLS):
            await asyncio.wait_for(audit.finished.get(), 60)
    assert audit.started == [*range(CALLS)]


if __name__ == "__main__":
    asyncio.run(main())
