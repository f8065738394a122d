"""One-way calls behave the same over TCP and UDP, whether the compiled core or the dispatcher runs them."""

import asyncio
import contextlib
import contextvars

import pytest

import rpcfw
from rpcfw._core.observers.observer import Side
from rpcfw._core.speedups import FORM
from rpcfw._core.speedups.carrier import Carrier
from rpcfw.telemetry.calls import CallMetrics
from tests.support.harness import assert_idle, until

pytestmark = pytest.mark.both_loops
NOTE = contextvars.ContextVar("note", default="")


@rpcfw.service
class Inbox:
    def __init__(self):
        self.seen = []
        self.released = asyncio.Event()

    @rpcfw.method(oneway=True)
    async def note(self, text: str) -> None:
        self.seen.append(NOTE.get() + text + rpcfw.current_call().metadata.get("suffix", ""))
        NOTE.set("leaked")

    @rpcfw.method(oneway=True)
    async def report_core(self) -> None:
        self.seen.append("compiled" if isinstance(asyncio.current_task(), Carrier) else "plain")

    @rpcfw.method(oneway=True)
    async def wait(self) -> None:
        self.seen.append("waiting")
        await self.released.wait()
        self.seen.append("released")

    @rpcfw.method(oneway=True)
    async def fail(self) -> None:
        raise KeyError("missing")

    @rpcfw.method(oneway=True)
    async def defer(self) -> None:
        async def work():
            self.seen.append("deferred")

        rpcfw.after_reply(work)


@pytest.fixture(params=["tcp", "udp"])
def scheme(request):
    return request.param


@contextlib.asynccontextmanager
async def serving(scheme, **options):
    inbox = Inbox()
    async with rpcfw.serve(inbox, listen=f"{scheme}://127.0.0.1:0", **options) as server:
        async with rpcfw.connect(server.endpoint, timeout_s=60) as client:
            yield inbox, server, client.stub(Inbox)
        await until(lambda: not server.running)
        assert_idle(server)


async def test_calls_run_in_the_selected_core_and_are_counted_once(scheme):
    metrics = CallMetrics(Side.SERVER)
    async with serving(scheme, observers=[metrics]) as (inbox, server, stub):
        for count in range(1, 5):
            await stub.report_core()
            await until(lambda count=count: len(inbox.seen) == count)
        assert FORM in inbox.seen
        assert metrics.counter(server._dispatcher.methods["Inbox/report_core"].spec).begun == 4


async def test_calls_start_in_order_with_their_own_metadata_and_context(scheme):
    long = "x" * 5000  # the compiled core leaves such a datagram to the dispatcher
    async with serving(scheme) as (inbox, _, stub):
        await stub.note("a")
        await stub.with_options(metadata={"suffix": "!"}).note("b")
        await stub.with_options(metadata={"suffix": long}).note("c")
        await stub.note("d")
        await until(lambda: len(inbox.seen) == 4)
        assert inbox.seen == ["a", "b!", f"c{long}", "d"]


async def test_an_error_is_logged_once(scheme, caplog):
    async with serving(scheme) as (_, _, stub):
        await stub.fail()
        await until(lambda: "missing" in caplog.text)
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [KeyError]


async def test_background_work_follows_a_call(scheme):
    async with serving(scheme) as (inbox, _, stub):
        await stub.defer()
        await until(lambda: inbox.seen == ["deferred"])


async def test_the_deadline_cancels_a_handler(scheme):
    async with serving(scheme) as (inbox, server, stub):
        await stub.note("connected")
        await stub.with_options(timeout_s=0.1).wait()
        await until(lambda: server._dispatcher.served == 2)
        assert "released" not in inbox.seen


@pytest.mark.parametrize(
    ("scheme", "limits"),
    [
        ("udp", rpcfw.Limits(max_running=2)),
        ("tcp", rpcfw.Limits(max_running=3)),  # one slot is left to other calls
        ("tcp", rpcfw.Limits(connection=rpcfw.ConnectionLimits(max_streams=2))),
    ],
)
async def test_calls_count_toward_the_limits_until_they_end(scheme, limits):
    async with serving(scheme, limits=limits) as (inbox, server, stub):
        for count in (1, 2):
            inbox.released.clear()
            for _ in range(3):
                await stub.wait()
            # The third call is rejected over UDP, and waits over TCP.
            if scheme == "udp":
                await until(lambda count=count: server._dispatcher.refused == count)
            else:
                await until(lambda: sum(connection.waiting for connection in server._connections) == 1)
            assert server.running == 2
            inbox.released.set()
            await until(lambda: not server.running and not server._dispatcher.backlog)
        assert not any(connection._silent_calls for connection in server._connections)


async def test_shutdown_waits_for_a_running_call(scheme):
    async with serving(scheme) as (inbox, server, stub):
        await stub.wait()
        await until(lambda: inbox.seen)
        closing = asyncio.create_task(server.drain())
        await asyncio.wait([closing], timeout=0.01)
        inbox.released.set()
        await closing
        assert inbox.seen == ["waiting", "released"]


async def test_a_draining_server_rejects_datagrams():
    async with serving("udp") as (inbox, server, stub):
        server._dispatcher.draining = True
        await stub.note("late")
        await until(lambda: server._dispatcher.refused)
        assert not inbox.seen


async def test_an_observer_that_is_added_later_sees_datagrams():
    metrics = CallMetrics(Side.SERVER)
    async with serving("udp") as (inbox, server, stub):
        server._observe([metrics])
        await stub.note("a")
        await until(lambda: inbox.seen)
        assert metrics.counter(server._dispatcher.methods["Inbox/note"].spec).begun == 1
