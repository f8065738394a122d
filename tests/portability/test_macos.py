"""The adaptations to macOS. These tests impose its name or its defaults, so they also run on Linux."""

import asyncio
import contextlib
import errno
import socket
import sys

import pytest

from rpcfw import Endpoint
from rpcfw._cli.serve.ports import reserve
from rpcfw.transport import MAX_DATAGRAM_BYTES, DatagramTransport, unlistenable

pytestmark = pytest.mark.posix("the tests imitate macOS")


@pytest.mark.parametrize(("platform", "is_held"), [("darwin", False), ("linux", True)])
def test_the_supervisor_keeps_an_idle_socket_only_on_linux(monkeypatch, platform, is_held):
    with contextlib.ExitStack() as held, socket.socket() as probe:
        with monkeypatch.context() as patch:
            patch.setattr(sys, "platform", platform)
            port = reserve(Endpoint.parse("tcp://0.0.0.0:0"), held).port
        assert port > 0
        with pytest.raises(OSError, match="in use") if is_held else contextlib.nullcontext():
            probe.bind(("127.0.0.1", port))


@pytest.mark.parametrize(
    ("platform", "url", "number", "is_mentioned"),
    [
        ("darwin", "tcp://0.0.0.0:7000", errno.EADDRINUSE, True),
        ("darwin", "tcp://0.0.0.0:7001", errno.EADDRINUSE, False),
        ("darwin", "tcp://0.0.0.0:7000", errno.EMFILE, False),
        ("linux", "tcp://0.0.0.0:7000", errno.EADDRINUSE, False),
    ],
)
def test_a_busy_port_7000_mentions_airplay(monkeypatch, platform, url, number, is_mentioned):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        error = unlistenable(Endpoint.parse(url), OSError(number, "failed"))
    assert error.errno == number
    assert ("AirPlay" in str(error)) == is_mentioned


@pytest.mark.both_loops
@pytest.mark.parametrize("default_bytes", [9216, 200_000])
async def test_send_buffers_hold_the_largest_datagram_and_never_shrink(monkeypatch, default_bytes):
    loop = asyncio.get_running_loop()
    create = loop.create_datagram_endpoint
    sockets = []

    async def create_with_default(*arguments, **options):
        transport, protocol = await create(*arguments, **options)
        sockets.append(transport.get_extra_info("socket"))
        sockets[-1].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, default_bytes)
        return transport, protocol

    monkeypatch.setattr(loop, "create_datagram_endpoint", create_with_default)
    listener = await DatagramTransport().listen(Endpoint.parse("udp://127.0.0.1:0"), asyncio.DatagramProtocol)
    link = await DatagramTransport().connect(listener.endpoint, asyncio.DatagramProtocol)
    with contextlib.closing(listener), contextlib.closing(link):
        sizes = [each.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) for each in sockets]
    assert min(sizes) >= max(MAX_DATAGRAM_BYTES, default_bytes)
