"""Retries across nodes: node selection, the retry budget and route notes."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from rpcfw import Call, Code, Origin, RpcError
from rpcfw._core.call_route import CallRoute
from rpcfw.limiter.budget import RetryBudget
from rpcfw.middleware import Retry
from tests.middleware.fleet import Act, Fleet, answers, call_of, each, fails, outcome, refuses, told
from tests.support.virtual_time import now, virtual_time

lost = fails(message="lost", origin=Origin.CONNECTION)
TOO_LARGE = fails(Code.RESOURCE_EXHAUSTED, "too large", origin=Origin.LOCAL, executed=False)
HINT = "tests.Fleet/place is not idempotent and may have run; add @rpcfw.idempotent if the method is safe to run twice"


def retry(*arguments: Any, **options: Any) -> Retry:
    return Retry(*arguments, rng=random.Random(7), **options)


@virtual_time
async def test_a_call_that_succeeds_at_once_is_passed_on_as_it_is() -> None:
    fleet, call = Fleet(a=answers("A")), call_of("get", 1)
    assert await retry()(fleet)(call) == "A"
    assert fleet.calls[0][2] is call


@virtual_time
async def test_the_next_attempt_goes_to_a_node_that_was_not_tried() -> None:
    fleet = Fleet(a=refuses(), b=refuses(), c=answers("C"))
    call = call_of("place", 1)
    assert await retry()(fleet)(call) == "C"
    assert fleet.asked == ["a", "b", "c"]
    assert call.route is None


@virtual_time
async def test_the_callers_route_is_used_and_records_the_decisions() -> None:
    fleet, route = Fleet(a=lost, b=refuses(), c=answers("C")), CallRoute()
    assert await retry()(fleet)(call_of("get", 1, route=route)) == "C"
    assert (route.tried, fleet.asked) == (["a", "b", "c"], ["a", "b", "c"])
    first, second = told(route)
    assert first == "retry: attempt 2 of 3 immediately, after UNAVAILABLE: lost"
    assert second.startswith("retry: attempt 3 of 3 in 0.0")
    assert second.endswith(" s, after UNAVAILABLE: refused")
    assert route.notes[1].at - 1000.0 == pytest.approx(0.0)


@pytest.mark.parametrize(
    ("name", "act", "options", "why"),
    [
        ("get", fails(Code.NOT_FOUND), {}, "NOT_FOUND is not retryable"),
        ("get", lost, {"attempts": 1}, "retries are disabled"),
        ("get", refuses(details={"retry_after_s": 3.0}), {}, "the required delay of 3.0 s"),
        (
            "get",
            refuses(details={"retry_after_s": 30.0}),
            {"max_wait_s": 60.0},
            "not enough time remains before the deadline",
        ),
        ("get", lost, {"budget": RetryBudget(reserve=0)}, "the retry budget is exhausted"),
        ("get", TOO_LARGE, {}, "the client would reject the call again"),
        ("get", fails(Code.RESOURCE_EXHAUSTED, executed=True), {}, "the call ran on the server and failed"),
        ("place", lost, {}, HINT),
    ],
)
def test_a_route_learns_why_a_call_is_not_repeated(
    name: str, act: Act, options: dict[str, Any], why: str
) -> None:
    @virtual_time
    async def scenario() -> None:
        fleet, route = Fleet(a=act), CallRoute()
        assert isinstance(await outcome(retry(**options)(fleet), call_of(name, 1, route=route)), RpcError)
        assert len(fleet.calls) == 1
        assert told(route)[0].startswith(f"retry: not retried: {why}")

    scenario()


@virtual_time
async def test_the_last_attempt_is_noted_on_the_route() -> None:
    route = CallRoute()
    await outcome(retry(2)(Fleet(a=lost)), call_of("get", 1, route=route))
    assert told(route)[-1] == "retry: not retried: this was the last of 2 attempts"


@virtual_time
async def test_an_error_suggests_marking_the_method_idempotent_once() -> None:
    error = await outcome(retry()(retry()(Fleet(a=lost))), call_of("place", 1))
    assert error.message == f"lost (not retried: {HINT})"
    assert (await outcome(retry()(Fleet(a=lost)), call_of("get", 1))).message == "lost"
    assert (await outcome(retry()(Fleet(a=refuses())), call_of("place", 1))).message == "refused"
    assert (await outcome(retry(1)(Fleet(a=lost)), call_of("place", 1))).message == "lost"
    assert (await outcome(retry()(Fleet(a=fails(Code.INTERNAL))), call_of("place", 1))).message == "internal"


@virtual_time
async def test_an_error_says_that_the_budget_ended_the_retries() -> None:
    spent = RetryBudget(reserve=1, ratio=0)
    error = await outcome(retry(budget=spent)(retry(budget=spent)(Fleet(a=lost))), call_of("get", 1))
    why = "the retry budget is exhausted because too many recent calls failed; see Retry(budget=...)"
    assert error.message == f"lost (not retried: {why})", "said once, also by two in a row"


@virtual_time
async def test_a_local_rejection_is_retried_only_if_it_has_a_retry_delay() -> None:
    fleet = Fleet(a=each(TOO_LARGE, answers("A")))
    assert (await outcome(retry()(fleet), call_of("get", 1))).message == "too large"
    later = fails(Code.RESOURCE_EXHAUSTED, executed=False, details={"retry_after_s": 0.2})
    fleet = Fleet(a=each(later, answers("A")))
    assert await retry()(fleet)(call_of("get", 1)) == "A"
    full = fails(Code.RESOURCE_EXHAUSTED, executed=False, origin=Origin.REMOTE)
    fleet = Fleet(a=each(full, answers("A")))
    assert await retry()(fleet)(call_of("get", 1)) == "A"


@virtual_time
async def test_a_method_may_have_attempts_of_its_own() -> None:
    middleware = retry(2, per_method={"tests.Fleet.get": 4, "tests.Fleet/place": 1})
    for name, count in (("get", 4), ("place", 1), ("note", 2)):
        fleet = Fleet(a=refuses())
        await outcome(middleware(fleet), call_of(name, 1))
        assert len(fleet.calls) == count


@virtual_time
async def test_an_error_does_not_say_that_a_call_never_ran_when_an_earlier_attempt_may_have() -> None:
    error = await outcome(retry(2)(Fleet(a=lost, b=refuses())), call_of("get", 1))
    assert (error.message, error.executed) == ("refused", None)
    error = await outcome(retry()(Fleet(a=refuses())), call_of("get", 1))
    assert error.executed is False


@virtual_time
async def test_only_retries_that_reached_a_server_use_the_budget() -> None:
    budget = RetryBudget(ratio=0, reserve=10)
    await outcome(retry(budget=budget)(Fleet(a=refuses())), call_of("get", 1))
    assert budget.tokens(now()) == 8
    unreachable = fails(origin=Origin.CONNECTION, executed=False)
    await outcome(retry(budget=budget)(Fleet(a=unreachable)), call_of("get", 1))
    assert budget.tokens(now()) == 8
    await outcome(retry(budget=budget)(Fleet(a=each(unreachable, answers("A")))), call_of("get", 1))
    assert budget.tokens(now()) == 7
    await outcome(retry(budget=budget)(Fleet(a=lost)), call_of("get", 1))
    assert budget.tokens(now()) == 5


@virtual_time
async def test_each_retry_has_a_budget_of_its_own_unless_one_is_given() -> None:
    shared = RetryBudget()
    assert Retry().budget is not Retry().budget
    assert Retry(budget=shared).budget is Retry(budget=shared).budget is shared


@virtual_time
async def test_retries_add_less_than_20_percent_load_in_a_total_outage() -> None:
    fleet, middleware = Fleet(a=lost, b=lost, c=lost), retry()
    handler = middleware(fleet)

    async def load() -> None:
        for _ in range(100):
            await outcome(handler, call_of("get", 1))
            await asyncio.sleep(0.05)

    await asyncio.gather(*(load() for _ in range(20)))
    assert 2000 < len(fleet.calls) < 2000 * 1.2


@virtual_time
async def test_when_the_outage_is_over_calls_are_repeated_again() -> None:
    fleet = Fleet(a=lost)
    handler = retry(budget=RetryBudget(reserve=2))(fleet)
    for _ in range(20):
        await outcome(handler, call_of("get", 1))
    fleet.acts["a"] = answers("A")
    for _ in range(20):
        await handler(call_of("get", 1))
    fleet.acts["a"] = each(lost, answers("A"))
    assert await handler(call_of("get", 1)) == "A"


@virtual_time
async def test_cancelling_a_call_that_waits_for_its_next_attempt_ends_it() -> None:
    fleet = Fleet(a=each(refuses(), refuses(details={"retry_after_s": 0.5}), answers("A")))
    calling = asyncio.ensure_future(retry()(fleet)(call_of("get", 1)))
    await asyncio.sleep(0.1)
    calling.cancel()
    with pytest.raises(asyncio.CancelledError):
        await calling
    await asyncio.sleep(1)
    assert len(fleet.calls) == 2


@virtual_time
async def test_a_stream_is_retried_at_another_node() -> None:
    async def items(call: Call) -> Any:
        async def numbers() -> Any:
            yield 1

        return numbers()

    fleet = Fleet(a=refuses(), b=items)
    stream = await retry()(fleet)(call_of("watch"))
    assert [item async for item in stream] == [1]
    assert fleet.asked == ["a", "b"]


@pytest.mark.parametrize("wrong", [{"attempts": 0}, {"per_method": {"tests.Fleet.get": 0}}])
def test_less_than_one_attempt_is_rejected(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="must be at least 1"):
        Retry(**wrong)


def handler_fails(after_s: float = 0.0, executed: bool | None = True, **details: float) -> Act:
    return fails(after_s=after_s, origin=Origin.REMOTE, executed=executed, details=details)


@pytest.mark.parametrize("executed", [True, None], ids=["native", "grpc"])
@pytest.mark.parametrize(("delay_s", "timeout_s"), [(5.0, 10.0), (0.8, 0.5)])
@virtual_time
async def test_a_downstream_breaker_does_not_stop_failover(
    executed: bool | None, delay_s: float, timeout_s: float
) -> None:
    is_open = handler_fails(executed=executed, retry_after_s=delay_s, rpcfw_downstream=True)
    fleet = Fleet(a=is_open, b=is_open, c=answers("C"))
    assert await retry()(fleet)(call_of("get", 1, timeout_s=timeout_s)) == "C"
    assert fleet.times[:2] == [0, 0]


@pytest.mark.parametrize(
    ("name", "act", "pinned", "asked"),
    [
        ("get", handler_fails(retry_after_s=5, rpcfw_downstream=True), None, "abca"),
        ("get", handler_fails(retry_after_s=5, rpcfw_downstream=True), "a", "a"),
        ("place", handler_fails(retry_after_s=5, rpcfw_downstream=True), None, "a"),
        ("get", handler_fails(retry_after_s=5), None, "a"),
        ("get", handler_fails(2, waited_s=2), None, "ab"),
        ("get", handler_fails(6, waited_s=6), None, "a"),
        ("place", handler_fails(2, waited_s=2), None, "a"),
        ("get", fails(executed=False, details={"waited_s": 2}), None, "a"),
    ],
)
@virtual_time
async def test_failover_is_limited_if_every_backend_is_down(
    name: str, act: Act, pinned: str | None, asked: str
) -> None:
    fleet = Fleet(a=act, b=act, c=act)
    error = await outcome(retry(10)(fleet), call_of(name, 1, route=CallRoute(pinned=pinned)))
    assert error.code is Code.UNAVAILABLE
    assert fleet.asked == list(asked)


@virtual_time
async def test_a_short_delay_that_a_handler_requests_is_respected() -> None:
    fleet = Fleet(a=each(handler_fails(retry_after_s=0.5), answers("A")))
    assert await retry()(fleet)(call_of("get", 1)) == "A"
    assert fleet.times[1] >= 0.5


@pytest.mark.parametrize("detail", ["retry_after_s", "waited_s"])
@virtual_time
async def test_a_client_without_a_cluster_does_not_fail_over(detail: str) -> None:
    server = each(
        fails(origin=Origin.REMOTE, executed=True, details={detail: 5, "rpcfw_downstream": True}),
        answers("A"),
    )
    assert isinstance(await outcome(retry()(server), call_of("get", 1)), RpcError)
