"""A server logs the connections that it rejects, whatever their protocol is."""

import asyncio

import pytest

from rpcfw._protocols.dispatcher import host
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.protocols.grpc.service import served
from tests.support.virtual_time import virtual_time

FIRST_BYTES = {"HTTP/1.1": b"GET / HTTP/1.1\r\n", "HTTP/2": b"PRI * HTTP/2.0\r\n", "native": bytes(4)}


class Quiet(asyncio.BufferedProtocol):
    def __init__(self, first):
        self.first = first

    def connection_made(self, transport):
        transport.write(self.first)

    def get_buffer(self, sizehint):
        return bytearray(4096)

    def buffer_updated(self, nbytes):
        pass


async def knock(setup, name):
    await setup.transports["mem"].connect(setup.server.endpoint, lambda: Quiet(FIRST_BYTES[name]))
    await asyncio.sleep(0.1)


@pytest.mark.parametrize("first", FIRST_BYTES)
@virtual_time
async def test_all_protocols_together_log_the_connection_limit_once_a_minute(first, caplog):
    warning = "rejecting new connections: the server has reached its limit of 1 connections"
    async with served(protocols=[Grpc(), Http()], max_connections=1) as setup:
        await setup.connect().who()
        for count in (1, 2):
            for name in (first, *FIRST_BYTES):
                await knock(setup, name)
                assert caplog.messages.count(warning) == count
            await asyncio.sleep(60)


async def test_a_lack_of_file_descriptors_is_logged(monkeypatch, caplog):
    monkeypatch.setattr(host, "is_among_last", lambda descriptor: True)
    async with served(listen="tcp://127.0.0.1:0") as setup:
        await asyncio.wait_for((await setup.peer()).lost.wait(), 30)
    assert "rejecting new connections: the server is running out of file descriptors (limit: " in caplog.text
