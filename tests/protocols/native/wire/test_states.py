"""The small states beside the reader: credit, heartbeat, ping guard, handshake, deadlines, metadata, errors."""

from __future__ import annotations

import math
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rpcfw._core.limits import MIN_FRAME_BYTES, ConnectionLimits
from rpcfw._protocols.native.wire.frames import (
    HEADER_BYTES,
    pack_error,
    seconds_of,
    split_metadata,
    ticks_of,
    unpack_error,
    with_metadata,
)
from rpcfw._protocols.native.wire.handshake import Hello, MethodEntry
from rpcfw._protocols.native.wire.liveness import Liveness, PingGuard, Verdict
from rpcfw._protocols.native.wire.window import ITEM_OVERHEAD, MAX_CREDIT, ReceiveWindow, SendWindow, cost_of
from rpcfw.errors import Code, Origin, ProtocolError, RpcError

# credit


def test_an_item_costs_its_bytes_and_sixty_four() -> None:
    assert ITEM_OVERHEAD == 64
    assert cost_of(100, 3) == 292


@given(st.lists(st.tuples(st.integers(0, 5000), st.integers(1, 64)), max_size=60), st.integers(1, 4000))
def test_sender_and_receiver_agree_on_the_credit_whatever_is_sent(
    batches: list[tuple[int, int]], size: int
) -> None:
    sender, receiver = SendWindow(size), ReceiveWindow(size)
    unread: list[int] = []
    for body_bytes, items in batches:
        while sender.credit <= 0:
            granted = receiver.consume(unread.pop(0))
            if granted:
                sender.grant(granted)
        cost = cost_of(body_bytes, items)
        sender.credit -= cost
        receiver.arrive(cost)
        unread.append(cost)
        assert sum(unread) <= size + max(cost_of(*batch) for batch in batches), "only one batch may overdraw"
        assert receiver.credit == sender.credit


def test_credit_may_be_overdrawn_once() -> None:
    window = ReceiveWindow(100)
    window.arrive(99)
    window.arrive(5000)
    with pytest.raises(ProtocolError, match="received 1 bytes after the 100-byte window was exhausted"):
        window.arrive(1)


def test_credit_is_granted_when_half_the_window_was_consumed() -> None:
    window = ReceiveWindow(100)
    window.arrive(80)
    assert [window.consume(cost) for cost in (30, 19, 1, 30)] == [0, 0, 50, 0]
    assert window.credit == 70


@pytest.mark.parametrize("credit", [0, MAX_CREDIT])
def test_an_empty_or_absurd_grant_is_a_violation(credit: int) -> None:
    with pytest.raises(ProtocolError, match="invalid flow control credit"):
        SendWindow(1).grant(credit)
    SendWindow(0).grant(MAX_CREDIT)


# heartbeat


def test_a_silent_peer_is_pinged_and_then_lost() -> None:
    liveness = Liveness(10, 3, now=100)
    assert liveness.next_check() == 110
    assert liveness.look(109) is Verdict.QUIET
    assert liveness.look(110) is Verdict.PING
    assert liveness.next_check() == 113
    assert liveness.look(112) is Verdict.QUIET
    assert liveness.look(113) is Verdict.LOST


def test_a_pause_of_this_side_is_not_taken_for_the_silence_of_the_peer() -> None:
    liveness = Liveness(10, 3, now=100)
    assert liveness.look(110) is Verdict.PING
    assert liveness.look(140) is Verdict.PING, "nothing could be heard meanwhile"
    liveness.heard(140.1)
    assert liveness.next_check() == 150.1
    assert liveness.look(151) is Verdict.PING
    assert liveness.look(154.1) is Verdict.LOST, "a little late is no pause"


def test_a_lost_peer_is_detected_even_if_the_local_loop_always_lags() -> None:
    liveness = Liveness(10, 3, now=100)
    now, verdicts = 110.0, []
    while Verdict.LOST not in verdicts:
        verdicts.append(liveness.look(now))
        now += 6
    assert verdicts == [Verdict.PING] * 4 + [Verdict.LOST]


def test_any_byte_is_a_sign_of_life_and_measures_the_round_trip() -> None:
    liveness = Liveness(10, 3, now=100)
    assert math.isnan(liveness.round_trip_s)
    liveness.heard(105)
    assert liveness.look(110) is Verdict.QUIET
    assert liveness.look(115) is Verdict.PING
    liveness.heard(116.5)
    assert liveness.round_trip_s == 1.5
    assert liveness.look(118) is Verdict.QUIET
    assert liveness.next_check() == 126.5


