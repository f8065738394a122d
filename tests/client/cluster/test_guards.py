"""Circuit breakers, outlier ejection, call routes and events in a cluster client."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

import rpcfw
from rpcfw import Call, Code, Handler, RpcError
from rpcfw._client.cluster.events import EventKind
from rpcfw._core.call_route import CallRoute
from rpcfw.balancer import RoundRobin
from rpcfw.breaker import Breaker, ConsecutiveFailures, FailureRatio, Recovery, State
from rpcfw.detector import OutlierRules
from rpcfw.router import ByTag
from tests.client.cluster.fleet import Desk, Fleet, node_of, shares
from tests.support.harness import until
from tests.support.virtual_time import virtual_time


def every(handler: Handler) -> Handler:
    """Middleware: each call goes to every node."""

    def to_all(call: Call) -> Any:
        return handler(msgspec.structs.replace(call, route=CallRoute(every=True)))

    return to_all


@virtual_time
async def test_a_breaker_blocks_calls_to_a_failing_node_until_it_recovers() -> None:
    fleet = Fleet()
    await fleet.open("a", "b")
    client = fleet.connect(
        cluster={"breaker": lambda: ConsecutiveFailures(failures=3), "outlier": None}, middleware=[]
    )
    desk = client.stub(Desk)
    await desk.who()
    await asyncio.sleep(0.1)
    fleet.desks["a"].fails = True
    failed = []
    for _ in range(20):
        try:
            await desk.who()
        except RpcError as error:
            failed.append(error.endpoint)
    assert failed == ["mem://a"] * 3, "the breaker is open after the third"
    fleet.desks["a"].fails = False
    breaker = node_of(client, "a").breaker
    assert breaker is not None
    loop = asyncio.get_running_loop()
    await asyncio.sleep(breaker.retry_at(loop.time()) - loop.time() + 0.01)
    assert (await shares(desk, 10))["a"] == 5
    assert breaker.state(loop.time()) is State.CLOSED
    changes = [event.reason for event in fleet.events if event.kind is EventKind.BREAKER]
    assert [change.partition(",")[0] for change in changes] == [
        "closed -> open",
        "open -> half-open",
        "half-open -> closed",
    ]
    assert client.event_counts[EventKind.BREAKER, "mem://a"] == 3
    await fleet.close()


async def ends(breaker: Callable[[], Breaker], outcomes: str) -> Breaker:
    """The breaker of a node after calls that ended so: + well, - badly."""
    fleet = Fleet()
    await fleet.open("a")
    client = fleet.connect(cluster={"breaker": breaker, "outlier": None}, middleware=[])
    desk = client.stub(Desk)
    for outcome in outcomes:
        fleet.desks["a"].fails = outcome == "-"
        with contextlib.suppress(RpcError):
            await desk.who()
    watching = node_of(client, "a").breaker
    assert watching is not None
    await fleet.close()
    return watching


@pytest.mark.parametrize(
    ("breaker", "outcomes", "state"),
    [
        (lambda: ConsecutiveFailures(3), "++--+--", State.CLOSED),
        (lambda: ConsecutiveFailures(3), "++--+---", State.OPEN),
        (lambda: FailureRatio(0.5, min_calls=4), "++-", State.CLOSED),
        (lambda: FailureRatio(0.5, min_calls=4), "++--", State.OPEN),
        (lambda: FailureRatio(0.5, min_calls=4), "+++--", State.CLOSED),
    ],
)
@virtual_time
async def test_a_breaker_takes_the_successes_of_its_node_into_account(
    breaker: Callable[[], Breaker], outcomes: str, state: State
) -> None:
    assert (await ends(breaker, outcomes)).state(0.0) is state


@virtual_time
async def test_a_custom_breaker_is_notified_of_each_call() -> None:
    class Told(ConsecutiveFailures):
        """Remembers what it was told."""

        __slots__ = ("told",)

        def enter(self, now: float) -> int:
            self.told = [*getattr(self, "told", ()), "begins"]
            return super().enter(now)

        def leave(self, now: float, ticket: int, failed: bool | None) -> None:
            self.told.append(failed)
            super().leave(now, ticket, failed)

    breaker = await ends(Told, "++-+")
    assert isinstance(breaker, Told)
    assert breaker.told == ["begins", False, "begins", False, "begins", True, "begins", False]


@virtual_time
async def test_with_all_breakers_open_a_call_fails_at_once_and_says_when_they_let_calls_through() -> None:
    fleet = Fleet()
    await fleet.open("a", "b")
    client = fleet.connect(
        cluster={"breaker": lambda: ConsecutiveFailures(failures=1), "outlier": None}, middleware=[]
    )
    desk = client.stub(Desk)
    await desk.who()
    await asyncio.sleep(0.1)
    for broken in fleet.desks.values():
        broken.fails = True
    for _ in range(2):
        with pytest.raises(RpcError, match="does badly"):
            await desk.who()
    with pytest.raises(
        RpcError, match=r"the circuit breakers of all 2 nodes of tests\.Desk are open"
    ) as refused:
        await desk.who()
    assert refused.value.executed is False
    assert refused.value.details["retry_after_s"] > 0
    await fleet.close()


@virtual_time
async def test_the_error_for_open_breakers_counts_an_ejected_node_and_its_delay() -> None:
    fleet = Fleet()
    await fleet.open("a", "b", "c")
    client = fleet.connect(cluster={"breaker": FailureRatio}, balancer=RoundRobin(), middleware=[])
    desk = client.stub(Desk)
    await client.ready(Desk, nodes=3)
    for index in range(500):
        for name, each in fleet.desks.items():
            each.fails = name == "a" or index > 30
        (outcome,) = await asyncio.gather(desk.who(), return_exceptions=True)
        if "circuit breakers" in str(outcome):
            break
    assert "all 3 nodes" in str(outcome)
    assert node_of(client, "a").ejected
    now = asyncio.get_running_loop().time()
    soonest_s = min(node.breaker.retry_at(now) for node in client.nodes) - now
    assert outcome.details["retry_after_s"] == pytest.approx(soonest_s)
    await fleet.close()


@virtual_time
async def test_a_breaker_of_one_method_leaves_the_others_alone() -> None:
    fleet = Fleet()
    await fleet.open("a", "b")
    client = fleet.connect(
        cluster={"method_breaker": lambda: ConsecutiveFailures(failures=2), "outlier": None}, middleware=[]
    )
    desk = client.stub(Desk)
    await desk.who()
    await asyncio.sleep(0.1)
    fleet.desks["a"].fails = True
    failed = 0
    for _ in range(12):
        try:
            await desk.who()
        except RpcError:
            failed += 1
    assert failed == 2
    assert sorted([await desk.other() for _ in range(4)]) == ["a", "a", "b", "b"]
    await fleet.close()


def opens_for(open_s: float) -> Callable[[], Breaker]:
    """Return a factory for breakers that open at the first failure, and close at the first successful probe."""
    recovery = Recovery(open_s=open_s, max_open_s=open_s, successes_to_close=1)
    return lambda: ConsecutiveFailures(1, recovery=recovery)


async def failed_once(fleet: Fleet, **cluster: Any) -> Any:
    """Start the server `a`, and return a stub whose first call to `who` has failed."""
    await fleet.open("a")
    desk = fleet.connect(cluster=cluster, retry=None).stub(Desk)
    fleet.desks["a"].fails = True
    with pytest.raises(RpcError, match="does badly"):
        await desk.who()
    fleet.desks["a"].fails = False
    return desk


async def broadcast_outcome(desk: Any) -> Any:
    """Broadcast `who` to the only node, and return the result or the error."""
    ((_, outcome),) = await desk.with_options(route=CallRoute(every=True)).who()
    return outcome


@pytest.mark.parametrize(
    ("option", "subject"),
    [("breaker", "the circuit breaker"), ("method_breaker", "the circuit breaker for tests.Desk/who")],
)
@virtual_time
async def test_a_broadcast_reports_which_breaker_rejected_it_and_for_how_long(
    option: str, subject: str
) -> None:
    async with Fleet() as fleet:
        desk = await failed_once(fleet, **{option: opens_for(5)})
        await asyncio.sleep(2)
        error = await broadcast_outcome(desk)
        assert error.message == f"mem://a: {subject} is open after recent failures; try again in 3.0 s"
        assert (error.code, error.executed, error.endpoint) == (Code.UNAVAILABLE, False, "mem://a")
        assert error.details == {"breaker": "open"}
        assert error.names_nodes

        await asyncio.sleep(4)
        fleet.desks["a"].gate.clear()
        probe = asyncio.create_task(desk.who())
        await asyncio.sleep(0.1)
        error = await broadcast_outcome(desk)
        assert error.message == (
            f"mem://a: {subject} is half-open after recent failures; "
            "only trial calls are allowed until they succeed"
        )
        fleet.desks["a"].gate.set()
        assert await probe == "a"


@virtual_time
async def test_a_call_that_its_methods_breaker_rejects_does_not_use_up_the_nodes_probe() -> None:
    async with Fleet() as fleet:
        desk = await failed_once(fleet, breaker=opens_for(1), method_breaker=opens_for(30))
        await asyncio.sleep(2)
        assert "for tests.Desk/who is open" in (await broadcast_outcome(desk)).message
        assert await desk.other() == "a"


@virtual_time
async def test_calls_avoid_an_open_method_breaker_while_those_of_other_methods_are_closed() -> None:
    async with Fleet() as fleet:
        desk = await failed_once(fleet, method_breaker=opens_for(30))
        assert await desk.other() == "a"
        await fleet.open("b")
        await asyncio.sleep(11)
        assert await shares(desk, 4) == {"b": 4}


@pytest.mark.parametrize("option", ["breaker", "method_breaker"])
@virtual_time
async def test_a_restarted_server_begins_with_closed_breakers(option: str) -> None:
    async with Fleet() as fleet:
        desk = await failed_once(fleet, **{option: opens_for(300)})
        await fleet.crash("a")
        await fleet.start("a")
        await asyncio.sleep(3)
        assert await desk.who() == "a"


@virtual_time
async def test_methods_beyond_the_limit_have_no_breaker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rpcfw._client.cluster.node._MAX_METHOD_BREAKERS", 1)
    async with Fleet() as fleet:
        await fleet.open("a")
        desk = fleet.connect(cluster={"method_breaker": opens_for(30)}, retry=None).stub(Desk)
        await desk.other()
        fleet.desks["a"].fails = True
        for _ in range(2):
            with pytest.raises(RpcError, match="does badly"):
                await desk.who()


@virtual_time
async def test_an_unavailable_error_names_the_run_of_its_server() -> None:
    async with Fleet() as fleet:
        await fleet.open("a")
        fleet.desks["a"].fails = True
        with pytest.raises(RpcError, match="does badly") as caught:
            await fleet.connect(retry=None).stub(Desk).who()
        assert caught.value.details["instance"] == fleet.servers["a"].instance


@virtual_time
async def test_a_node_whose_calls_fail_in_a_row_is_ejected_and_returns() -> None:
    fleet = Fleet()
    await fleet.open("a", "b", "c")
    rules = OutlierRules(consecutive=3, ejection_s=30)
    desk = fleet.connect(cluster={"outlier": rules}).stub(Desk)
    await desk.who()
    await asyncio.sleep(0.1)
    fleet.desks["b"].fails = True
    assert "b" not in await shares(desk, 30), "what fails is repeated elsewhere"
    assert EventKind.EJECTED in fleet.kinds(of="b")
    fleet.desks["b"].fails = False
    assert "b" not in await shares(desk, 30)
    await asyncio.sleep(31)
    assert (await shares(desk, 30))["b"] == 10
    assert fleet.kinds(of="b")[-1] is EventKind.RETURNED
    await fleet.close()


@virtual_time
async def test_a_node_that_fails_more_often_than_the_others_is_ejected() -> None:
    fleet = Fleet()
    await fleet.open("a", "b", "c", "d", "e")
    rules = OutlierRules(consecutive=None, min_requests=20, interval_s=10)
    desk = fleet.connect(cluster={"outlier": rules}).stub(Desk)
    await desk.who()
    await asyncio.sleep(0.1)
    for number in range(200):
        fleet.desks["b"].fails = number % 3 == 0
        await desk.who()
    assert EventKind.EJECTED not in fleet.kinds()
    await asyncio.sleep(10)
    assert [event.endpoint for event in fleet.events if event.kind is EventKind.EJECTED] == ["mem://b"]
    await fleet.close()


@virtual_time
async def test_ejection_is_ignored_if_too_few_nodes_remain() -> None:
    fleet = Fleet()
    await fleet.open("a", "b", "c")
    rules = OutlierRules(consecutive=2, max_ejected=1.0, panic=0.5)
    desk = fleet.connect(cluster={"outlier": rules}, middleware=[]).stub(Desk)
    await desk.who()
    await asyncio.sleep(0.1)
    for broken in fleet.desks.values():
        broken.fails = True
    for _ in range(30):
        with pytest.raises(RpcError):
            await desk.who()
    assert EventKind.PANIC in fleet.kinds()
    for broken in fleet.desks.values():
        broken.fails = False
    assert len(await shares(desk, 9)) == 3, "all of them are used"
    await fleet.close()


@virtual_time
async def test_declared_errors_and_invalid_arguments_do_not_count_as_node_failures() -> None:
    fleet = Fleet()
    await fleet.open("a", "b")
    client = fleet.connect(middleware=[])
    desk: Any = client.stub(Desk)
    await desk.who()
    await asyncio.sleep(0.1)
    for _ in range(20):
        with pytest.raises(RpcError) as wrong:
            async for _ in desk.count("three"):
                pass
        assert wrong.value.code in (Code.INVALID_ARGUMENT, Code.INTERNAL)
    assert EventKind.EJECTED not in fleet.kinds()
    await fleet.close()


@virtual_time
async def test_a_stream_counts_as_in_flight_until_it_ends_however_it_ends() -> None:
    fleet = Fleet()
    await fleet.open("a", "b")
    client = fleet.connect()
    desk = client.stub(Desk)
    await desk.who()
    await asyncio.sleep(0.1)

    def in_flight() -> int:
        return sum(node.in_flight for node in client.nodes)

    async for _ in desk.count(3):
        assert in_flight() == 1
    assert in_flight() == 0
    stream = desk.count(-1)
    await anext(stream)
    assert in_flight() == 1
    await stream.aclose()  # type: ignore[attr-defined]  # it is a generator
    assert in_flight() == 0
    reading = asyncio.create_task(_read(desk))
    await until(lambda: in_flight() == 1)
    reading.cancel()
    await asyncio.wait([reading])
    assert in_flight() == 0
    await fleet.harness.settle()
    await fleet.close()


@virtual_time
async def test_an_endless_stream_closes_a_half_open_breaker_at_its_first_item() -> None:
    fleet = Fleet()
    await fleet.open("a")
    client = fleet.connect(
        cluster={"breaker": lambda: ConsecutiveFailures(failures=1), "outlier": None}, middleware=[]
    )
    desk = client.stub(Desk)
    await desk.who()
    fleet.desks["a"].fails = True
    with pytest.raises(RpcError):
        await desk.who()
    fleet.desks["a"].fails = False
    with pytest.raises(RpcError, match=r"the circuit breakers of all 1 nodes|the circuit breaker is open"):
        await desk.who()
    await asyncio.sleep(20)
    streams = [desk.count(-1) for _ in range(2)]
    for stream in streams:
        await anext(stream)
    assert await desk.who() == "a"
    for stream in streams:
        await stream.aclose()  # type: ignore[attr-defined]  # they are generators
    assert node_of(client, "a").in_flight == 0
    await fleet.harness.settle()
    await fleet.close()


async def _read(desk: Desk) -> None:
    async for _ in desk.count(-1):
        pass


@virtual_time
async def test_a_route_records_each_decision_and_its_source() -> None:
    fleet = Fleet()
    await fleet.start("a", "b", "c")
    await fleet.enlist("a")
    await fleet.enlist("b", "c", tag="canary")
    client = fleet.connect(cluster={"routers": [ByTag("tag")], "breaker": ConsecutiveFailures})
    desk = client.stub(Desk)
    await desk.who()
    await asyncio.sleep(0.1)
    fleet.desks["b"].fails = True
    routes = [CallRoute(), CallRoute()]
    for route in routes:
        stub = rpcfw.with_options(desk, route=route, metadata={"tag": "canary"})
        assert await stub.who() == "c"
    (route,) = (route for route in routes if len(route.tried) == 2)
    told = str(route)
    assert "router" in told
    assert "ByTag selected 2 of 3 nodes: mem://b, mem://c" in told
    assert "mem://b: RoundRobin of 2" in told
    assert "retry" in told
    assert "does badly" in told
    assert route.tried == ["mem://b", "mem://c"]
    await fleet.close()


@virtual_time
async def test_a_pinned_call_goes_to_that_node_or_nowhere() -> None:
    fleet = Fleet()
    await fleet.open("a", "b")
    client = fleet.connect()
    desk = client.stub(Desk)
    await desk.who()
    await asyncio.sleep(0.1)
    for _ in range(5):
        assert await rpcfw.with_options(desk, route=CallRoute(pinned="mem://b")).who() == "b"
    await fleet.crash("b")
    with pytest.raises(RpcError, match="the call is pinned to mem://b, which cannot be reached"):
        await rpcfw.with_options(desk, route=CallRoute(pinned="mem://b")).who()
    await fleet.close()


@virtual_time
async def test_a_call_to_every_node_gives_the_outcome_of_each() -> None:
    fleet = Fleet()
    await fleet.open("a", "b", "c")
    client = fleet.connect(middleware=[every])
    desk: Any = client.stub(Desk)
    client.watch(Desk)
    await asyncio.sleep(0.1)
    assert sorted(await desk.who()) == [("mem://a", "a"), ("mem://b", "b"), ("mem://c", "c")]
    await fleet.crash("b")
    fleet.desks["c"].fails = True
    (_, first), (_, second), (_, third) = sorted(await desk.who(), key=str)
    assert first == "a"
    assert isinstance(second, RpcError)
    assert second.executed is False
    assert isinstance(third, RpcError)
    assert third.endpoint == "mem://c"
    await fleet.close()


@virtual_time
async def test_a_listener_that_raises_does_not_affect_calls(caplog: pytest.LogCaptureFixture) -> None:
    fleet = Fleet()
    await fleet.open("a")

    def broken(event: object) -> None:
        raise RuntimeError("no")

    client = rpcfw.connect(
        fleet._registry(),
        transports=fleet.harness.transports,
        cluster=rpcfw.ClusterOptions(on_event=broken),
    )
    fleet.harness.clients.append(client)
    assert await client.stub(Desk).who() == "a"
    assert "the cluster event listener raised an exception" in caplog.text
    await fleet.close()
