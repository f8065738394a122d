"""The dispatcher's guarantees to a protocol, checked without a connection."""

import asyncio
import contextvars
import dataclasses

import pytest

import rpcfw
from rpcfw import Code
from rpcfw._core.idempotency_keys import KEY
from rpcfw._core.method_codec import codec_of
from rpcfw._protocols.dispatcher import ServerContext, gate
from rpcfw._protocols.dispatcher.connection_set import ConnectionSet
from rpcfw._protocols.dispatcher.pass_through import access_of
from rpcfw._protocols.native.failures import unpack_failure
from rpcfw._protocols.native.server.failures import pack_failure
from rpcfw.auth import Login
from rpcfw.errors import REDIRECT_TO
from tests.support.harness import limits
from tests.support.one_tenant import one_tenant_cache
from tests.support.virtual_time import now, virtual_time


class Interrupted(BaseException):
    pass


@dataclasses.dataclass
class Page:
    """A message that can also be iterated."""

    items: list[int]

    async def __aiter__(self):
        for item in self.items:
            yield item


@rpcfw.service("Jobs")
class Jobs:
    def __init__(self):
        self.cleaned_up = self.has_worked = False

    async def wait(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(5)
            self.cleaned_up = True

    async def interrupt(self) -> None:
        raise Interrupted

    async def page(self) -> Page:
        return Page([1, 2])

    async def schedule(self) -> None:
        rpcfw.after_reply(self._work)

    async def _work(self):
        self.has_worked = True

    async def forget_to_return(self) -> Page:
        pass

    async def return_text(self) -> Page:
        return "text"


class Context(ServerContext):
    outcome: object = None

    async def reply(self, method, result):
        self.outcome = method.plain(result)

    def fail(self, method, error, *, refused):
        self.outcome = error


def serve(jobs=None, **options):
    return rpcfw.serve(jobs or Jobs(), listen="mem://jobs", limits=limits(), **options)


def dispatch(server, name, **options):
    """Start a call, and return its context and its task."""
    context = Context()
    return context, server._dispatcher.dispatch(context, f"Jobs/{name}", lambda method: (), **options)


async def outcome_of(server, name, **options):
    context, task = dispatch(server, name, **options)
    await task
    return context.outcome


def test_contexts_are_compared_by_identity():
    assert len({Context(), Context()}) == 2


@pytest.mark.parametrize("options", [{}, {"insist": True}], ids=["default", "insist"])
@virtual_time
async def test_a_second_cancellation_only_interrupts_the_cleanup_if_it_insists(options):
    async with serve(jobs := Jobs()) as server:
        context, task = dispatch(server, "wait")
        await asyncio.sleep(1)
        server._dispatcher.cancel(context)
        await asyncio.sleep(1)
        server._dispatcher.cancel(context, **options)
        await task
        assert jobs.cleaned_up == (not options)


async def test_cancelling_a_finished_call_has_no_effect():
    async with serve() as server:
        context, task = dispatch(server, "page")
        await task
        server._dispatcher.cancel(context)
        assert (context.task, context.cancelled, server.running) == (None, False, 0)


@virtual_time
async def test_a_handler_that_exceeds_its_deadline_counts_as_executed():
    async with serve() as server:
        error = await outcome_of(server, "wait", timeout_s=1)
        assert (error.code, error.executed) == (Code.DEADLINE_EXCEEDED, True)


async def test_a_base_exception_is_raised_again_after_the_caller_is_notified():
    async with serve() as server:
        context, task = dispatch(server, "interrupt")
        with pytest.raises(Interrupted):
            await task
        assert context.outcome.code is Code.UNKNOWN


@pytest.mark.parametrize("name", ["forget_to_return", "return_text"])
async def test_only_a_result_of_none_suggests_a_missing_return(name):
    async with serve() as server:
        error = await outcome_of(server, name)
        assert error.code is Code.INTERNAL
        assert ("`return` statement missing" in error.message) == (name == "forget_to_return")


def test_a_redirect_from_a_pool_process_keeps_its_target():
    codec = codec_of(rpcfw.spec_of(Jobs).methods["page"])
    body = pack_failure(codec, rpcfw.Redirect("tcp://127.0.0.1:7001"), dev=False)
    assert unpack_failure(codec, body, refused=True).details == {REDIRECT_TO: "tcp://127.0.0.1:7001"}


def reads_result(handler):
    async def call(call):
        result = await handler(call)
        await asyncio.sleep(0)
        return result

    return call


def replaces_call(handler):
    return lambda call: handler(call.with_metadata({"tenant": "a"}))


def starts_afresh(handler):
    return lambda call: asyncio.create_task(
        handler(rpcfw.Call(call.method, ())), context=contextvars.Context()
    )


@pytest.mark.parametrize("middleware", [reads_result, replaces_call, starts_afresh])
async def test_an_iterable_result_of_a_unary_method_passes_middleware_as_a_message(middleware):
    async with serve(middleware=[middleware]) as server:
        assert await outcome_of(server, "page") == {"items": [1, 2]}


@pytest.mark.parametrize("error", [asyncio.CancelledError, OSError])
@virtual_time
async def test_work_after_a_stored_result_survives_a_cancellation_but_not_an_error(error):
    def fails_afterwards(handler):
        async def call(call):
            await handler(call)
            raise error

        return call

    async with serve(jobs := Jobs(), middleware=[fails_afterwards, one_tenant_cache()]) as server:
        await outcome_of(server, "schedule", metadata={KEY: "k"})
        await asyncio.sleep(1)
    assert jobs.has_worked == (error is asyncio.CancelledError)


def test_middleware_that_only_returns_the_result_needs_no_copy():
    def passes(handler):
        async def call(call):
            return await handler(call)

        return call

    inner, method = Jobs().page, rpcfw.spec_of(Jobs).methods["page"]
    assert [access_of(each, each(inner), inner, method) for each in (passes, reads_result)] == [
        "passes",
        "inspects",
    ]


@virtual_time
async def test_only_a_limited_number_of_rejected_requests_wait_for_authentication(monkeypatch):
    async def slow(call):
        await asyncio.sleep(1)

    monkeypatch.setattr(gate, "_MAX_CHECKS", 2)
    async with serve(middleware=[Login(slow)]) as server:
        contexts = [dispatch(server, "unknown")[0] for _ in range(3)]
        await asyncio.sleep(2)
    assert [each.outcome.code for each in contexts] == [*[Code.UNAUTHENTICATED] * 2, Code.RESOURCE_EXHAUSTED]


class SlowConnection:
    """Takes three seconds to close."""

    def __init__(self, connections):
        self.connections, self.is_aborted = connections, False

    def check_timeouts(self, now):
        pass

    def close(self):
        asyncio.get_running_loop().call_later(3, self.connections.discard, self)

    shut_down = close

    def abort(self):
        self.is_aborted = True


@pytest.mark.parametrize("stop", [ConnectionSet.drain, ConnectionSet.close])
@virtual_time
async def test_stopping_waits_until_the_connections_have_closed(stop):
    connections = ConnectionSet()
    connections.add(connection := SlowConnection(connections))
    await stop(connections)
    assert (now(), connection.is_aborted) == (3, False)


async def test_a_connection_that_arrives_after_closing_is_rejected():
    await (connections := ConnectionSet()).close()
    assert (connections.add(SlowConnection(connections)), len(connections)) == (False, 0)
