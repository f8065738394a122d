"""The token bucket for connection attempts, and the order in which a client makes them."""

import asyncio

import pytest

from rpcfw import Endpoint
from rpcfw._client.cluster.pacing import BURST, Pacer, in_connection_order
from rpcfw.registry import Registration
from tests.support.virtual_time import virtual_time, wakeups_within

RATE_PER_S = 20


def submit(pacer, count):
    """Submit attempts, and return a list that has an item for each one that has started."""
    started = []

    def start():
        started.append(None)
        return True

    for _ in range(count):
        pacer.submit(start)
    return started


@pytest.mark.parametrize(("idle_s", "allowed"), [(1.01, RATE_PER_S), (3600, BURST)])
@virtual_time
async def test_an_idle_pacer_earns_attempts_up_to_one_burst(idle_s, allowed):
    pacer = Pacer(lambda: RATE_PER_S)
    await asyncio.sleep(60)
    assert len(submit(pacer, BURST)) == BURST
    await asyncio.sleep(idle_s)
    assert len(submit(pacer, 2 * BURST)) == allowed
    pacer.close()


@virtual_time
async def test_attempts_start_at_once_again_after_the_queue_has_emptied():
    pacer = Pacer(lambda: RATE_PER_S)
    submit(pacer, BURST + 1)
    await asyncio.sleep(1)
    assert submit(pacer, 1)


@virtual_time
async def test_an_attempt_that_is_no_longer_needed_uses_no_token():
    pacer = Pacer(lambda: RATE_PER_S)
    submit(pacer, BURST)
    cancelled = [asyncio.ensure_future(pacer.turn(0)) for _ in range(10)]
    await asyncio.sleep(0)
    for waiting in cancelled:
        waiting.cancel()
    started = submit(pacer, 10)
    await asyncio.sleep(2.5 / RATE_PER_S)
    assert len(started) == 2
    pacer.close()


@virtual_time
async def test_a_refund_allows_another_attempt():
    pacer = Pacer(lambda: RATE_PER_S)
    submit(pacer, BURST)
    pacer.refund()
    assert len(submit(pacer, 2)) == 1
    pacer.close()


@virtual_time
async def test_a_queue_is_remembered_after_it_has_emptied():
    pacer = Pacer(lambda: RATE_PER_S)
    submit(pacer, BURST)
    assert not pacer.had_queue(1)
    submit(pacer, 1)
    assert pacer.had_queue(0)
    await asyncio.sleep(0.5)
    assert pacer.had_queue(1)
    assert not pacer.had_queue(0.1)


@virtual_time
async def test_a_closed_pacer_has_no_queue_and_no_timer():
    pacer = Pacer(lambda: RATE_PER_S)
    submit(pacer, BURST + 1)
    pacer.close()
    assert not pacer.had_queue(0)
    assert await wakeups_within(60) == 0


@pytest.mark.parametrize("client_id", "abcd")
def test_one_node_of_each_kind_connects_first_and_those_with_weight_0_last_in_their_priority(client_id):
    kinds = [(priority, zone) for priority in (0, 1) for zone in ("eu", "us")]
    listed = [
        Registration(
            "s", Endpoint.parse(f"mem://{priority}{zone}{n}?zone={zone}&weight={weight}"), priority=priority
        )
        for priority, zone in kinds
        for n, weight in enumerate([0, 0, 100, 100])
    ]
    ordered = in_connection_order(listed, client_id, routers=())
    first, others = ordered[:4], ordered[4:]
    assert sorted((each.priority, each.endpoint.labels["zone"]) for each in first) == kinds
    assert [each.endpoint.weight for each in first] == [100] * 4
    weights = [100, 100, 0, 0, 0, 0]
    assert [(each.priority, each.endpoint.weight) for each in others] == [
        (priority, weight) for priority in (0, 1) for weight in weights
    ]
