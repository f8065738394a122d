"""A handler's one-way call does not inherit its deadline, and its `after_reply` work keeps the propagated metadata."""

import asyncio
import math

import rpcfw
from rpcfw.middleware import Propagate


@rpcfw.service("shop.Audit")
class Audit:
    def __init__(self) -> None:
        self.calls: asyncio.Queue[tuple[str, float]] = asyncio.Queue()

    @rpcfw.method(oneway=True, timeout_s=3600)
    async def note(self) -> None:
        call = rpcfw.current_call()
        self.calls.put_nowait((call.metadata["tenant"], call.deadline - asyncio.get_running_loop().time()))


@rpcfw.service("shop.Orders")
class Orders:
    def __init__(self, audit: Audit) -> None:
        self._audit = audit

    async def place(self) -> None:
        await self._audit.note()
        rpcfw.after_reply(self._note_later)

    async def _note_later(self) -> None:
        await self._audit.note()


async def main() -> None:
    audit = Audit()
    async with (
        rpcfw.serve(audit) as backend,
        rpcfw.connect(backend.endpoint, middleware=[Propagate("tenant")], timeout_s=3600) as inner,
        rpcfw.serve(Orders(inner.stub(Audit))) as server,
        rpcfw.connect(server.endpoint, timeout_s=60) as client,
    ):
        await rpcfw.with_options(client.stub(Orders), metadata={"tenant": "acme"}).place()
        for _ in range(2):
            tenant, remaining_s = await asyncio.wait_for(audit.calls.get(), 60)
            assert tenant == "acme"
            assert 60 < remaining_s < math.inf


if __name__ == "__main__":
    asyncio.run(main())
