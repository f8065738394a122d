"""The manual's tables of what an attempt teaches the balancer, outlier ejection and the circuit breakers."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import Code, RpcError
from rpcfw.breaker import (
    AdaptiveThrottle,
    ConsecutiveFailures,
    Recovery,
    State,
    failure_codes,
    is_failure_or_overload,
)
from rpcfw.grpc import Grpc
from rpcfw.middleware import Failback
from tests.support.harness import Harness, until
from tests.support.virtual_time import virtual_time

USUAL_S = 0.1
FOREVER_S = 3600.0

# What the balancer, ejection and the breakers learn.
SUCCESS = ({"latency"}, "success", "success")
FAILURE = ({"latency", "penalty"}, "failure", "failure")
OVERDUE = ({"latency", "penalty"}, "failure", "nothing")
SLOW = ({"latency", "penalty"}, "nothing", "nothing")
REJECTED = ({"penalty"}, "nothing", "nothing")
NOTHING = (set(), "nothing", "nothing")

both_protocols = pytest.mark.parametrize("protocol", ["native", "grpc"])


class Declined(rpcfw.ServiceError):
    pass


@rpcfw.service("tests.Scripted")
class Scripted:
    @rpcfw.method(raises=[Declined])
    async def get(self, wait_s: float, error: str = "") -> None:
        await asyncio.sleep(wait_s)
        if error == "declared":
            raise Declined
        if error:
            raise RpcError(Code[error], "as requested")

    async def watch(self, steps: str) -> AsyncIterator[int]:
        for step in steps.split():
            await asyncio.sleep(FOREVER_S if step == "hang" else USUAL_S)
            if step == "start":
                rpcfw.mark_started()
            elif step == "item":
                yield 1
            elif step == "fail":
                raise RpcError(Code.INTERNAL, "as requested")

    async def upload(self, items: AsyncIterator[int]) -> int:
        return sum([item async for item in items])

    async def echo(self, items: AsyncIterator[int]) -> AsyncIterator[int]:
        yield await self.upload(items)

    @rpcfw.method(oneway=True)
    async def notify(self) -> None:
        pass


@rpcfw.service("tests.Relay")
class Relay:
    def __init__(self, stub):
        self._stub = stub

    async def hang(self) -> None:
        await self._stub.get(FOREVER_S)

    async def watch(self, steps: str) -> None:
        await consume(self._stub.watch(steps))

    async def fail(self, after_s: float) -> None:
        await self._stub.get(after_s, "INTERNAL")

    def hang_sync(self) -> None:
        self._stub.get(FOREVER_S)


class Caller(Harness):
    """A cluster client with a single node."""

    async def start(self, protocol, **options):
        await self.serve(Scripted(), listen="mem://a", protocols=[Grpc(reflection=False)])
        url = "mem://a?protocol=grpc" if protocol == "grpc" else "mem://a"
        cluster = rpcfw.ClusterOptions(**{"breaker": ConsecutiveFailures, **options})
        client = rpcfw.connect(url, transports=self.transports, retry=None, cluster=cluster)
        self.clients.append(client)
        self.stub = client.stub(Scripted)
        await self.stub.get(USUAL_S)
        (self.node,) = client.nodes
        # After one failure, the counts of consecutive failures distinguish a success from no outcome.
        with pytest.raises(RpcError):
            await self.stub.get(0, "INTERNAL")

    async def in_handler(self, inherited_s, own_s=10):
        server = await self.serve(Relay(self.stub.with_options(timeout_s=own_s)))
        await self.connect(server, timeout_s=inherited_s).stub(Relay).hang()

    async def watch(self, steps, timeout_s=2):
        await consume(self.stub.with_options(timeout_s=timeout_s).watch(steps))

    async def after(self, successful_call, action):
        """Run `action` after a call that sets the usual duration."""
        await successful_call
        with pytest.raises(RpcError):
            await self.stub.get(0, "INTERNAL")
        return await self.lessons(action)

    async def lessons(self, action):
        await asyncio.sleep(15)  # lets the earlier latency and penalty fade
        statistics = self.node.statistics
        seen_at = statistics.seen_at
        with contextlib.suppress(RpcError, Declined, OSError):
            await action(self)
        await asyncio.sleep(0.01)
        balancer = set()
        if statistics.seen_at != seen_at:
            balancer.add("latency")
        if statistics.recent_unserved(self.node.now()) > 0.9:
            balancer.add("penalty")
        verdicts = ["success", "nothing", "failure"]
        self.node.report_successes(self.node.now())
        ejection = self.node._outlier._records[self.node.address]
        return balancer, verdicts[ejection.streak], verdicts[self.node.breaker._streak]


@contextlib.asynccontextmanager
async def calling(protocol, **options):
    caller = Caller("mem")
    try:
        await caller.start(protocol, **options)
        yield caller
    finally:
        await caller.close()


async def consume(items):
    async for _ in items:
        pass


async def broken_source(error):
    yield 1
    await asyncio.sleep(1)
    raise error


def raising(error):
    return lambda c: c.stub.get(USUAL_S, error)


def cancelled(after_s):
    return lambda c: asyncio.wait_for(c.stub.get(FOREVER_S), after_s)


def upstream_error():
    return RpcError(Code.UNAVAILABLE, "the source is down", origin=rpcfw.Origin.REMOTE)


FAILURE_CODES = ["UNAVAILABLE", "DEADLINE_EXCEEDED", "INTERNAL", "UNKNOWN", "DATA_LOSS"]
ENDINGS = {
    "result": (lambda c: c.stub.get(USUAL_S), SUCCESS),
    "declared_error": (raising("declared"), SUCCESS),
    "NOT_FOUND": (raising("NOT_FOUND"), SUCCESS),
    **{code: (raising(code), FAILURE) for code in FAILURE_CODES},
    "own_timeout": (lambda c: c.stub.with_options(timeout_s=0.2).get(FOREVER_S), FAILURE),
    "inherited_over_half": (lambda c: c.in_handler(1.1, own_s=2), FAILURE),
    "inherited_under_half": (lambda c: c.in_handler(0.9, own_s=2), OVERDUE),
    "inherited_without_own": (lambda c: c.in_handler(60, own_s=math.inf), OVERDUE),
    "inherited_slower_than_usual": (lambda c: c.in_handler(2 * USUAL_S), SLOW),
    "inherited_faster_than_usual": (lambda c: c.in_handler(0.8 * USUAL_S, own_s=USUAL_S), NOTHING),
    "late_cancellation": (cancelled(6), SLOW),
    "early_cancellation": (cancelled(USUAL_S / 2), NOTHING),
    "RESOURCE_EXHAUSTED": (raising("RESOURCE_EXHAUSTED"), REJECTED),
    "not_sent": (lambda c: c.stub.get(object()), NOTHING),
    "upload_source_os_error": (lambda c: c.stub.upload(broken_source(OSError())), NOTHING),
    "upload_source_rpc_error": (lambda c: c.stub.upload(broken_source(upstream_error())), NOTHING),
    "duplex_source_rpc_error": (lambda c: consume(c.stub.echo(broken_source(upstream_error()))), NOTHING),
    "one_way": (lambda c: c.stub.notify(), NOTHING),
    "item": (lambda c: c.watch("item"), SUCCESS),
    "error_before_item": (lambda c: c.watch("start fail"), FAILURE),
    "error_after_item": (lambda c: c.watch("item fail"), ({"latency", "penalty"}, "failure", "success")),
    "timeout_after_item": (lambda c: c.watch("item hang"), SUCCESS),
    "timeout_after_start": (lambda c: c.watch("start hang"), NOTHING),
    "timeout_before_start": (lambda c: c.watch("hang"), FAILURE),
}


@pytest.mark.sampled
@both_protocols
@pytest.mark.parametrize("ending", ENDINGS)
@virtual_time
async def test_outcome_table(protocol, ending):
    action, expected = ENDINGS[ending]
    async with calling(protocol) as caller:
        assert await caller.lessons(action) == expected


@pytest.mark.parametrize(
    ("is_failure", "ending", "expected"),
    [
        (is_failure_or_overload, "RESOURCE_EXHAUSTED", FAILURE),
        (failure_codes(Code.INTERNAL, Code.NOT_FOUND), "NOT_FOUND", FAILURE),
        (failure_codes(Code.INTERNAL), "DATA_LOSS", SUCCESS),
        (failure_codes(Code.INTERNAL), "inherited_over_half", SLOW),
        (lambda error: error is not None, "declared_error", FAILURE),
        (lambda error: error is not None, "early_cancellation", FAILURE),
    ],
)
@virtual_time
async def test_is_failure_decides_which_errors_are_failures(is_failure, ending, expected):
    action, _ = ENDINGS[ending]
    async with calling("native", is_failure=is_failure) as caller:
        assert await caller.lessons(action) == expected


@both_protocols
@pytest.mark.parametrize(
    ("steps", "inherited_s", "expected"),
    [("hang", 0.25, SLOW), ("hang", 0.35, OVERDUE), ("hang", 6, FAILURE), ("start hang", 6, NOTHING)],
)
@virtual_time
async def test_inherited_timeouts_of_a_relayed_stream(protocol, steps, inherited_s, expected):
    async with calling(protocol) as caller:
        server = await caller.serve(Relay(caller.stub))
        relay = caller.connect(server, timeout_s=inherited_s).stub(Relay)
        assert await caller.after(caller.watch("start"), lambda _: relay.watch(steps)) == expected


@both_protocols
@pytest.mark.parametrize("usual_steps", ["item", "start item"])
@virtual_time
async def test_the_usual_duration_of_a_stream_is_the_time_until_it_starts(protocol, usual_steps):
    async with calling(protocol) as caller:
        server = await caller.serve(Relay(caller.stub))
        relay = caller.connect(server, timeout_s=3.5 * USUAL_S).stub(Relay)
        assert await caller.after(caller.watch(usual_steps), lambda _: relay.watch("hang")) == OVERDUE


@pytest.mark.parametrize(("own_s", "inherited_s", "expected"), [(2, 1.1, FAILURE), (20, 6, OVERDUE)])
@virtual_time
async def test_a_relayed_stream_fails_after_half_of_its_own_timeout(own_s, inherited_s, expected):
    async with calling("native") as caller:
        server = await caller.serve(Relay(caller.stub.with_options(timeout_s=own_s)))
        relay = caller.connect(server, timeout_s=inherited_s).stub(Relay)
        assert await caller.after(caller.watch("start"), lambda _: relay.watch("hang")) == expected


@pytest.mark.parametrize(("fails_after_s", "expected"), [(0.85, FAILURE), (0.95, OVERDUE)])
@virtual_time
async def test_only_an_error_in_the_last_tenth_of_an_inherited_timeout_counts_as_that_timeout(
    fails_after_s, expected
):
    async with calling("native") as caller:
        relay = caller.connect(await caller.serve(Relay(caller.stub)), timeout_s=1).stub(Relay)
        assert await caller.lessons(lambda _: relay.fail(fails_after_s)) == expected


@virtual_time
async def test_a_download_that_has_started_lets_another_call_probe():
    breaker = ConsecutiveFailures(2, recovery=Recovery(open_s=1, max_open_s=1, successes_to_close=1))
    async with calling("native", breaker=lambda: breaker) as caller:
        await caller.watch("start item")
        breaker.open(caller.node.now(), "an outage")
        await asyncio.sleep(2)
        download = asyncio.create_task(caller.watch("start hang"))
        await asyncio.sleep(2 * USUAL_S)
        assert breaker.state(caller.node.now()) is State.HALF_OPEN
        await caller.stub.get(0)
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            await download
        assert breaker.state(caller.node.now()) is State.CLOSED


@virtual_time
async def test_a_download_counts_as_one_successful_probe():
    breaker = ConsecutiveFailures(2, recovery=Recovery(open_s=1, max_open_s=1, successes_to_close=2))
    async with calling("native", breaker=lambda: breaker) as caller:
        await caller.watch("start item")
        breaker.open(caller.node.now(), "an outage")
        await asyncio.sleep(2)
        for state in (State.HALF_OPEN, State.CLOSED):
            await caller.watch("start item")
            assert breaker.state(caller.node.now()) is state


@virtual_time
async def test_a_download_that_starts_and_hangs_is_a_failed_probe():
    breaker = ConsecutiveFailures(2, recovery=Recovery(open_s=1, max_open_s=1, successes_to_close=1))
    async with calling("native", breaker=lambda: breaker) as caller:
        await caller.watch("start item")
        breaker.open(caller.node.now(), "an outage")
        await caller.lessons(lambda c: c.watch("start hang"))
        assert breaker.state(caller.node.now()) is State.OPEN


@pytest.mark.parametrize("steps", ["hang", "item hang"])
@virtual_time
async def test_the_timeout_of_a_stream_that_usually_ends_is_a_failure(steps):
    async with calling("native") as caller:
        _, ejection, _ = await caller.after(caller.watch("item"), lambda c: c.watch(steps, 2 * USUAL_S))
        assert ejection == "failure"


@virtual_time
async def test_a_cancelled_long_poll_is_not_taken_for_the_latency():
    async with calling("native") as caller:
        await caller.lessons(cancelled(8))
        assert caller.node.statistics.peak_s == pytest.approx(10 * USUAL_S, rel=0.1)


@virtual_time
async def test_an_old_failure_does_not_keep_one_way_calls_away():
    async with calling("native") as caller:
        await caller.stub.notify()
        assert caller.node.statistics.consecutive_failures == 1
        await caller.lessons(lambda c: c.stub.notify())
        assert caller.node.statistics.consecutive_failures == 0


@both_protocols
@pytest.mark.parametrize("steps", ["item hang", "start hang", "hang"])
@virtual_time
async def test_a_subscription_does_not_hold_the_probe(protocol, steps):
    breaker = ConsecutiveFailures(1, recovery=Recovery(open_s=1, max_open_s=1, successes_to_close=1))
    async with calling(protocol, breaker=lambda: breaker) as caller:
        await asyncio.sleep(2)
        await caller.stub.notify()  # a one-way call is never a probe
        assert breaker.state(caller.node.now()) is State.HALF_OPEN
        probe = asyncio.create_task(caller.watch(steps))
        await asyncio.sleep(0.9)
        if steps == "hang":
            with pytest.raises(RpcError, match="breaker"):
                await caller.stub.get(0)
            await asyncio.sleep(0.2)
            await caller.stub.get(0)
        assert breaker.state(caller.node.now()) is State.CLOSED
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            await probe
        assert breaker.state(caller.node.now()) is State.CLOSED


@pytest.mark.both_loops(uvloop="scenarios")
@both_protocols
async def test_a_blocking_client_counts_only_the_failures_of_its_server(protocol):
    def source():
        yield 1
        raise upstream_error()

    async with rpcfw.serve(
        Scripted(), listen="tcp://127.0.0.1:0", protocols=[Grpc(reflection=False)]
    ) as server:
        scheme = "grpc" if protocol == "grpc" else "tcp"
        cluster = rpcfw.ClusterOptions(breaker=lambda: breaker, attempt_s=30, wait_s=30)
        breaker = ConsecutiveFailures(1, recovery=Recovery(open_s=300))
        url = f"{scheme}://127.0.0.1:{server.endpoint.port}"
        client = await asyncio.to_thread(
            rpcfw.blocking.connect, url, cluster=cluster, retry=None, timeout_s=300
        )
        try:
            stub = client.stub(Scripted)
            await asyncio.to_thread(stub.get, 0)
            async with rpcfw.serve(Relay(stub)) as relay, rpcfw.connect(relay.endpoint) as impatient:
                await impatient.ready(Relay)
                with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
                    await impatient.stub(Relay).with_options(timeout_s=0.1).hang_sync()
                await until(lambda: not relay.running)
            with pytest.raises(RpcError, match="the source is down"):
                await asyncio.to_thread(stub.upload, source())
            with pytest.raises(RpcError, match="as requested"):
                await asyncio.to_thread(stub.get, 0, "INTERNAL")
            with pytest.raises(RpcError, match="breaker"):
                await asyncio.to_thread(stub.get, 0)
        finally:
            await asyncio.to_thread(client.close)


@virtual_time
async def test_adaptive_throttle_neither_rejects_nor_counts_one_way_calls():
    async with calling("native", breaker=AdaptiveThrottle) as caller:
        for _ in range(100):
            with pytest.raises(RpcError):
                await caller.stub.get(0, "INTERNAL")
        for _ in range(200):
            await caller.stub.notify()
        assert caller.node.breaker.state(caller.node.now()) is not State.CLOSED
        assert caller.node.statistics.successes == 1


@virtual_time
async def test_a_breaker_does_not_use_up_the_attempts_of_failback():
    harness = Harness("mem")
    cluster = rpcfw.ClusterOptions(breaker=lambda: ConsecutiveFailures(1))
    async with (
        Failback(attempts=5, every_s=0.01) as failback,
        rpcfw.connect(
            "mem://a", transports=harness.transports, middleware=[failback], cluster=cluster
        ) as client,
    ):
        await client.stub(Scripted).get(0)
        await asyncio.sleep(5)
        await harness.serve(Scripted(), listen="mem://a")
        await asyncio.sleep(10)
        assert failback.delivered == 1
    await harness.close()
