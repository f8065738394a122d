"""One-way calls reach a busy server although their client closes or exits."""

import asyncio
import sys

import pytest

import rpcfw
from rpcfw._protocols.native.wire.frames import PING, frame
from rpcfw.grpc import Grpc
from tests.protocols.native.one_way import Mail
from tests.support.harness import Harness, connection_of, limits, until
from tests.support.virtual_time import now, virtual_time


async def busy_server(harness, mail, **options):
    """Return a client, and the session of a server that has stopped reading from it."""
    server = await harness.serve(mail, **options)
    client = harness.connect(server)
    await client.stub(Mail).ping()
    (connection,) = server._connections
    connection.session.link.pause_reading()
    return client, connection.session


async def write_twice(session):
    """Send frames that would make a closed socket reset the connection, and then discard its unread data."""
    for _ in range(2):
        await asyncio.sleep(0.01)
        if not session.closed:
            session.link.write(frame(PING, 0, 0, 0, 1))
    await asyncio.sleep(0.01)


async def test_close_waits_until_the_server_has_read_the_calls(harness):
    mail = Mail()
    client, session = await busy_server(harness, mail)
    for number in range(50):
        await client.stub(Mail).send(number)
    closing = asyncio.create_task(client.close())
    await write_twice(session)
    session.link.resume_reading()
    await closing
    await until(lambda: not harness.servers[0].running)
    assert len(mail.finished) == 50


async def test_close_also_waits_for_a_connection_that_the_server_has_sent_away(harness):
    mail = Mail()
    client, session = await busy_server(harness, mail)
    for number in range(50):
        await client.stub(Mail).send(number)
    connection = connection_of(client)
    session.go_away(rpcfw.Code.UNAVAILABLE, "too old")
    await until(lambda: connection.draining)
    closing = asyncio.create_task(client.close())
    await write_twice(session)
    session.link.resume_reading()
    await closing
    assert len(mail.started) == 50


async def test_a_server_does_not_answer_the_pings_of_a_client_that_has_gone(tcp_harness):
    mail = Mail()
    client, session = await busy_server(tcp_harness, mail)
    own = connection_of(client).session
    for number in range(4):
        own.beat()
        await client.stub(Mail).send(number, data=bytes([number]) * 10_000)
    own.writer.flush()
    own.delay_closing = lambda reason: False  # close at once, as a killed process does
    await client.close()
    answers = []
    session.load = lambda: answers.append(1) or {}
    await until(lambda: rpcfw.transport.is_hung_up(session.link))
    session.link.resume_reading()
    await until(lambda: len(mail.finished) == 4)
    assert not answers


@virtual_time
async def test_close_gives_up_on_a_server_that_reads_nothing(caplog):
    harness = Harness("mem")
    client, _ = await busy_server(harness, Mail())
    await client.stub(Mail).send(1)
    began = now()
    await client.close()
    assert now() - began == pytest.approx(10)
    assert caplog.messages == [
        "the latest one-way calls to mem://0 may be lost: it has not answered for 10 s"
    ]
    await harness.close()


@pytest.mark.parametrize("idle_s", [0.01, 6])
@virtual_time
async def test_an_idle_client_closes_without_waiting(idle_s):
    harness = Harness("mem")
    server = await harness.serve(Mail())
    client = harness.connect(server)
    await client.stub(Mail).send(1)
    await asyncio.sleep(idle_s)
    if idle_s < 5:
        await client.stub(Mail).ping()
    (connection,) = server._connections
    connection.session.link.pause_reading()
    began = now()
    await client.close()
    assert now() == began
    await harness.close()


@virtual_time
async def test_a_connection_that_fails_after_one_way_calls_is_logged(caplog):
    harness = Harness("mem")
    client, _ = await busy_server(harness, Mail())
    await client.stub(Mail).send(1)
    await asyncio.sleep(30)
    (message,) = caplog.messages
    assert "one-way calls to mem://0 may be lost: no data from the peer" in message
    await harness.close()


@pytest.mark.parametrize("later", ["reply of an earlier call", "timeout"])
@virtual_time
async def test_only_the_answer_to_a_later_request_confirms_a_call(later, caplog):
    harness, mail = Harness("mem"), Mail()
    client, session = await busy_server(harness, mail)
    stub = client.stub(Mail)
    session.link.resume_reading()
    earlier = asyncio.ensure_future(stub.wait())
    await asyncio.sleep(0.1)
    session.link.pause_reading()
    await stub.send(1)
    await asyncio.sleep(0.1)
    mail.may_end.set()
    await earlier
    if later == "timeout":
        with pytest.raises(rpcfw.RpcError):
            await stub.with_options(timeout_s=0.1).ping()
    session.abort("killed")
    await asyncio.sleep(0.1)
    assert "one-way calls to mem://0 may be lost" in caplog.text
    await harness.close()


