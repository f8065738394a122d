"""IdempotencyCache runs each key once, and rejects a call if it cannot guarantee that."""

from __future__ import annotations

import asyncio
import math
from decimal import Decimal
from typing import Any

import msgspec
import pytest

from rpcfw import Call, Code, MethodSpec, RpcError
from rpcfw._core.idempotency_keys import KEY, MEMORY, SPAN
from rpcfw._core.metadata import pack_metadata
from rpcfw._core.principal import NOBODY
from rpcfw.middleware import MemoryIdempotencyStore, Outcome
from rpcfw.middleware.idempotency.store import MARGIN_S
from tests.middleware.fleet import Act, Fleet, Gone, answers, call_of, fails, hangs, outcome
from tests.support.one_tenant import one_tenant_cache
from tests.support.virtual_time import now, virtual_time


class Link:
    """The server's side of a call whose connection may break."""

    def __init__(self) -> None:
        self.orphaned = False
        self.principal = NOBODY
        self.peer = "test"
        self.ended = False

    def set_reply_metadata(self, metadata: Any) -> None:
        """Not looked at."""


def keyed(key: str | bytes, *, name: str = "place", again: str = "", span: str = "", **options: Any) -> Call:
    marks: dict[str, str | bytes] = {KEY: key}
    if again:
        marks |= {MEMORY: again, SPAN: span} if span else {MEMORY: again}
    return call_of(name, 1, metadata_bytes=pack_metadata(marks), **options)


def counted() -> Act:
    count = 0

    async def act(call: Call) -> str:
        nonlocal count
        count += 1
        result = f"run {count}"
        await asyncio.sleep(0.1)
        return result

    return act


@virtual_time
async def test_a_repeated_key_returns_the_first_result_without_running_again() -> None:
    fleet = Fleet(a=counted())
    handler = one_tenant_cache()(fleet)
    assert await handler(keyed(b"k")) == "run 1"
    assert await handler(keyed(b"k")) == "run 1"
    assert await handler(keyed(b"other")) == "run 2"
    assert len(fleet.calls) == 2


@virtual_time
async def test_a_call_without_a_key_and_a_stream_pass_untouched() -> None:
    fleet = Fleet(a=counted())
    handler = one_tenant_cache()(fleet)
    plain = [call_of("place", 1), call_of("place", 1, metadata_bytes=pack_metadata({"a": "b"}))]
    empty = [keyed(""), keyed("x", name="watch")]
    for call in (*plain, *empty):
        await handler(call)
        await handler(call)
    assert [call for _, _, call in fleet.calls] == [call for call in (*plain, *empty) for _ in range(2)]


@virtual_time
async def test_one_key_names_another_call_for_another_method() -> None:
    fleet = Fleet(a=counted())
    handler = one_tenant_cache()(fleet)
    assert await handler(keyed(b"k")) == "run 1"
    assert await handler(keyed(b"k", name="get")) == "run 2"


@virtual_time
async def test_a_key_that_comes_while_the_first_runs_waits_for_it() -> None:
    fleet = Fleet(a=counted())
    handler = one_tenant_cache()(fleet)
    results = await asyncio.gather(*(handler(keyed("k")) for _ in range(5)))
    assert results == ["run 1"] * 5
    assert now() == pytest.approx(0.1)


@virtual_time
async def test_errors_are_cached_and_each_caller_gets_its_own_copy() -> None:
    async def gone(call: Call) -> Any:
        await asyncio.sleep(0.1)
        raise Gone(number=7)

    for act in (gone, fails(Code.NOT_FOUND, "none", after_s=0.1, details={"sku": 1})):
        fleet = Fleet(a=act)
        handler = one_tenant_cache()(fleet)
        joined = await asyncio.gather(*(outcome(handler, keyed("k")) for _ in range(2)))
        errors = [*joined, await outcome(handler, keyed("k")), await outcome(handler, keyed("k"))]
        assert len(fleet.calls) == 1
        assert len({id(error) for error in errors}) == 4
        assert len({type(error) for error in errors}) == 1
        assert len({str(error) for error in errors}) == 1
        assert [vars(error) for error in errors[1:]] == [vars(errors[0])] * 3


@virtual_time
async def test_an_undeclared_error_is_cached_without_its_text() -> None:
    async def broken(call: Call) -> Any:
        raise LookupError("secret")

    handler = one_tenant_cache()(Fleet(a=broken))
    with pytest.raises(LookupError):
        await handler(keyed("k"))
    error = await outcome(handler, keyed("k"))
    assert (error.code, "secret" in str(error)) == (Code.UNKNOWN, False)


