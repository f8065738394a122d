"""A UDP client follows its server to another address, and keeps its socket through a restart."""

import asyncio
from unittest import mock

import pytest

import rpcfw
from examples.ports import free_port
from rpcfw._protocols.native import datagram
from rpcfw.transport import datagram as datagram_transport
from rpcfw.transport import racing
from tests.support.harness import until

pytestmark = pytest.mark.both_loops


@rpcfw.service("tests.Meter")
class Meter:
    def __init__(self):
        self.readings = []

    @rpcfw.method(oneway=True)
    async def report(self, value: int) -> None:
        self.readings.append(value)


@pytest.fixture(autouse=True)
def both_families(monkeypatch):
    """Resolve every name to ::1 first, and then to 127.0.0.1."""

    async def resolve(host, port):
        return ["::1", "127.0.0.1"] if host in ("localhost", "meter.test") else [host]

    monkeypatch.setattr(racing, "resolve", resolve)
    monkeypatch.setattr(datagram_transport, "resolve", resolve)
    monkeypatch.setattr(datagram, "_LOCAL_SEARCH_S", 60)


async def report_until_one_arrives(client, meter):
    count = len(meter.readings)
    async with asyncio.timeout(60):
        while len(meter.readings) == count:
            await client.stub(Meter).report(0)
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("address", ["127.0.0.1", "[::1]"])
async def test_the_first_calls_to_localhost_arrive(address):
    meter = Meter()
    async with (
        rpcfw.serve(meter, listen=f"udp://{address}:0") as server,
        rpcfw.connect(f"udp://localhost:{server.endpoint.port}") as client,
    ):
        await asyncio.gather(*map(client.stub(Meter).report, range(5)))
        await until(lambda: len(meter.readings) == 5)


async def test_calls_move_to_the_address_that_answers(caplog):
    meter = Meter()
    async with (
        rpcfw.serve(meter, listen="udp://127.0.0.1:0") as server,
        rpcfw.connect(f"udp://meter.test:{server.endpoint.port}") as client,
    ):
        await report_until_one_arrives(client, meter)
    (message,) = caplog.messages
    assert "may be lost" in message
    assert message.endswith("now sending from 127.0.0.1 to 127.0.0.1")


async def test_a_new_address_of_the_client_gets_a_new_socket(caplog):
    meter = Meter()
    async with (
        rpcfw.serve(meter, listen="udp://127.0.0.1:0") as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        await report_until_one_arrives(client, meter)
        (channel,) = client.channels
        # The socket is bound to an address that the host has lost, so the system rejects each datagram.
        channel._route = channel._route._replace(client="127.0.0.99")
        channel._link.send = lambda _: channel._receiver.error_received(OSError("Network is unreachable"))
        meter.readings.clear()
        await client.stub(Meter).report(0)
        await until(lambda: caplog.messages)
        await report_until_one_arrives(client, meter)
    assert "an address has changed" in caplog.text


async def test_a_restart_fails_no_call_and_keeps_the_socket(caplog, monkeypatch):
    meter, port = Meter(), free_port()
    monkeypatch.setattr(datagram, "find_route", search := mock.AsyncMock(wraps=datagram.find_route))
    async with rpcfw.connect(f"udp://meter.test:{port}") as client:
        async with rpcfw.serve(meter, listen=f"udp://[::1]:{port}"):
            await report_until_one_arrives(client, meter)
        link = client.channels[0]._link
        async with asyncio.timeout(60):
            while not search.called:
                await client.stub(Meter).report(0)
                await asyncio.sleep(0.01)
        async with rpcfw.serve(meter, listen=f"udp://[::1]:{port}"):
            await report_until_one_arrives(client, meter)
        assert client.channels[0]._link is link
    assert not caplog.messages
