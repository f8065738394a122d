"""An error that occurs in every call is logged in full a few times, and then counted."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.middleware import ErrorCodes, Failback
from rpcfw.testing.memory import in_memory
from tests.middleware.fleet import Fleet, call_of, refuses
from tests.support.virtual_time import virtual_time

logger = get_logger("rpcfw")


def query(number: int) -> None:
    raise ConnectionError(f"query {number} failed")


async def query_in_a_task(number: int) -> None:
    query(number)


async def divide_in_a_task() -> None:
    divmod(1, 0)


@rpcfw.service("tests.Outage")
class Orders:
    async def get(self, number: int) -> None:
        query(number)

    async def delete(self, number: int) -> None:
        query(number)

    async def later(self, number: int) -> None:
        rpcfw.after_reply(query_in_a_task, number)

    async def fail(self, how: str) -> None:
        if how == "line":
            raise ConnectionError("another line")
        if how == "cause":
            raise ConnectionError("wrapped") from OSError()
        if how.startswith("group"):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(query_in_a_task(0) if how == "group" else divide_in_a_task())
        raise {"type": TimeoutError, "same": ConnectionError}[how](how)


async def call(method, *arguments) -> None:
    with contextlib.suppress(RpcError):
        await method(*arguments)


def report(error: BaseException | None = None, text: object = "failed") -> None:
    counting_repeats(logger, "subject", error).error("%s", text)


@pytest.mark.parametrize("middleware", [[], [ErrorCodes({ConnectionError: Code.UNAVAILABLE})]])
@virtual_time
async def test_an_outage_logs_five_tracebacks_and_then_a_count_every_ten_seconds(caplog, middleware) -> None:
    async with in_memory(Orders(), middleware=middleware, retry=None) as client:
        for number in range(100):
            await call(client.stub(Orders).get, number)
            await asyncio.sleep(0.3)
        await asyncio.sleep(30)

        assert [str(each.exc_info[1]) for each in caplog.records[:5]] == [
            f"query {n} failed" for n in range(5)
        ]
        assert [message.partition(":")[0] for message in caplog.messages[5:]] == [
            f"{count} more like this" for count in (29, 33, 33)
        ]
        assert all("tests.Outage/get failed" in message for message in caplog.messages)
        assert {each.levelname for each in caplog.records} == {"ERROR"}

        await call(client.stub(Orders).get, 100)
        assert str(caplog.records[-1].exc_info[1]) == "query 100 failed"


@pytest.mark.parametrize(
    ("frequent", "rare"),
    [("same", "type"), ("same", "line"), ("line", "cause"), ("group", "group of others")],
)
@virtual_time
async def test_a_frequent_error_does_not_hide_another(caplog, frequent: str, rare: str) -> None:
    async with in_memory(Orders()) as client:
        for how in [frequent] * 10 + [rare]:
            await call(client.stub(Orders).fail, how)
        assert len(caplog.records) == 6
        assert caplog.records[-1].exc_info


@virtual_time
async def test_each_method_is_counted_separately_and_shutdown_logs_the_counts(caplog) -> None:
    async with in_memory(Orders()) as client:
        for number in range(8):
            await call(client.stub(Orders).get, number)
            await call(client.stub(Orders).delete, number)
        assert len(caplog.records) == 10
    await asyncio.sleep(30)
    assert caplog.messages[10:] == [
        "3 more like this: tests.Outage/get failed: ConnectionError: query 7 failed",
        "3 more like this: tests.Outage/delete failed: ConnectionError: query 7 failed",
    ]


@virtual_time
async def test_failures_of_background_work_are_counted(caplog) -> None:
    async with in_memory(Orders()) as client:
        for number in range(20):
            await client.stub(Orders).later(number)
    assert len(caplog.records) == 6
    assert caplog.messages[-1].startswith("15 more like this: the background work")


@virtual_time
async def test_failback_accounts_for_every_dropped_call_when_it_closes(caplog) -> None:
    async with Failback(1, every_s=1) as failback:
        handler = failback(Fleet(a=refuses()))
        for _ in range(20):
            await handler(call_of("tell", "text"))
        await asyncio.sleep(2)
    assert len(caplog.records) == 6
    assert caplog.messages[-1].startswith("15 more like this: tests.Fleet/tell was dropped")


@virtual_time
async def test_an_error_that_is_not_frequent_is_always_logged(caplog) -> None:
    for _ in range(20):
        report()
        await asyncio.sleep(2.1)
    assert caplog.messages == ["failed"] * 20
    assert caplog.records[0].funcName == "report"


@virtual_time
async def test_another_code_is_another_error(caplog) -> None:
    for code in [Code.UNAVAILABLE] * 10 + [Code.PERMISSION_DENIED]:
        report(RpcError(code, "failed"), code.name)
    assert caplog.messages == ["UNAVAILABLE"] * 5 + ["PERMISSION_DENIED"]


@virtual_time
async def test_the_debug_level_logs_every_occurrence(caplog) -> None:
    caplog.set_level(logging.DEBUG, "rpcfw")
    for _ in range(10):
        report()
    assert caplog.messages == ["failed"] * 10


def test_every_occurrence_is_logged_without_an_event_loop(caplog) -> None:
    for _ in range(10):
        report()
    assert caplog.messages == ["failed"] * 10


@virtual_time
async def test_a_count_escapes_its_text_and_keeps_no_exception(caplog) -> None:
    class Failure(Exception):
        pass

    for _ in range(5):
        report(Failure())
    error = Failure("two\nlines")
    report(error, error)
    reference = weakref.ref(error)
    del error
    assert reference() is None
    await asyncio.sleep(11)
    assert caplog.messages[-1] == "1 more like this: two\\nlines"


@virtual_time
async def test_an_argument_that_cannot_be_printed_is_still_counted(caplog) -> None:
    class Unprintable:
        def __str__(self) -> str:
            raise ValueError

    for text in ["failed"] * 5 + [Unprintable()]:
        report(text=text)
    await asyncio.sleep(11)
    assert caplog.messages[-1].startswith("1 more like this")