@virtual_time
async def test_a_cached_result_is_unaffected_by_later_mutation() -> None:
    basket = ["tea"]

    async def act(call: Call) -> Any:
        return basket[0]

    handler = one_tenant_cache()(Fleet(a=act))
    await handler(keyed("k"))
    basket[0] = "milk"
    assert await handler(keyed("k")) == "tea"


@pytest.mark.parametrize("result", [object(), None], ids=["object", "None"])
@virtual_time
async def test_a_result_that_cannot_be_serialized_is_an_error_when_asked_for_again(result: Any) -> None:
    fleet = Fleet(a=answers(result))
    handler = one_tenant_cache()(fleet)
    await handler(keyed("k"))  # the server finds out itself
    assert (await outcome(handler, keyed("k"))).code is Code.INTERNAL
    assert len(fleet.calls) == 1


@virtual_time
async def test_a_key_that_is_too_long_is_rejected() -> None:
    error = await outcome(one_tenant_cache()(Fleet(a=counted())), keyed("k" * 257))
    assert (error.code, error.executed) == (Code.INVALID_ARGUMENT, False)


# Retention and eviction


@virtual_time
async def test_an_outcome_is_forgotten_after_its_time_without_any_timer() -> None:
    memory = MemoryIdempotencyStore(keep_s=60.0)
    handler = one_tenant_cache(store=memory)(Fleet(a=counted()))
    assert await handler(keyed("k")) == "run 1"
    await asyncio.sleep(59)
    assert await handler(keyed("k")) == "run 1"
    timers: Any = asyncio.get_running_loop()
    assert not [timer for timer in timers._scheduled if not timer.cancelled()]
    await asyncio.sleep(1)
    assert await handler(keyed("k")) == "run 2"
    assert len(memory) == 1


@virtual_time
async def test_the_oldest_outcomes_are_evicted_at_the_count_and_byte_limits() -> None:
    memory = MemoryIdempotencyStore(max_entries=6)  # half of it for calls that come again
    handler = one_tenant_cache(store=memory)(Fleet(a=counted()))
    for key in "abcd":
        await handler(keyed(key))
    assert len(memory) == 3
    assert await handler(keyed("b")) == "run 2"
    assert (await outcome(handler, keyed("a"))).details == {"outcome": "unknown"}
    memory = MemoryIdempotencyStore(max_bytes=20_000)
    handler = one_tenant_cache(store=memory)(Fleet(a=answers("x" * 4000)))
    for key in "abcd":
        await handler(keyed(key))
    assert len(memory) == 2


@virtual_time
async def test_a_result_too_large_to_keep_is_reported_and_nothing_runs_again() -> None:
    fleet = Fleet(a=answers("x" * 4000))
    handler = one_tenant_cache(max_bytes=4000)(fleet)
    await handler(keyed("k"))
    error = await outcome(handler, keyed("k"))
    assert error.code is Code.ABORTED
    assert "its result of 4,003 bytes was too large to store" in error.message
    assert len(fleet.calls) == 1


# a key that comes with other arguments


@virtual_time
async def test_a_key_that_comes_with_other_arguments_is_rejected_and_nothing_runs() -> None:
    fleet = Fleet(a=counted())
    handler = one_tenant_cache()(fleet)
    assert await handler(keyed("order 4711")) == "run 1"
    other = msgspec.structs.replace(keyed("order 4711"), arguments=(2,))
    error = await outcome(handler, other)
    assert (error.code, error.executed) == (Code.INVALID_ARGUMENT, False)
    assert "the key 'order 4711' was already used with other arguments" in error.message
    assert "a unique idempotency key" in error.message
    assert await handler(keyed("order 4711")) == "run 1"
    assert len(fleet.calls) == 1


@virtual_time
async def test_other_arguments_are_rejected_for_running_failed_and_oversized_outcomes() -> None:
    for act in (counted(), fails(Code.NOT_FOUND, "none", after_s=0.1), answers("x" * 4000, 0.1)):
        fleet = Fleet(a=act)
        handler = one_tenant_cache(max_bytes=4000)(fleet)
        other = msgspec.structs.replace(keyed(b"\xff"), arguments=(2,))
        first, joined = await asyncio.gather(outcome(handler, keyed(b"\xff")), outcome(handler, other))
        later = await outcome(handler, other)
        assert {joined.code, later.code} == {Code.INVALID_ARGUMENT}
        assert "the key b'\\xff' was already used" in later.message
        assert "other arguments" not in str(first)
        assert len(fleet.calls) == 1


