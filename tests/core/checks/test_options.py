"""Limits from a configuration: a wrong one is named at once, and one that is only spelt otherwise works."""

import math

import pytest

import rpcfw
from rpcfw import ConnectionLimits, ConnectionOptions, Limits


@pytest.mark.parametrize(
    ("cls", "given", "said"),
    [
        (Limits, {"connection": {"max_streams": 5}}, r"use ConnectionLimits\(max_streams=5\)"),
        (ConnectionOptions, {"settings": {"max_streams": 5}}, r"settings=.* use ConnectionLimits\("),
        (Limits, {"max_memory_bytes": "1e9"}, "max_memory_bytes='1e9' is a string"),
        (Limits, {"idle_s": "60"}, "idle_s='60' is a string, not a number; use 60 instead"),
        (ConnectionOptions, {"keepalive_s": "60"}, "keepalive_s='60' is a string"),
        (Limits, {"max_running": None}, "max_running=None is not a number"),
        (Limits, {"threads": -1}, "threads must be non-negative, got -1"),
        (ConnectionOptions, {"pool_size": 0}, "pool_size must be at least 1, got 0"),
        (Limits, {"stall_s": math.nan}, "stall_s must be non-negative, got nan"),
        (ConnectionLimits, {"max_streams": "5"}, "max_streams='5' is a string"),
        (
            ConnectionLimits,
            {"max_frame_bytes": 100},
            "max_frame_bytes must be an integer between 16,384 .* got 100",
        ),
        (
            ConnectionLimits,
            {"max_message_bytes": 1 << 40},
            "max_message_bytes must be an integer .* got 1099511627776",
        ),
    ],
)
def test_a_wrong_limit_is_named(cls, given, said):
    with pytest.raises((TypeError, ValueError), match=said):
        cls(**given)


@rpcfw.service("tests.Scale")
class Scale:
    async def weigh(self, data: bytes) -> int:
        return len(data)


@pytest.mark.both_loops
async def test_counts_accept_floats_and_infinity_and_times_accept_none():
    sizes = ConnectionLimits(max_message_bytes=160e6, max_streams=math.inf)
    never = dict.fromkeys(["handshake_timeout_s", "keepalive_timeout_s", "idle_s"])
    limits = Limits(max_running=math.inf, max_memory_bytes=1e9, connection=sizes, stall_s=None, **never)
    async with (
        rpcfw.serve(Scale(), limits=limits) as server,
        rpcfw.connect(server.endpoint, options=ConnectionOptions(pool_size=2.0, **never)) as client,
    ):
        assert await client.stub(Scale).weigh(bytes(20_000_000)) == 20_000_000


@rpcfw.service("tests.Mill")
class Mill:
    def grind(self) -> int:
        return 1


async def test_none_leaves_pools_to_their_executors_and_puts_no_limit_on_connections_and_pings():
    limits = Limits(threads=None, processes=None, max_connections=None, min_ping_interval_s=None)
    assert limits.min_ping_interval_s == 0
    async with rpcfw.serve(Mill(), limits=limits) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Mill).grind() == 1
