"""Methods that run in a thread or in another process."""

import asyncio
import os
import threading

import rpcfw


@rpcfw.service
class Reports:
    def thread(self) -> int:
        """In a thread, since it is a plain def."""
        return threading.get_ident()

    @rpcfw.method(offload="process")
    def process(self, text: str) -> tuple[str, int]:
        return text.upper(), os.getpid()

    @rpcfw.method(offload="none")
    def at_once(self) -> int:
        return threading.get_ident()


async def main() -> None:
    async with rpcfw.serve(Reports()) as server, rpcfw.connect(server.endpoint) as client:
        reports = client.stub(Reports)
        assert await reports.thread() != threading.get_ident()
        assert await reports.at_once() == threading.get_ident()
        text, pid = await rpcfw.with_options(reports, timeout_s=30.0).process("tea")
        assert text == "TEA"
        assert pid != os.getpid()


if __name__ == "__main__":
    asyncio.run(main())
