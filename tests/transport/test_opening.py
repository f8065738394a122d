"""Opening a link whose peer closes it at once."""

import asyncio
import select
import socket
import struct

import pytest

from rpcfw import Endpoint
from rpcfw.transport.opening import open_link


class Receiver(asyncio.BufferedProtocol):
    def __init__(self):
        self.lost = asyncio.Event()
        self.buffer = bytearray(16)

    def get_buffer(self, sizehint):
        return self.buffer

    def connection_lost(self, exc):
        self.lost.set()


@pytest.mark.both_loops
@pytest.mark.posix("SO_LINGER has another layout on Windows")
async def test_a_link_that_is_lost_while_it_opens_is_returned_as_closed():
    receiver = Receiver()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]

        async def dial(factory):
            # After a reset, uvloop cannot read and store the peer's address.
            sock = socket.create_connection(("127.0.0.1", port))
            with listener.accept()[0] as peer:
                peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            select.select([sock], [], [], 60)
            await asyncio.get_running_loop().create_connection(factory, sock=sock)
            await receiver.lost.wait()
            await asyncio.sleep(0)

        link = await open_link(Endpoint.parse(f"tcp://127.0.0.1:{port}"), 60, lambda: receiver, dial)
    assert link.is_closing()
