"""A UDP client follows its server to another address, and keeps its socket through a restart."""

import asyncio
import socket
from unittest import mock

import pytest

import rpcfw
from examples.ports import free_port
from rpcfw._protocols.native import datagram_routes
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
def resolve(monkeypatch):
    """Resolve every name to ::1 first, and then to 127.0.0.1."""

    def addresses(host, port):
        return ["::1", "127.0.0.1"] if host in ("localhost", "meter.test") else [host]

    monkeypatch.setattr(datagram_routes, "resolve", resolve := mock.AsyncMock(side_effect=addresses))
    monkeypatch.setattr(datagram_routes, "_REFUSAL_S", 60)
    return resolve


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


async def test_a_restart_fails_no_call_and_keeps_the_socket(caplog, resolve):
    meter, port = Meter(), free_port()
    async with rpcfw.connect(f"udp://meter.test:{port}") as client:
        async with rpcfw.serve(meter, listen=f"udp://[::1]:{port}"):
            await report_until_one_arrives(client, meter)
        link = client.channels[0]._link
        async with asyncio.timeout(60):
            while client.channels[0]._search is None:
                await client.stub(Meter).report(0)
                await asyncio.sleep(0.01)
        async with rpcfw.serve(meter, listen=f"udp://[::1]:{port}"):
            await report_until_one_arrives(client, meter)
        assert client.channels[0]._link is link
    assert not caplog.messages
    assert resolve.call_count == 1


async def test_the_first_call_reaches_a_server_on_localhost_that_is_too_busy_to_answer(monkeypatch):
    monkeypatch.setattr(datagram_routes, "_REFUSAL_S", 0.5)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.settimeout(60)
        async with rpcfw.connect(f"udp://localhost:{server.getsockname()[1]}") as client:
            await client.stub(Meter).report(0)
        while b"tests.Meter/report" not in server.recv(1000):
            pass
