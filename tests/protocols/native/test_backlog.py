"""One-way requests that exceed a server's limits wait there, and each of them runs or is reported."""

import asyncio
import contextlib
import contextvars
import random

import pytest

import rpcfw
from rpcfw import ConnectionLimits, ConnectionOptions, RpcError
from rpcfw._core.endpoint import LOCAL_URL
from rpcfw.middleware import RateLimit
from rpcfw.transport import MemoryTransport
from tests.protocols.native.one_way import Mail, count_lost
from tests.seed import seeded_rng
from tests.support.harness import Harness, limits, until
from tests.support.virtual_time import now, virtual_time

FEW_STREAMS = limits(connection=ConnectionLimits(max_streams=4))
FEW_RUNNING = limits(max_running=4)

both_limits = pytest.mark.parametrize("limit", [FEW_STREAMS, FEW_RUNNING], ids=["max_streams", "max_running"])


@contextlib.asynccontextmanager
async def mailing(limit, scheme="mem", **options):
    harness, mail = Harness(scheme), Mail()
    server = await harness.serve(mail, limits=limit)
    client = harness.connect(server, retry=None, **options)
    yield mail, client.stub(Mail), server, client
    await harness.close()


@both_limits
@pytest.mark.both_loops
async def test_a_burst_runs_in_order(limit):
    async with mailing(limit, "tcp") as (mail, stub, _, _):
        for number in range(300):
            await stub.send(number, data=bytes([number % 256]) * 100)
            if number % 50 == 0:
                await asyncio.sleep(0)  # later requests arrive while the backlog is starting
        await until(lambda: len(mail.finished) == 300)
        assert mail.started == [*range(300)]


@pytest.mark.parametrize("compression", [False, True])
@virtual_time
async def test_large_requests_wait_too(compression):
    limit = limits(max_running=1, compression=compression)
    async with mailing(limit, options=ConnectionOptions(compression=compression)) as (mail, stub, _, _):
        for number in range(4):
            await stub.send(number, 1, bytes([number]) * 300_000)
        await asyncio.sleep(5)
        assert mail.finished == [0, 1, 2, 3]


@both_limits
@virtual_time
async def test_the_wait_does_not_shorten_the_timeout(limit, caplog):
    async with mailing(limit) as (mail, unlimited, _, _):
        stub = unlimited.with_options(timeout_s=3)
        for number in range(20):
            await stub.send(number, 2)
        await stub.send(20, 4)
        await asyncio.sleep(60)
        assert sorted(mail.finished) == [*range(20)]
    assert [message for message in caplog.messages if "waiting in the backlog" not in message] == [
        "a one-way call of tests.one_way.Mail/send failed with DEADLINE_EXCEEDED: it was cancelled at its timeout"
        "; to give it more time, increase timeout_s"
    ]


@both_limits
@virtual_time
async def test_a_long_wait_is_logged_once_a_minute(limit, caplog):
    async with mailing(limit, timeout_s=None) as (mail, stub, _, _):
        for number in range(10):
            await stub.hold(number)
        warnings = []
        for wait_s in (9.5, 1, 59, 1):
            await asyncio.sleep(wait_s)
            warnings.append(len(caplog.messages))
        mail.may_end.set()
        await asyncio.sleep(200)
    assert warnings == [0, 1, 1, 2]
    waiting = 6 if limit is FEW_STREAMS else 7  # one of the server's slots is left to other calls
    assert caplog.messages[1:] == [
        f"{waiting} one-way calls are waiting in the backlog; the oldest, of tests.one_way.Mail/hold, has waited 70 s "
        "for a running call to end, and delays the later ones of its connection; look for methods or middleware that "
        "are slow, or increase max_streams or max_running"
    ]


@virtual_time
async def test_a_lasting_backlog_is_not_logged_while_each_wait_is_short(caplog):
    async with mailing(FEW_STREAMS) as (mail, stub, server, _):
        for number in range(200):
            await stub.send(number, 1)
            if number >= 20:
                await asyncio.sleep(0.25)
                assert server._dispatcher.backlog
        await asyncio.sleep(20)
        assert len(mail.finished) == 200
    assert not caplog.messages


@pytest.mark.parametrize("limit", [FEW_STREAMS, limits(max_running=10)])
@virtual_time
async def test_ordinary_calls_pass_the_backlog(limit):
    async with mailing(limit) as (mail, stub, _, _):
        for number in range(100):
            await stub.send(number, 1)
        await asyncio.sleep(1.5)
        for _ in range(5):
            await stub.ping()
            await asyncio.sleep(1)
        assert len(mail.started) < 100
        await asyncio.sleep(30)


