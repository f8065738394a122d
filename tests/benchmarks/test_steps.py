"""Bytecodes of a call."""

from __future__ import annotations

from benchmarks.steps import IN_FLIGHT, count, table


async def test_both_sides_of_each_call_are_counted() -> None:
    steps = await count(nodes=2, calls=IN_FLIGHT)
    told = table(steps, IN_FLIGHT)
    for name in ("call_at_node", "PowerOfTwo.pick", "OrderBook.get_order"):
        assert f" {name}, " in told
