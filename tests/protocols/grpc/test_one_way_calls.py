"""One-way calls over gRPC are delivered when their client closes or exits, or the client logs their loss."""

import asyncio
import gc

import ngh2
import pytest

import rpcfw
from rpcfw import blocking
from rpcfw._protocols.grpc.client.connection import GrpcConnection
from rpcfw.grpc import Grpc
from rpcfw.transport import default_transports
from tests.protocols.grpc.raw import GRPC, OK, RESPONSE, Peer, codec_of, framed, scripted
from tests.protocols.grpc.service import Lab, grpc_url, request, served
from tests.support.harness import limits
from tests.support.virtual_time import virtual_time

REFUSED = ngh2.ErrorCode.REFUSED_STREAM


@rpcfw.service("t.Mail")
class Mail:
    def __init__(self):
        self.started = 0

    @rpcfw.method(oneway=True)
    async def send(self) -> None:
        self.started += 1
        await asyncio.sleep(10)


def warnings(caplog):
    return [message for message in caplog.messages if "one-way" in message]


async def stop_reading(server):
    """Make a server with one connection behave as if it were busy, and return that connection's transport."""
    await asyncio.sleep(0.1)
    (connection,) = server._host.connections._open
    connection.link.pause_reading()
    return connection.link


@pytest.mark.parametrize("timeout_s", [None, 2])
@pytest.mark.parametrize("how", ["close", "deliver"])
@virtual_time
async def test_a_client_waits_until_a_busy_server_has_read_its_calls(how, timeout_s):
    async with served() as setup:
        stub = setup.connect(timeout_s=timeout_s)
        await stub.who()
        link = await stop_reading(setup.server)
        for _ in range(10):
            await stub.note(b"a")
        await asyncio.sleep(3)
        waiting = asyncio.ensure_future(
            setup.client.close() if how == "close" else setup.connection.deliver()
        )
        await asyncio.sleep(8)
        assert not waiting.done()
        link.resume_reading()
        await asyncio.wait_for(asyncio.gather(waiting, setup.lab.event_log.until("note", 10)), 1)


@virtual_time
async def test_a_client_that_gives_up_logs_one_warning(caplog):
    async with served() as setup:
        stub = setup.connect(timeout_s=None)
        await stub.who()
        link = await stop_reading(setup.server)
        for _ in range(10):
            await stub.note(b"a")
        await asyncio.wait_for(asyncio.gather(setup.connection.deliver(), setup.client.close()), 60)
        link.abort()
    (warning,) = warnings(caplog)
    assert warning.startswith("10 one-way call(s)")


@virtual_time
async def test_a_lost_connection_logs_its_unconfirmed_calls(caplog):
    async with served() as setup:
        stub = setup.connect()
        await stub.note(b"a")
        link = await stop_reading(setup.server)
        await stub.note(b"a")
        await asyncio.sleep(0.1)
        link.abort()
        await asyncio.sleep(0.1)
    (warning,) = warnings(caplog)
    assert warning.startswith("1 one-way call(s)")


@virtual_time
async def test_a_call_that_exceeds_the_memory_budget_raises_and_is_logged_once(caplog):
    async with served(max_memory_bytes=100_000) as setup:
        with pytest.raises(rpcfw.RpcError, match="RESOURCE_EXHAUSTED"):
            await setup.connect(retry=None).note(bytes(200_000))
    (warning,) = warnings(caplog)
    assert "t.Lab/note failed with RESOURCE_EXHAUSTED" in warning


@virtual_time
async def test_a_client_whose_calls_have_ended_closes_without_the_server():
    async with served() as setup:
        await setup.connect().note(b"a")
        link = await stop_reading(setup.server)
        await asyncio.wait_for(setup.client.close(), 0.01)
        link.abort()


def test_asyncio_run_delivers_the_calls_of_a_client_that_is_still_open():
    lab = Lab()

    async def main(url):
        client = rpcfw.connect(url)
        await client.stub(Lab).who()
        (connection,) = client.channels[0].connections
        deliver = connection.deliver

        async def deliver_and_close():
            delivered.append(await deliver())
            await client.close()

        connection.deliver = deliver_and_close
        await client.stub(Lab).note(bytes(60_000))

    delivered = []
    with blocking.serve(lab, protocols=[Grpc()]) as server:
        asyncio.run(main(grpc_url(server.endpoint)))
    assert delivered == [True]


@virtual_time
async def test_delivery_to_another_grpc_server_lets_its_handler_finish():
    def respond_later(peer, stream):
        asyncio.get_running_loop().call_later(2, peer.respond, stream, RESPONSE, framed(b""), OK)

    async with scripted(respond_later) as (client, _):
        await client.stub(Lab).note(b"")
        (connection,) = client.channels[0].connections
        await connection.deliver()
        assert connection.pending == 0