@virtual_time
@pytest.mark.parametrize(
    ("one", "same"),
    [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        ({3, 70_000, -1}, {-1, 3, 70_000}),
        ({1: "x"}, {1: "x"}),  # names alone are put in order
        (Decimal("1.0"), Decimal("1.0")),
        (object(), object()),  # unserializable, so never from the wire
    ],
)
async def test_equal_arguments_are_the_same_in_whatever_order_they_came(one: Any, same: Any) -> None:
    handler = one_tenant_cache()(Fleet(a=counted()))
    for arguments in ((one,), (same,)):
        call = msgspec.structs.replace(keyed("k"), arguments=arguments)
        assert await handler(call) == "run 1"


@virtual_time
async def test_arguments_are_compared_as_received_even_if_the_handler_mutates_them() -> None:
    async def act(call: Call) -> str:
        call.arguments[0].append("milk")
        return "done"

    handler = one_tenant_cache()(Fleet(a=act))
    for _ in range(2):
        assert await handler(msgspec.structs.replace(keyed("k"), arguments=(["tea"],))) == "done"


@virtual_time
async def test_a_store_without_digests_still_replays_outcomes() -> None:
    class Forgetful(MemoryIdempotencyStore):
        async def finish(self, key: bytes, method: MethodSpec, outcome: Outcome) -> None:
            await super().finish(key, method, Outcome(outcome.result, outcome.error))

    handler = one_tenant_cache(store=Forgetful())(Fleet(a=counted()))
    for number in (1, 2):
        assert await handler(msgspec.structs.replace(keyed("k"), arguments=(number,))) == "run 1"


# calls that come again


@virtual_time
async def test_a_retry_runs_if_its_first_attempt_never_arrived() -> None:
    cache = one_tenant_cache()
    handler = cache(Fleet(a=counted()))
    assert await handler(keyed("k", again=cache.memory, span="10.000")) == "run 1"
    assert await handler(keyed("k", again=cache.memory, span="10.000")) == "run 1"
    assert await handler(keyed("l", again=cache.memory, timeout_s=math.inf)) == "run 2"


@virtual_time
async def test_a_retry_addressed_to_another_store_never_runs() -> None:
    fleet = Fleet(a=counted())
    cache = one_tenant_cache()
    assert cache.memory != one_tenant_cache().memory
    await cache(fleet)(keyed("k"))
    restarted = one_tenant_cache()(fleet)
    for key in "kl":
        error = await outcome(restarted, keyed(key, again=cache.memory, span="1"))
        assert (error.code, error.executed, error.details) == (Code.ABORTED, True, {"outcome": "unknown"})
        assert "the server has been restarted or replaced" in error.message
    assert len(fleet.calls) == 1


@virtual_time
async def test_a_retry_whose_record_may_have_been_evicted_never_runs() -> None:
    cache = one_tenant_cache(max_entries=2)
    fleet = Fleet(a=counted())
    handler = cache(fleet)
    await handler(keyed("a"))
    await handler(keyed("b"))  # and a, which came at 0, is forgotten
    error = await outcome(handler, keyed("a", again=cache.memory, span="10.2"))
    assert (error.code, error.details) == (Code.ABORTED, {"outcome": "unknown"})
    assert "increase max_entries" in error.message
    # one whose first attempt came later than all that is forgotten, by more than a message may take, cannot be it
    for span, code in (("10.0", Code.ABORTED), ("1.0", None)):
        await asyncio.sleep(MARGIN_S + 0.2 if code is None else 0.0)
        result = await outcome(handler, keyed("c", again=cache.memory, span=span))
        assert getattr(result, "code", None) is code
    assert len(fleet.calls) == 3


@pytest.mark.parametrize("span", ["", "soon", "nan", "inf", "-1", "1e999"])
def test_a_retry_without_an_age_runs_only_if_nothing_was_evicted(
    span: str,
) -> None:
    @virtual_time
    async def scenario() -> None:
        cache = one_tenant_cache(max_entries=2)
        handler = cache(Fleet(a=counted()))
        assert await handler(keyed("a", again=cache.memory, span=span)) == "run 1"
        assert await handler(keyed("b")) == "run 2"
        assert await handler(keyed("d")) == "run 3"  # b is forgotten
        await asyncio.sleep(10 * MARGIN_S)
        assert (await outcome(handler, keyed("c", again=cache.memory, span=span))).code is Code.ABORTED
        later = keyed("c", again=cache.memory, span="1", timeout_s=math.inf)
        assert (await outcome(handler, later)).code is Code.ABORTED

    scenario()