@virtual_time
async def test_the_end_of_an_ordinary_call_starts_a_waiting_request():
    async with mailing(FEW_RUNNING) as (mail, stub, _, _):
        await stub.ping()
        calls = asyncio.gather(*(stub.wait() for _ in range(4)))
        await asyncio.sleep(1)
        await stub.send(1)
        await asyncio.sleep(1)
        assert mail.started == []
        mail.may_end.set()
        await calls
        await asyncio.sleep(0.001)
        assert mail.finished == [1]


@virtual_time
async def test_requests_progress_while_ordinary_calls_fill_all_but_the_reserve():
    async with mailing(FEW_RUNNING) as (mail, stub, _, _):
        calls = asyncio.gather(*(stub.wait() for _ in range(3)))
        await asyncio.sleep(1)
        for number in range(5):
            await stub.send(number, 1)
        await asyncio.sleep(6)
        assert len(mail.finished) == 5
        mail.may_end.set()
        await calls


@pytest.mark.parametrize(("polls", "at_once"), [(0, 90), (50, 40), (80, 10), (90, 5), (98, 1), (99, 1)])
@virtual_time
async def test_the_backlog_leaves_as_many_slots_as_it_uses_up_to_a_tenth(polls, at_once):
    async with mailing(limits(max_running=100), timeout_s=None) as (mail, stub, server, _):
        calls = asyncio.gather(*(stub.wait() for _ in range(polls)))
        await asyncio.sleep(1)
        for number in range(500):
            await stub.send(number, 1)
        await asyncio.sleep(2.5)
        assert len(mail.started) - len(mail.finished) == at_once
        mail.may_end.set()
        await calls
        await server.drain(100)


@virtual_time
async def test_connections_take_turns():
    harness, mail = Harness("mem"), Mail()
    server = await harness.serve(mail, limits=limits(max_running=1))
    first, second = (harness.connect(server).stub(Mail) for _ in range(2))
    for number in range(20):
        await first.send(number, 1)
    await second.send(99, 1)
    await asyncio.sleep(30)
    assert mail.started.index(99) <= 2
    await harness.close()


@virtual_time
async def test_a_burst_that_has_run_leaves_its_memory_to_the_next(caplog):
    async with mailing(limits(max_running=1, max_memory_bytes=400_000)) as (mail, stub, _, _):
        for _ in range(3):
            for _ in range(10):
                await stub.send(0, 1, bytes(9000))
            await asyncio.sleep(11)
    assert (len(mail.finished), count_lost(caplog)) == (30, 0)


@pytest.mark.parametrize(("grace_s", "finished"), [(20, 20), (2.5, 8)])
@virtual_time
async def test_shutdown_runs_the_backlog_within_its_grace_period(grace_s, finished, caplog):
    async with mailing(FEW_STREAMS) as (mail, stub, server, client):
        for number in range(20):
            await stub.send(number, 1)
        await client.close()
        await server.drain(grace_s)
        assert now() < grace_s + 0.1
        assert server.connections == 0
    assert (len(mail.finished), count_lost(caplog)) == (finished, 20 - finished)


region = contextvars.ContextVar("region", default="")


@rpcfw.service("tests.one_way.Tally")
class Tally:
    def __init__(self):
        self.regions = []

    @rpcfw.method(oneway=True)
    async def add(self) -> None:
        self.regions.append(region.get())
        region.set("set by a call")


@virtual_time
async def test_waiting_requests_see_the_context_variables_of_the_server():
    harness, tally = Harness("mem"), Tally()
    region.set("eu")
    server = await harness.serve(Mail(), tally, limits=limits(max_running=1))
    region.set("set by the client")
    client = harness.connect(server)
    await client.stub(Tally).add()
    await client.stub(Mail).send(0, 1)
    for _ in range(3):
        await client.stub(Tally).add()
    await asyncio.sleep(2)
    assert tally.regions == ["eu"] * 4
    await harness.close()


@virtual_time
async def test_a_waiting_request_is_rejected_in_the_context_of_the_server(caplog):
    regions = []

    def note_region(record):
        regions.append(region.get())
        return True

    caplog.handler.addFilter(note_region)
    region.set("eu")
    try:
        async with mailing(limits(max_running=1)) as (_, stub, _, _):
            region.set("set by the client")
            await stub.send(0, 1)
            await stub.send(-1)
            await asyncio.sleep(2)
    finally:
        caplog.handler.removeFilter(note_region)
    assert regions == ["eu"]


