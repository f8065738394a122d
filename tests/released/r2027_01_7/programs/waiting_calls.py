"""A one-way call that has waited in the backlog still runs, and `waited_s` says for how long."""

import asyncio

import rpcfw


@rpcfw.service
class Jobs:
    def __init__(self) -> None:
        self.waits = asyncio.Queue()

    @rpcfw.method(oneway=True)
    async def run(self) -> None:
        await asyncio.sleep(0.01)
        self.waits.put_nowait(rpcfw.current_call().waited_s)

    async def waited_s(self) -> float:
        return rpcfw.current_call().waited_s


async def main() -> None:
    jobs = Jobs()
    async with (
        asyncio.timeout(60),
        rpcfw.serve(jobs, limits=rpcfw.Limits(max_running=4)) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        assert await client.stub(Jobs).waited_s() == 0
        for _ in range(20):
            await client.stub(Jobs).run()
        assert max([await jobs.waits.get() for _ in range(20)]) > 0


if __name__ == "__main__":
    asyncio.run(main())