@virtual_time
async def test_a_first_attempt_that_arrives_after_its_retry_gets_the_retrys_outcome() -> None:
    cache = one_tenant_cache(max_entries=4)
    fleet = Fleet(a=counted())
    handler = cache(fleet)
    assert await handler(keyed("slow", again=cache.memory, span="10.2")) == "run 1"
    for key in range(100):  # later keys do not evict it
        await handler(keyed(str(key)))
    assert await handler(keyed("slow")) == "run 1"
    assert len(fleet.calls) == 101


@virtual_time
async def test_a_retry_does_not_run_if_too_many_retries_are_recorded() -> None:
    cache = one_tenant_cache(max_entries=4)
    fleet = Fleet(a=counted())
    handler = cache(fleet)
    calls = [keyed(key, again=cache.memory, span="10.2") for key in "abc"]
    first, second, third = await asyncio.gather(*(outcome(handler, call) for call in calls))
    assert ({first, second}, third.code) == ({"run 1", "run 2"}, Code.ABORTED)
    assert "increase max_entries" in third.message
    await asyncio.sleep(601)
    assert await handler(keyed("d", again=cache.memory, span="0.1")) == "run 3"


@virtual_time
async def test_the_result_of_a_retried_call_is_evicted_before_its_key() -> None:
    cache = one_tenant_cache(max_bytes=20_000)
    fleet = Fleet(a=answers("x" * 4000))
    handler = cache(fleet)
    for _ in range(2):
        for key in "abc":
            await outcome(handler, keyed(key, again=cache.memory, span="10"))
    assert len(fleet.calls) == 3
    assert (await outcome(handler, keyed("c"))).code is Code.ABORTED


# cancellation


@virtual_time
async def test_a_caller_that_gives_up_cancels_the_run_and_its_outcome_is_unknown() -> None:
    fleet = Fleet(a=hangs)
    handler = one_tenant_cache()(fleet)
    calling = asyncio.ensure_future(handler(keyed("k")))
    await asyncio.sleep(1)
    calling.cancel()
    with pytest.raises(asyncio.CancelledError):
        await calling
    assert fleet.running == 0
    error = await outcome(handler, keyed("k"))
    assert (error.code, error.details) == (Code.ABORTED, {"outcome": "unknown"})
    assert error.message.endswith("the handler was cancelled while running")
    assert len(fleet.calls) == 1


@virtual_time
async def test_a_run_continues_while_any_caller_waits_for_it() -> None:
    fleet = Fleet(a=counted())
    handler = one_tenant_cache()(fleet)
    first, second = (asyncio.ensure_future(handler(keyed("k"))) for _ in range(2))
    await asyncio.sleep(0.05)
    first.cancel()
    assert await second == "run 1"
    assert first.cancelled()


@virtual_time
async def test_a_run_continues_for_a_retry_if_only_the_connection_was_lost() -> None:
    fleet, link = Fleet(a=answers("A", 3.0)), Link()
    handler = one_tenant_cache()(fleet)
    first = asyncio.ensure_future(handler(keyed("k", server_context=link)))
    await asyncio.sleep(1)
    link.orphaned = True
    first.cancel()
    await asyncio.sleep(1)
    assert not first.done()  # it counts as running until it has really ended
    assert await handler(keyed("k")) == "A"
    assert now() == 3
    await asyncio.wait([first])
    assert first.cancelled()
    assert len(fleet.calls) == 1


@virtual_time
async def test_a_run_without_a_connection_ends_at_its_deadline() -> None:
    fleet, link = Fleet(a=hangs), Link()
    first = asyncio.ensure_future(one_tenant_cache()(fleet)(keyed("k", server_context=link, timeout_s=5.0)))
    await asyncio.sleep(1)
    link.orphaned = True
    first.cancel()
    await asyncio.wait([first])
    assert (now(), fleet.running, first.cancelled()) == (5, 0, True)


@pytest.mark.parametrize("at_once", [True, False])
def test_a_forced_cancellation_ends_a_run_without_a_connection(at_once: bool) -> None:
    @virtual_time
    async def scenario() -> None:
        fleet, link = Fleet(a=hangs), Link()
        first = asyncio.ensure_future(one_tenant_cache()(fleet)(keyed("k", server_context=link)))
        await asyncio.sleep(1)
        link.orphaned = True
        first.cancel()
        if not at_once:
            await asyncio.sleep(1)
        first.cancel()
        await asyncio.wait([first])
        assert (now(), fleet.running, first.cancelled()) == (1 if at_once else 2, 0, True)

    scenario()