@pytest.mark.parametrize("url", ["mem://public", LOCAL_URL])
@virtual_time
async def test_shutdown_ends_as_soon_as_the_backlog_has_run(url):
    tally, transports = Tally(), {"mem": MemoryTransport()}
    limit = limits(max_running=1)
    server = rpcfw.serve(Mail(), tally, listen="mem://public", transports=transports, limits=limit)
    server._local_transport = transports["mem"]  # as for an application with transactions, which calls itself
    async with server:
        async with rpcfw.connect(url, transports=transports) as client:
            await client.stub(Mail).send(0, 1)
            for _ in range(300):
                await client.stub(Tally).add()
        await server.drain(20)
    assert len(tally.regions) == 300
    assert now() < 2


@rpcfw.service("tests.one_way.Office")
class Office:
    def __init__(self):
        self.mail = Mail()

    async def open(self) -> rpcfw.Ref[Mail]:
        return self.mail

    async def replay(self, mail: rpcfw.Ref[Mail]) -> None:
        for number in range(20):
            await mail.send(number, 1)


@virtual_time
async def test_a_release_does_not_overtake_waiting_callbacks():
    harness, mail = Harness("mem"), Mail()
    options = ConnectionOptions(settings=ConnectionLimits(max_streams=4))
    server = await harness.serve(Office())
    client = harness.connect(server, options=options)
    await client.stub(Office).replay(mail)
    await asyncio.sleep(10)
    assert sorted(mail.finished) == [*range(20)]
    assert client._callbacks.references.exported == 0
    await harness.close()


@virtual_time
async def test_calls_on_a_reference_outlast_its_client_and_a_graceful_shutdown():
    harness, office = Harness("mem"), Office()
    server = await harness.serve(office, limits=FEW_STREAMS)
    client = harness.connect(server)
    mail = await client.stub(Office).open()
    for number in range(20):
        await mail.send(number, 1)
    await client.close()
    await server.drain(20)
    assert sorted(office.mail.finished) == [*range(20)]
    await harness.close()


async def send_bursts(rng, client, numbers, sent):
    stub = client.stub(Mail)
    with contextlib.suppress(RpcError):  # the server has shut down
        for number in numbers:
            data = bytes([number % 256]) * rng.choice([0, 0, 0, 3000, 70_000])
            await stub.send(number, rng.choice([0, 0.1, 0.1, 1, 3]), data)
            sent.append(number)
            if rng.random() < 0.05:
                await asyncio.sleep(rng.choice([0, 0.3, 2]))
            if rng.random() < 0.05:
                asyncio.get_running_loop().jump(rng.choice([0.002, 0.3]))  # blocks the loop
            if rng.random() < 0.05:
                with contextlib.suppress(RpcError):
                    await stub.ping()
    await asyncio.sleep(rng.choice([0, 0, 5]))
    await client.close()


async def run_random_scenario(rng):
    """Return the service and the calls that were awaited, after random bursts and a shutdown."""
    harness, mail, sent = Harness("mem"), Mail(), []
    limit = limits(
        max_running=rng.choice([1, 5, 30, 1000]),
        max_memory_bytes=rng.choice([500_000, 2**29]),
        max_age_s=rng.choice([None, 1]),
        connection=ConnectionLimits(max_streams=rng.choice([1, 8, 1000])),
    )
    server = await harness.serve(mail, limits=limit, middleware=rng.choice([[], [], [RateLimit(20)]]))
    senders = [
        send_bursts(
            random.Random(rng.random()),
            harness.connect(server, timeout_s=rng.choice([2, 10, None])),
            range(1000 * index, 1000 * index + rng.randrange(80)),
            sent,
        )
        for index in range(rng.randint(1, 3))
    ]
    sending = asyncio.gather(*senders)
    await asyncio.sleep(rng.choice([0.05, 1.05, 8.05, 300]))
    await server.drain(rng.choice([0.52, 5.02, 300]))
    await sending
    await harness.close()
    return mail, sent


@pytest.mark.parametrize("seed", range(10))
@virtual_time
async def test_each_awaited_call_runs_once_or_is_counted_as_lost(seed, caplog):
    rng = seeded_rng()
    for _ in range(25):
        caplog.clear()
        mail, sent = await run_random_scenario(rng)
        assert len(set(mail.started)) == len(mail.started)
        assert set(mail.started) <= set(sent)
        assert len(mail.finished) + count_lost(caplog) == len(sent)