def test_a_check_exactly_at_the_scheduled_time_is_decisive() -> None:
    for number in range(1_000):  # at some of these, (now + interval) - now is less than the interval
        liveness = Liveness(15, 5, now=1_000 + 0.0123 * number)
        assert liveness.look(liveness.next_check()) is Verdict.PING
        assert liveness.look(liveness.next_check()) is Verdict.LOST


def test_without_an_interval_nothing_is_ever_pinged() -> None:
    liveness = Liveness(math.inf, 3, now=0)
    assert liveness.look(1e9) is Verdict.QUIET
    assert liveness.next_check() == math.inf


def test_ten_early_pings_are_tolerated_and_the_eleventh_is_not() -> None:
    guard = PingGuard(1.0)
    assert all(guard.ping(now=5.0) for _ in range(11))
    assert not guard.ping(now=5.5)


def test_a_timely_ping_resets_the_count_of_early_pings() -> None:
    guard = PingGuard(1.0, strikes=1)
    assert [guard.ping(now) for now in (0, 0.5, 1.5, 2.0, 2.1)] == [True, True, True, True, False]


# handshake


def _hello(**changes: Any) -> bytes:
    fields = msgpack.unpackb(Hello(ConnectionLimits()).pack()[HEADER_BYTES:])
    return bytes(msgpack.packb({**fields, **changes}))


def test_a_hello_carries_sizes_and_services_and_unknown_entries_are_ignored() -> None:
    hello = Hello(
        ConnectionLimits(max_streams=5, window_bytes=7),
        {"a.B": ("2.0", {"c": MethodEntry(65_535, "f" * 16)})},
    )
    assert Hello.unpack(hello.pack()[HEADER_BYTES:]) == hello
    assert Hello.unpack(_hello(new=[1, {"x": 2}])) == Hello(ConnectionLimits(window_bytes=262_144))


def test_positional_field_names_are_in_an_entry_that_older_peers_ignore() -> None:
    methods = {"c": MethodEntry(1, "f" * 16, "e" * 16), "d": MethodEntry(2, "f" * 16)}
    body = Hello(ConnectionLimits(), {"a.B": ("2.0", methods)}).pack()[HEADER_BYTES:]
    assert Hello.unpack(body).services["a.B"][1] == methods
    fields = msgpack.unpackb(body)
    assert fields["services"] == {"a.B": ["2.0", {"c": [1, "f" * 16], "d": [2, "f" * 16]}]}
    assert fields["places"] == {"a.B": {"c": "e" * 16}}


def test_a_hello_without_services_is_as_good_as_one_with_none() -> None:
    fields = msgpack.unpackb(_hello())
    del fields["services"]
    assert Hello.unpack(msgpack.packb(fields)).services == {}


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (b"", "failed to decode the handshake"),
        (b"\xc1", "failed to decode the handshake"),
        (b"\xc0", "failed to decode the handshake"),
        (b"\x90", "failed to decode the handshake"),
        (b"\x80", "KeyError 'version'"),
        (b"\x91" * 2000, "failed to decode the handshake"),
        (b"\xdf\xff\xff\xff\xff", "failed to decode the handshake"),
        (_hello(version=2), "unsupported protocol version: expected 1, got 2"),
        (_hello(version=[]), "version"),
        (_hello(max_streams=0), "max_streams must be an integer between 1 and 2,147,483,647, got 0"),
        (_hello(max_streams=True), "max_streams must be an integer between 1 and 2,147,483,647, got True"),
        (_hello(window_bytes=-1), "window_bytes must be an integer between 1 and 2,147,483,647, got -1"),
        (
            _hello(window_bytes=1 << 31),
            "window_bytes must be an integer between 1 and 2,147,483,647, got 2147483648",
        ),
        (
            _hello(max_frame_bytes=MIN_FRAME_BYTES - 1),
            "max_frame_bytes must be an integer between 16,384 and 2,147,483,647, got 16383",
        ),
        (_hello(services=7), "failed to decode the handshake"),
        (_hello(services={"a": 1}), "failed to decode the handshake"),
        (_hello(services={"a": ["1", {"m": [1]}]}), "failed to decode the handshake"),
        (_hello(services={"a": ["1", {"m": [0, "f"]}]}), "0 is not a valid method number"),
        (_hello(services={"a": ["1", {"m": [65_536, "f"]}]}), "65536 is not a valid method number"),
        (_hello(services={"a": ["1", {"m": [math.inf, "f"]}]}), "inf is not a valid method number"),
        (_hello(services={"a": ["1", {"m": ["x", "f"]}]}), "'x' is not a valid method number"),
    ],
)
def test_an_invalid_hello_is_rejected_with_the_reason(body: bytes, reason: str) -> None:
    with pytest.raises(ProtocolError) as refusal:
        Hello.unpack(body)
    assert reason in str(refusal.value)