@virtual_time
async def test_a_handler_counts_as_running_until_its_cancellation_has_ended_it() -> None:
    async def slow_to_end(call: Call) -> Any:
        try:
            await hangs(call)
        finally:
            await asyncio.sleep(2)

    fleet = Fleet(a=slow_to_end)
    calling = asyncio.ensure_future(one_tenant_cache()(fleet)(keyed("k")))
    await asyncio.sleep(1)
    calling.cancel()
    await asyncio.wait([calling])
    assert (now(), fleet.running) == (3, 0)


@virtual_time
async def test_waiters_are_notified_if_a_run_cancels_itself() -> None:
    async def cancels_itself(call: Call) -> Any:
        await asyncio.sleep(0.1)
        raise asyncio.CancelledError

    handler = one_tenant_cache()(Fleet(a=cancels_itself))
    errors = await asyncio.gather(*(outcome(handler, keyed("k")) for _ in range(2)))
    assert [error.code for error in errors] == [Code.ABORTED] * 2


# stores


class Shelf:
    """A store that several servers share; at times it cannot be reached."""

    memory = "shelf"

    def __init__(self) -> None:
        self.outcomes: dict[bytes, Outcome | None] = {}
        self.down = False

    async def begin(self, key: bytes, method: MethodSpec, since: float | None) -> Outcome | None:
        await asyncio.sleep(0.01)
        if self.down:
            raise RpcError(Code.UNAVAILABLE, "the shelf is away", executed=False)
        known = self.outcomes.get(key)
        self.outcomes.setdefault(key, None)
        return known

    async def finish(self, key: bytes, method: MethodSpec, outcome: Outcome) -> None:
        await asyncio.sleep(0.01)
        if self.down:
            raise ConnectionError("the shelf is away")
        self.outcomes[key] = outcome


@virtual_time
async def test_servers_that_share_a_store_answer_each_others_calls() -> None:
    shelf, fleet = Shelf(), Fleet(a=counted())
    one, two = one_tenant_cache(store=shelf), one_tenant_cache(store=shelf)
    assert one.memory == two.memory == "shelf+scope"
    assert await one(fleet)(keyed("k")) == "run 1"
    assert await two(fleet)(keyed("k", again=one.memory, span="1")) == "run 1"
    assert len(fleet.calls) == 1


@virtual_time
async def test_a_store_outage_rejects_new_calls_but_only_loses_the_record_of_a_finished_one(
    caplog: pytest.LogCaptureFixture,
) -> None:
    shelf = Shelf()

    async def act(call: Call) -> str:
        shelf.down = True
        return "done"

    fleet = Fleet(a=act)
    handler = one_tenant_cache(store=shelf)(fleet)
    assert await handler(keyed("k")) == "done"
    assert "outcome of a call to tests.Fleet/place: the shelf is away" in caplog.text
    error = await outcome(handler, keyed("l"))
    assert (error.code, error.executed, len(fleet.calls)) == (Code.UNAVAILABLE, False, 1)


@pytest.mark.parametrize("wrong", [{"keep_s": 29.0}, {"max_entries": 1}, {"max_bytes": 799}])
def test_an_invalid_option_is_named(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong))):
        MemoryIdempotencyStore(**wrong)


@virtual_time
async def test_a_second_caller_that_gives_up_does_not_interrupt_the_cleanup() -> None:
    cleaned_up = asyncio.Event()

    async def slow_to_end(call: Call) -> Any:
        try:
            await hangs(call)
        finally:
            await asyncio.sleep(5)
            cleaned_up.set()

    handler, callers = one_tenant_cache()(Fleet(a=slow_to_end)), []
    for _ in range(2):
        callers.append(asyncio.ensure_future(handler(keyed("k"))))
        await asyncio.sleep(1)
        callers[-1].cancel()
    await asyncio.wait(callers)
    assert cleaned_up.is_set()


@virtual_time
async def test_a_cancelled_run_reports_nothing_to_the_event_loop() -> None:
    reports: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, report: reports.append(report))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(one_tenant_cache()(Fleet(a=hangs))(keyed("k")), 1)
    assert reports == []


@virtual_time
async def test_a_caller_that_leaves_does_not_interrupt_the_write_of_the_outcome() -> None:
    shelf = Shelf()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(one_tenant_cache(store=shelf)(answers("done"))(keyed("k")), 0.015)
    assert await one_tenant_cache(store=shelf)(answers("again"))(keyed("k")) == "done"
