"""A slow link: a proxy whose connections share a limited bandwidth in each direction."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

_BYTES_PER_S = 6_000_000
_READ_BYTES = 64 * 1024


class _Direction:
    """One direction of the link."""

    def __init__(self) -> None:
        self._free_at = 0.0

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy the data of one connection until it closes."""
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError), contextlib.closing(writer):
            # Without this limit, the kernel would accept megabytes at once, and then nothing for a long time.
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * _READ_BYTES)
            while data := await reader.read(_READ_BYTES):
                self._free_at = max(self._free_at, loop.time()) + len(data) / _BYTES_PER_S
                await asyncio.sleep(self._free_at - loop.time())
                writer.write(data)
                await writer.drain()


@contextlib.asynccontextmanager
async def slow_link(server_port: int) -> AsyncIterator[int]:
    """Yield a port that leads to the server's port."""
    up = _Direction()
    down = _Direction()

    async def accept(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_server, to_server = await asyncio.open_connection("127.0.0.1", server_port)
        await asyncio.gather(up.forward(from_client, to_server), down.forward(from_server, to_client))

    with contextlib.closing(await asyncio.start_server(accept, "127.0.0.1", 0)) as proxy:
        yield proxy.sockets[0].getsockname()[1]
