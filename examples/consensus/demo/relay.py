"""A TCP relay that can hold back traffic to simulate a network partition."""

import asyncio
import contextlib
from typing import Self

_CHUNK_BYTES = 2**16


class Relay:
    """Listens on its own port and forwards each connection to the target port. Use it with ``async with``.

    While the relay is cut, no data passes and no connection closes, so each side must detect the failure itself. Data
    sent in the meantime is delivered later, as it would be by TCP retransmission.

    Attributes:
        port: the port that the relay listens on.
        requests: number of chunks received from clients. On an idle cluster, this equals the number of calls.
    """

    def __init__(self, port: int) -> None:
        self.port = 0
        self.requests = 0
        self._target = port
        self._passes = asyncio.Event()
        self._passes.set()
        self._is_to_cut = False
        self._callers: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None

    def cut(self) -> None:
        """Stop forwarding data."""
        self._passes.clear()

    def lose_reply(self) -> None:
        """Forward the next request, then stop forwarding data."""
        self._is_to_cut = True

    def heal(self) -> None:
        """Resume forwarding data."""
        self._is_to_cut = False
        self._passes.set()

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._connect, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._server is not None
        self._server.close()
        for caller in self._callers:
            caller.cancel()
        await asyncio.gather(*self._callers, return_exceptions=True)

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._callers.add(task)
        # A peer disconnected, or the relay is closing.
        with contextlib.suppress(OSError, asyncio.CancelledError):
            try:
                await self._passes.wait()
                back, there = await asyncio.open_connection("127.0.0.1", self._target)
                try:
                    await self._pass_both_ways(reader, writer, back, there)
                finally:
                    there.close()
            finally:
                writer.close()
                self._callers.discard(task)

    async def _pass_both_ways(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        back: asyncio.StreamReader,
        there: asyncio.StreamWriter,
    ) -> None:
        ways = self._pass(reader, there, 1), self._pass(back, writer, 0)
        passing = [asyncio.create_task(way) for way in ways]
        try:
            await asyncio.wait(passing, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in passing:
                task.cancel()
            await asyncio.gather(*passing, return_exceptions=True)

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, counts: int) -> None:
        while data := await reader.read(_CHUNK_BYTES):
            self.requests += counts
            await self._passes.wait()
            writer.write(data)
            if counts and self._is_to_cut:
                self.cut()
            await writer.drain()