@pytest.mark.parametrize("cancelled", ["body", "close", "all tasks"])
@virtual_time
async def test_a_cancellation_ends_the_wait_for_a_frozen_server(cancelled, caplog):
    harness = Harness("mem")
    client, _ = await busy_server(harness, Mail())
    connection, others = connection_of(client), asyncio.all_tasks()

    async def job():
        async with client:
            await client.stub(Mail).send(1)
            if cancelled == "all tasks":
                connection.drain()  # starts closing in the background
            await asyncio.sleep(0 if cancelled == "close" else 100)

    task, began = asyncio.create_task(job()), now()
    await asyncio.sleep(1)
    for each in asyncio.all_tasks() - others if cancelled == "all tasks" else [task]:
        each.cancel()
    await asyncio.wait([task])
    assert now() - began == pytest.approx(1 if cancelled == "close" else 6)
    await connection.session.wait_closed()
    assert now() - began == pytest.approx(6)
    assert "may be lost" in caplog.text
    await harness.close()


@pytest.mark.parametrize("query", ["", "?protocol=grpc"])
@virtual_time
async def test_cancelling_all_tasks_does_not_discard_calls_to_a_busy_server(query):
    harness, mail = Harness("mem"), Mail()
    server = await harness.serve(mail, protocols=[Grpc(reflection=False)])
    client = rpcfw.connect(f"{server.endpoint}{query}", transports=harness.transports)
    await client.stub(Mail).ping()
    session, others = client.channels[0].connections[0].session, asyncio.all_tasks()
    session.link.pause_reading()  # delays the server's confirmation, and its flow control updates
    for number in range(100):
        await client.stub(Mail).send(number, data=bytes([number]) * 500)
    closing = asyncio.create_task(client.close())
    await asyncio.sleep(1)
    for task in asyncio.all_tasks() - others:
        task.cancel()
    await asyncio.wait([closing])
    await asyncio.sleep(2)
    assert not session.closed
    session.link.resume_reading()
    await session.wait_closed()
    assert len(mail.started) == 100
    await harness.close()


@virtual_time
async def test_a_server_keeps_an_old_connection_while_one_way_calls_arrive():
    harness, mail = Harness("mem"), Mail()
    client = harness.connect(await harness.serve(mail, limits=limits(max_age_s=1)))
    await client.stub(Mail).ping()
    connection = connection_of(client)
    connection.session.link.pause_reading()  # it does not see the GOAWAY, as if these calls were already in transit
    for number in range(20):
        await client.stub(Mail).send(number)
        await asyncio.sleep(0.45)
    assert len(mail.finished) == 20
    assert not connection.session.closed
    connection.session.link.resume_reading()
    await harness.close()


SCRIPTS = {
    "blocking": """
stub = rpcfw.blocking.connect(sys.argv[1]).stub(Mail)
stub.ping()
input()
for number in range(50):
    stub.send(number)
print(flush=True)
""",
    "dropped": """
stub = rpcfw.blocking.connect(sys.argv[1]).stub(Mail)
stub.ping()
input()
for number in range(50):
    stub.send(number)
del stub
gc.collect()
print(flush=True)
""",
    "dropped in a cycle": """
cycle = [rpcfw.blocking.connect(sys.argv[1]).stub(Mail)]
cycle.append(cycle)
cycle[0].ping()
input()
for number in range(50):
    cycle[0].send(number)
del cycle
gc.collect()
print(flush=True)
""",
    "async": """
async def main():
    global stub
    stub = rpcfw.connect(sys.argv[1]).stub(Mail)
    await stub.ping()
    input()
    for number in range(50):
        await stub.send(number)
    print(flush=True)
asyncio.run(main())
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("script", SCRIPTS)
async def test_a_script_that_never_closes_its_client_delivers_its_calls(script, tcp_harness):
    mail = Mail()
    server = await tcp_harness.serve(mail)
    code = (
        "import asyncio, gc, sys, rpcfw.blocking\nfrom tests.protocols.native.one_way import Mail"
        + SCRIPTS[script]
    )
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-c", code, server.endpoint.address, stdin=pipe, stdout=pipe
    )
    await until(lambda: server._dispatcher.served)
    (connection,) = server._connections
    connection.session.link.pause_reading()
    child.stdin.write(b"\n")
    await child.stdout.readline()
    await asyncio.sleep(0.3)  # time to exit, if it did not wait
    await write_twice(connection.session)
    connection.session.link.resume_reading()
    await child.communicate()
    assert (child.returncode, len(mail.started)) == (0, 50)
