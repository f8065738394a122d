"""Sockets that need extra work on Windows."""

import asyncio
import contextlib
import socket

import rpcfw
from rpcfw.transport.private_port import PrivatePort, connect_to_parent
from tests.portability.peer import Peer


async def test_a_server_does_not_delay_small_replies():
    async with rpcfw.serve(Peer()) as server, rpcfw.connect(server.endpoint) as client:
        await client.stub(Peer).platform()
        (connection,) = server._connections
        accepted = connection.session.link.get_extra_info("socket")
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


async def test_a_private_port_only_accepts_the_connection_that_sends_its_secret():
    loop = asyncio.get_running_loop()
    with (
        contextlib.closing(PrivatePort()) as port,
        connect_to_parent(port.address[:-1] + "x") as stranger,
        connect_to_parent(port.address) as child,
        await port.accept(loop.create_future()) as accepted,
    ):
        assert accepted.getpeername() == child.getsockname() != stranger.getsockname()


async def test_a_private_port_stops_waiting_when_the_child_ends():
    with contextlib.closing(PrivatePort()) as port:
        assert await port.accept(asyncio.create_task(asyncio.sleep(0))) is None