@virtual_time
async def test_goaway_does_not_discard_a_call_that_waits_for_the_transport():
    async with served(max_age_s=1) as setup:
        stub = setup.connect()
        await stub.who()
        session = setup.connection.session
        session.pause_writing()
        await stub.note(b"a")
        await asyncio.sleep(1.5)
        session.resume_writing()
        await asyncio.wait_for(setup.lab.event_log.until("note"), 5)


@virtual_time
async def test_an_old_connection_accepts_the_calls_that_are_ahead_of_the_acknowledgment():
    async with served(max_age_s=1) as setup:
        peer = await setup.peer()
        await asyncio.sleep(0.1)
        peer.is_silent = True
        for _ in range(10):
            peer.start(*request("note", b"a"))
            peer.flush()
            await asyncio.sleep(0.5)
        await asyncio.wait_for(setup.lab.event_log.until("note", 10), 1)
        await asyncio.wait_for(peer.lost.wait(), 10)


@virtual_time
async def test_the_client_logs_a_missing_method(caplog):
    async with served() as setup:
        setup.connect()
        await setup.client.stub(Mail).send()
    (warning,) = warnings(caplog)
    assert "t.Mail/send failed with UNIMPLEMENTED" in warning


def status(code, **more):
    headers = {**RESPONSE, "grpc-status": code, "grpc-message": "secret", **more}
    return lambda peer, stream: peer.respond(stream, headers)


OUTCOMES = {  # the server's script, the size of the argument, and the code in the log
    "missing method": (status(12), 1, "UNIMPLEMENTED"),
    "rejected token": (status(16), 1, "UNAUTHENTICATED"),
    "refused stream": (lambda peer, stream: peer.engine.reset_stream(stream, REFUSED), 1, "UNAVAILABLE"),
    "never written": (lambda peer, stream: None, 2000, "DEADLINE_EXCEEDED"),
    "logged by rpcfw": (status(16, **{"rpcfw-executed": "false"}), 1, None),
    "error in the handler": (status(5), 1, "NOT_FOUND"),
    "slow handler": (lambda peer, stream: None, 1, "DEADLINE_EXCEEDED"),
    "unknown reply": (lambda peer, stream: peer.respond(stream, RESPONSE, framed(b"\xff"), OK), 1, None),
}


@pytest.mark.parametrize("name", OUTCOMES)
@virtual_time
async def test_the_client_logs_the_failures_that_no_rpcfw_server_has_logged(name, caplog):
    script, size, code = OUTCOMES[name]
    async with scripted(script, {ngh2.Setting.INITIAL_WINDOW_SIZE: 100}) as (client, peers):
        await client.stub(Lab).with_options(timeout_s=1).note(b"secret" * size)
        peers[0].is_silent = name == "never written"
        await asyncio.sleep(2)
    assert [f"t.Lab/note failed with {code}" in each for each in warnings(caplog)] == [True] * bool(code)
    assert "secret" not in caplog.text
    gc.collect()
    assert "never retrieved" not in caplog.text


@pytest.mark.parametrize("headers", [GRPC, {**GRPC, "grpc-timeout": "1H"}], ids=["no timeout", "timeout"])
@virtual_time
async def test_calls_whose_streams_were_reset_count_toward_max_streams(headers):
    mail, transports = Mail(), default_transports()
    options = {"limits": limits(connection=rpcfw.ConnectionLimits(max_streams=3)), "protocols": [Grpc()]}
    async with rpcfw.serve(mail, listen="mem://mail", transports=transports, **options) as server:
        peer = await Peer.open(server.endpoint, transports)
        for wait_s in [0.1] * 9 + [20, 0.1]:
            stream = peer.start(codec_of(Mail, "send").path, framed(b""), headers)
            peer.flush()
            peer.engine.reset_stream(stream, ngh2.ErrorCode.CANCEL)
            peer.flush()
            await asyncio.sleep(wait_s)
        peer.close()
    assert mail.started == 3 + 1


@virtual_time
async def test_resets_at_the_deadline_cost_no_calls_even_if_the_server_reads_them_late(monkeypatch, caplog):
    monkeypatch.setattr(GrpcConnection, "on_one_way_credit", lambda *_: None)  # as behind a proxy
    mail, transports = Mail(), default_transports()
    options = {"limits": limits(connection=rpcfw.ConnectionLimits(max_streams=4)), "protocols": [Grpc()]}
    async with (
        rpcfw.serve(mail, listen="mem://mail", transports=transports, **options) as server,
        rpcfw.connect(grpc_url(server.endpoint), transports=transports) as client,
    ):
        stub = client.stub(Mail).with_options(timeout_s=2)
        await stub.send()
        await asyncio.sleep(3)
        link = await stop_reading(server)
        for _ in range(3):
            await asyncio.gather(*(stub.send() for _ in range(3)))
            await asyncio.sleep(2.01)
        link.resume_reading()
    assert mail.started == 10
    assert all("DEADLINE_EXCEEDED" in warning for warning in warnings(caplog))