@given(st.binary(max_size=200))
def test_parsing_a_hello_raises_no_unexpected_exception(body: bytes) -> None:
    with pytest.raises(ProtocolError):
        Hello.unpack(body)


# deadlines


@given(st.floats(0.0, 50_000.0))
def test_no_hop_adds_time(remaining_s: float) -> None:
    carried = seconds_of(ticks_of(remaining_s))
    assert carried <= max(remaining_s, 1e-5)
    assert carried > min(remaining_s, 42_949.0) - 2e-5


def test_ticks_are_ten_microseconds_rounded_down_and_none_is_zero() -> None:
    assert [ticks_of(s) for s in (1.0, 0.000_019, 0.0, 1e9, math.inf)] == [100_000, 1, 1, 0xFFFF_FFFF, 0]
    assert seconds_of(0) == math.inf


# metadata and errors


def test_metadata_precedes_the_rest_of_the_body() -> None:
    assert split_metadata(with_metadata(b"meta", b"rest"), 4) == (b"meta", b"rest")
    assert split_metadata(memoryview(with_metadata(b"", b"")), 0) == (b"", b"")


@pytest.mark.parametrize(
    ("body", "code", "reason"),
    [
        (b"\x01\0\0", Code.INVALID_ARGUMENT, "the 4-byte length prefix is missing"),
        (
            with_metadata(b"abc", b"")[:-1],
            Code.INVALID_ARGUMENT,
            "truncated metadata: expected 3 bytes, got 2",
        ),
        (
            b"\xff\xff\xff\xff",
            Code.RESOURCE_EXHAUSTED,
            "metadata is 4,294,967,295 bytes, which exceeds the limit of 100",
        ),
        (
            with_metadata(bytes(101), b""),
            Code.RESOURCE_EXHAUSTED,
            "metadata is 101 bytes, which exceeds the limit of 100",
        ),
    ],
)
def test_metadata_that_does_not_fit_rejects_its_call(body: bytes, code: Code, reason: str) -> None:
    with pytest.raises(RpcError) as refusal:
        split_metadata(body, 100)
    assert (refusal.value.code, refusal.value.executed) == (code, False)
    assert reason in refusal.value.message


def test_errors_travel_with_code_message_details_and_whether_they_ran() -> None:
    sent = RpcError(Code.ABORTED, "Größe", {"n": [1, None, {"x": 1.5}]}, executed=True)
    sent.remote_traceback = "trace"
    read = unpack_error(pack_error(sent))
    assert (read.code, read.message, read.details, read.executed) == (
        sent.code,
        sent.message,
        sent.details,
        True,
    )
    assert (read.origin, read.remote_traceback) == (Origin.REMOTE, "trace")


@pytest.mark.parametrize("details", [{"x": object()}, {"x": 1 << 70}, {"x": "\udc80"}, {"x": {1, 2}}])
def test_details_that_cannot_be_serialized_are_left_out_and_the_rest_arrives(details: dict[str, Any]) -> None:
    read = unpack_error(pack_error(RpcError(Code.ABORTED, "\udc80 why", details)))
    assert read.code is Code.ABORTED
    assert "why (its details cannot be serialized" in read.message


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc1",
        b"\x80",
        b"\x90",
        b"\x07",
        b"\x91" * 5000,
        b"\xdd\xff\xff\xff\xff",
        msgpack.packb({"code": 99, "message": "x"}),
        msgpack.packb({"code": [], "message": "x"}),
        msgpack.packb({"code": 5, "message": 5}),
        msgpack.packb({"code": 5}),
        msgpack.packb({"code": 5, "message": "x", "details": [1]}),
    ],
)
def test_an_unreadable_error_is_reported_as_unreadable(body: bytes) -> None:
    read = unpack_error(body)
    assert read.code is Code.INTERNAL
    assert read.message.startswith("failed to decode the peer's error reply: ")


@given(st.binary(max_size=100))
def test_no_error_raises_when_it_is_read(body: bytes) -> None:
    assert isinstance(unpack_error(body), RpcError)
