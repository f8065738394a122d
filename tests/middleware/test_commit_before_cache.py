"""A retry receives the same outcome as the first request, also if an `around` before the cache commits the call."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw.http import Http
from rpcfw.middleware import MemoryIdempotencyStore, around
from rpcfw.testing import simulate
from rpcfw.testing.memory import in_memory
from tests.support.one_tenant import one_tenant_cache

REQUEST = (
    b"POST /Orders/place HTTP/1.1\r\nHost: localhost\r\nIdempotency-Key: one\r\nConnection: close\r\n"
    b"Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
)


@rpcfw.service
class Orders:
    def __init__(self, work_s=0):
        self.work_s, self.runs = work_s, 0

    async def place(self) -> list[int]:
        self.runs += 1
        await asyncio.sleep(self.work_s)
        return [7]


def transaction(events, *failures):
    """Return middleware whose commit takes a second. Only a call that ran the method has something to commit."""
    failures = [*failures]

    @around
    async def commit(call):
        yield
        if call.server_context.begun:
            await asyncio.sleep(1)
            if failures:
                raise failures.pop()
            events.append("commit")

    return commit


async def attempt(client, delay_s=0, timeout_s=60):
    await asyncio.sleep(delay_s)
    try:
        return await client.stub(Orders).with_options(metadata={":key": "one"}, timeout_s=timeout_s).place()
    except rpcfw.RpcError as error:
        return error.code.name


@pytest.mark.parametrize("retry_after_s", [0.5, 5], ids=["during the commit", "later"])
@pytest.mark.parametrize("inner_count", [0, 1])
def test_a_failed_commit_is_replayed_as_a_failure(retry_after_s, inner_count):
    events, service = [], Orders()
    outer = transaction(events, rpcfw.RpcError(rpcfw.Code.ALREADY_EXISTS, "conflict"))
    middleware = [outer, *[transaction([])] * inner_count, one_tenant_cache()]

    async def scenario(_):
        async with in_memory(service, middleware=middleware) as client:
            return await asyncio.gather(attempt(client), attempt(client, retry_after_s))

    assert simulate(scenario) == ["ALREADY_EXISTS"] * 2
    assert (events, service.runs) == ([], 1)


def test_a_result_is_stored_after_the_commit_and_before_the_reply(caplog):
    events = []

    class Store(MemoryIdempotencyStore):
        async def finish(self, *arguments):
            await asyncio.sleep(1)
            await super().finish(*arguments)
            events.append("store")

    async def scenario(_):
        middleware = [transaction(events), one_tenant_cache(store=Store())]
        async with in_memory(Orders(), middleware=middleware) as client:
            events.append(await attempt(client))
            events.append(await attempt(client))

    simulate(scenario)
    assert events == ["commit", "store", [7], [7]]
    assert not caplog.records


def test_a_call_that_has_timed_out_still_commits_the_result_that_its_retry_waits_for():
    events, service = [], Orders(work_s=3)

    async def scenario(_):
        async with in_memory(service, middleware=[transaction(events), one_tenant_cache()]) as client:
            return await asyncio.gather(attempt(client, timeout_s=1), attempt(client, 0.5))

    assert simulate(scenario) == ["DEADLINE_EXCEEDED", [7]]
    assert (events, service.runs) == (["commit"], 1)


def test_a_call_without_waiters_is_cancelled_without_a_commit():
    events = []

    async def scenario(_):
        middleware = [transaction(events), one_tenant_cache()]
        async with in_memory(Orders(work_s=3), middleware=middleware) as client:
            return [await attempt(client, timeout_s=1), await attempt(client, 10)]

    assert simulate(scenario) == ["DEADLINE_EXCEEDED", "ABORTED"]
    assert events == []


@pytest.mark.both_loops(uvloop="scenarios")
async def test_a_call_whose_connection_is_lost_commits_the_result_for_its_retry():
    events, started, resume = [], asyncio.Event(), asyncio.Event()

    @around
    async def commit(call):
        yield
        events.append("commit" if call.server_context.begun else "replay")

    class Slow(Orders):
        async def place(self) -> list[int]:
            self.context = rpcfw.current_call().server_context
            started.set()
            await resume.wait()
            return [7]

    service, middleware = Slow(), [commit, one_tenant_cache()]
    http = Http(cancel_on_disconnect=True)
    async with rpcfw.serve(service, middleware=middleware, protocols=[http]) as server, asyncio.timeout(30):

        async def post():
            reader, writer = await asyncio.open_connection("127.0.0.1", server.endpoint.port)
            writer.write(REQUEST)
            return reader, writer

        _, first = await post()
        await started.wait()
        first.transport.abort()
        while not service.context.cancelled:
            await asyncio.sleep(0.001)
        resume.set()
        reader, retry = await post()
        with contextlib.closing(retry):
            assert (await reader.read()).endswith(b"[7]")
    assert events == ["commit", "replay"]


def test_an_edit_of_the_first_result_does_not_reach_a_retry_that_waits_for_the_commit():
    def append(handler):
        async def handle(call):
            result = await handler(call)
            result.append(0)
            return result

        return handle

    async def scenario(_):
        async with in_memory(Orders(), middleware=[transaction([]), append, one_tenant_cache()]) as client:
            return await asyncio.gather(attempt(client), attempt(client, 0.5))

    assert simulate(scenario) == [[7, 0], [7, 0]]


def test_a_call_that_is_cancelled_twice_does_not_cancel_the_handler_that_its_retry_waits_for():
    events, timeouts_s = [], [60, 1]

    def limit(handler):
        async def handle(call):
            async with asyncio.timeout(timeouts_s.pop()):
                return await handler(call)

        return handle

    async def scenario(_):
        middleware = [limit, transaction(events), one_tenant_cache()]
        async with in_memory(Orders(work_s=3), middleware=middleware) as client:
            return await asyncio.gather(attempt(client, timeout_s=2), attempt(client, 0.5))

    assert simulate(scenario) == ["DEADLINE_EXCEEDED", [7]]
    assert events == ["commit"]
