"""Large bodies: receive buffers, zero-copy delivery and memory accounting."""

from __future__ import annotations

import gc
import random
import sys
import tracemalloc
import types
from typing import Any

import msgpack
import pytest

from rpcfw._core.budget import Budget
from rpcfw._core.limits import ConnectionLimits
from rpcfw._protocols.native.wire import large
from rpcfw._protocols.native.wire.frames import (
    CHUNK,
    CREDIT,
    END,
    ERROR,
    ITEMS,
    METADATA,
    PARTED,
    PING,
    REPLY,
    REQUEST,
    RESET,
    UNALLOCATED,
    UNKEPT,
    Frame,
    frame,
)
from rpcfw._protocols.native.wire.handshake import Hello
from rpcfw._protocols.native.wire.large import LargeBody, binary_start
from rpcfw._protocols.native.wire.reader import SCRATCH_BYTES, FrameReader

MB = 1_000_000
LIMIT = 262_144


def made(
    budget: Budget | None = None, *, parts: bool = True, max_hello_bytes: int | None = None
) -> FrameReader:
    reader = FrameReader(
        memoryview(bytearray(SCRATCH_BYTES)),
        max_frame_bytes=LIMIT,
        max_message_bytes=16 * MB,
        max_assemblies=8,
        budget=budget or Budget(1 << 30),
        max_hello_bytes=max_hello_bytes,
    )
    reader.parts = parts
    assert len(reader.feed(Hello(ConnectionLimits()).pack())) == 1
    return reader


def message(kind: int, flags: int, stream: int, body: bytes, size: int = LIMIT) -> list[bytes]:
    """The frames of a message, each of at most `size` bytes."""
    pieces = [body[at : at + size] for at in range(0, len(body), size)] or [b""]
    chunks = [frame(CHUNK, 0, 0, stream, len(body), piece) for piece in pieces[:-1]]
    return [*chunks, frame(kind, flags, 1, stream, 0, pieces[-1])]


class Listener:
    """Takes frames as a connection does, with the heads of those in parts."""

    def __init__(self, reader: FrameReader) -> None:
        self.reader = reader
        self.frames: list[Frame] = []
        self.parted = 0

    def __getitem__(self, kind: int, /) -> Any:
        def take(flags: int, method: int, stream: int, extra: int, body: bytes | memoryview) -> None:
            if flags & PARTED:
                self.parted += 1
                flags, body = flags & ~PARTED, self.reader.head + body
            self.frames.append((kind, flags, method, stream, extra, bytes(body)))

        return take

    def hear(self, data: bytes, sizes: list[int]) -> None:
        """Read the data as sockets give it, in pieces of at most these sizes, over and over."""
        view, turn = memoryview(data), 0
        while view:
            size = min(len(self.reader.target()), len(view), sizes[turn % len(sizes)])
            self.reader.target()[:size] = view[:size]
            self.reader.received(size, self)
            view, turn = view[size:], turn + 1


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (bytes(MB), 5),
        ({"data": bytes(MB)}, 11),
        ({"name": "a", "data": bytes(MB)}, 18),
        ({"data": bytes(MB), "name": "a"}, 0),  # something comes after it
        ({"of": {"data": bytes(MB)}}, 0),  # it lies deeper
        ([bytes(MB)], 0),
        ("x" * MB, 0),
        ({"data": "\u00c6" * MB}, 0),
    ],
)
def test_a_binary_value_is_found_only_where_it_ends_the_message(value: object, expected: int) -> None:
    packed: bytes = msgpack.packb(value)
    assert binary_start(packed[:4096], len(packed)) == expected


def test_a_value_that_resembles_a_binary_header_is_not_mistaken_for_one() -> None:
    size = MB
    lookalike = b"\xc6" + (size - 16).to_bytes(4, "big")
    body = b"\x81\xa1k\xda\x10\x00" + b"....." + lookalike  # within a text
    assert binary_start(body, size) == 0
    assert binary_start(b"\xc6\x00", 7) == 0  # cut short
    assert binary_start(b"", 100_000) == 0


@pytest.mark.parametrize(
    "size", [100_000, MB, 4 * LIMIT]
)  # in one frame, in chunks, with a last one of five bytes
def test_the_bytes_of_a_reply_are_those_it_was_read_into(size: int) -> None:
    payload = random.Random(1).randbytes(size)
    reader = made()
    reader.feed(
        b"".join(message(REPLY, END, 1, bytes(size + 5)))
    )  # skip the first, which gets memory immediately and warms up the allocator
    kept: list[Any] = []
    data = b"".join(message(REPLY, END, 1, msgpack.packb(payload)))

    class Keep:
        def __getitem__(self, kind: int, /) -> Any:
            return lambda flags, method, stream, extra, body: kept.append((flags, reader.head, body.obj))

    def read(at: int) -> int:
        target = reader.target()
        size = min(len(target), len(data) - at)
        target[:size] = data[at : at + size]
        reader.received(size, Keep())  # `target` is still there, as it is while a loop reads
        return at + size

    at = 0
    tracemalloc.start()
    try:
        while at < len(data):
            at = read(at)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    ((flags, head, value),) = kept
    assert (flags, head) == (END | PARTED, b"\xc6" + size.to_bytes(4, "big"))
    assert type(value) is bytes
    assert value == payload
    assert peak < 1.3 * size + 3 * SCRATCH_BYTES, "it was copied"


def test_only_replies_and_requests_that_are_nothing_but_a_value_come_in_parts() -> None:
    body = msgpack.packb(bytes(MB))
    for kind, flags, parted in [
        (REPLY, END, 1),
        (REQUEST, END, 1),
        (ITEMS, 0, 0),
        (REPLY, END | METADATA, 0),
        (REPLY, END | ERROR, 0),
    ]:
        for size in (LIMIT, 200_000):
            listener = Listener(made())
            listener.hear(b"".join(message(ITEMS, 0, 2, body)), [SCRATCH_BYTES])  # earns memory at once
            listener.hear(
                b"".join(message(kind, flags, 1, body[:size] if size < LIMIT else body)), [SCRATCH_BYTES]
            )
            assert [(k, f) for k, f, *_ in listener.frames] == [(ITEMS, 0), (kind, flags)]
            assert listener.parted == (parted if size == LIMIT else 0)
    listener = Listener(made())
    whole: bytes = msgpack.packb(bytes(150_000))  # in one frame
    listener.hear(b"".join(message(REPLY, END, 1, whole)), [SCRATCH_BYTES])
    assert (listener.parted, listener.frames[0][5]) == (1, whole)


@pytest.mark.parametrize("seed", range(40))
def test_a_message_arrives_intact_however_it_is_split(seed: int) -> None:
    rng = random.Random(seed)
    queues: list[list[bytes]] = []
    sent: dict[int, tuple[int, bytes]] = {}
    for stream in range(1, 6):
        size = rng.choice([70_000, 150_000, 300_000, 600_000, LIMIT, 2 * LIMIT, 2 * LIMIT + 3])
        payload = rng.randbytes(size)
        body: bytes = msgpack.packb(
            rng.choice([payload, {"data": payload}, {"data": payload, "n": 1}, [payload]])
        )
        kind = rng.choice([REPLY, REQUEST, ITEMS])
        sent[stream] = (kind, body)
        queues.append(message(kind, 0, stream, body, rng.choice([LIMIT, 100_000, 20_000])))
    stray = [frame(PING, 0, 0, 0, 7), frame(CREDIT, 0, 0, 1, 9), frame(RESET, 0, 0, 99, 1, b"r" * 5000)]
    data = bytearray()
    while queues:
        queue = rng.choice(queues)
        data += queue.pop(0)
        if not queue:
            queues.remove(queue)
        if rng.random() < 0.3:
            data += rng.choice(stray)
    listener = Listener(made())
    listener.hear(bytes(data), [rng.choice([1 << 20, SCRATCH_BYTES, 5000, 999]) for _ in range(5)])
    assert listener.reader.error is None
    assert {s: (k, body) for k, _, _, s, _, body in listener.frames if k in (REPLY, REQUEST, ITEMS)} == sent
    assert listener.reader.budget.used == 0


def test_preallocated_memory_is_counted_at_once() -> None:
    budget = Budget(10 * MB)
    reader = made(budget)
    reader.feed(frame(CHUNK, 0, 0, 1, 500_000, bytes(100_000)))  # 64 KiB of it in the first read
    assert budget.used == 500_000
    reader.feed(frame(RESET, 0, 0, 1, 1))
    assert budget.used == 0


def test_memory_is_preallocated_for_a_peer_that_has_sent_as_much_before() -> None:
    budget = Budget(64 * MB)
    reader = made(budget)
    reader.feed(frame(CHUNK, 0, 0, 1, MB, bytes(1000)))
    assert budget.used == 1000
    reader.feed(frame(REQUEST, END, 1, 1, 0, bytes(100)))
    assert reader.error is not None  # it was not of the size announced, so it earned nothing
    reader = made(budget)
    reader.feed(b"".join(message(REQUEST, END, 1, bytes(MB))))
    reader.feed(frame(CHUNK, 0, 0, 2, MB, bytes(1000)))
    assert budget.used == MB
    reader.feed(frame(CHUNK, 0, 0, 3, MB + 1, bytes(1000)))
    assert budget.used == MB + 1000
    reader = made(budget := Budget(64 * MB))
    reader.feed(b"".join(message(REQUEST, END, 1, bytes(3 * MB))))
    reader.feed(frame(CHUNK, 0, 0, 2, 3 * MB, bytes(1000)))
    assert budget.used == 1000, "more than two megabytes at once"


def earned(budget: Budget, size: int, times: int = 1) -> FrameReader:
    """A reader that this many messages of this size have come to whole."""
    reader = made(budget)
    for _ in range(times):
        reader.feed(b"".join(message(REQUEST, END, 1, bytes(size))))
    assert (reader.error, budget.used) == (None, reader.budget.used)
    return reader


def test_total_preallocation_never_exceeds_the_bytes_that_the_peer_has_sent() -> None:
    size = 2 << 20
    for times, at_once in [(1, size), (2, 2 * size), (5, 2 * size)]:  # four megabytes are the most
        budget = Budget(1 << 30)
        reader = earned(budget, size, times)
        for stream in range(2, 10):
            reader.feed(frame(CHUNK, 0, 0, stream, size, b"x"))
        assert budget.used == at_once + 8 - at_once // size
        reader.feed(frame(RESET, 0, 0, 2, 1))  # releases that stream's memory
        reader.feed(frame(CHUNK, 0, 0, 10, size, b"x"))
        assert budget.used == at_once + 8 - at_once // size
        reader.close()
        assert budget.used == 0


def test_messages_one_after_the_other_each_get_their_memory_at_once() -> None:
    budget = Budget(64 * MB)
    reader = earned(budget, MB)
    for stream in range(2, 30):
        first, *rest = message(REQUEST, END, stream, bytes(MB))
        reader.feed(first)
        assert budget.used == MB
        assert len(reader.feed(b"".join(rest))) == 1
        assert budget.used == 0


def test_however_many_peers_stop_half_way_most_of_the_budget_is_left() -> None:
    size, budget = 2 << 20, Budget(32 << 20)
    readers = [earned(budget, size, 2) for _ in range(20)]
    for reader in readers:
        for stream in range(2, 10):
            reader.feed(frame(CHUNK, 0, 0, stream, size, b"x"))
    assert budget.used <= budget.limit // 4 + 20 * 8
    honest = made(budget)
    (read,) = honest.feed(b"".join(message(REQUEST, END, 1, bytes(16 * MB))))
    assert not read[1] & UNKEPT, "nothing was left for it"
    for reader in readers:
        reader.close()
    assert budget.used == 0


def test_a_new_peer_is_allocated_a_small_multiple_of_the_bytes_it_has_sent() -> None:
    budget = Budget(1 << 30)
    reader = made(budget)
    data = frame(CHUNK, 0, 0, 1, 2_090_000, bytes(65_504))
    for stream in range(1, 9):
        reader.feed(frame(CHUNK, 0, 0, stream, 2_090_000, bytes(65_504)))
        assert budget.used <= 8 * stream * len(data)
    reader = made(budget := Budget(1 << 30))
    for stream in range(1, 9):
        reader.feed(frame(CHUNK, 0, 0, stream, 500_000, bytes(65_504)))
    assert budget.used == 500_000 + 7 * 65_504, "one at a time"


def test_a_frame_on_its_way_counts_while_its_memory_is_taken() -> None:
    body = bytes(200_000)
    data = frame(REQUEST, END, 1, 1, 0, body)
    for end in ("it came whole", "the connection closed"):
        budget = Budget(64 * MB)
        reader = made(budget)
        reader.feed(data[:100_000])
        assert budget.used == len(body)
        if end == "it came whole":
            seen: list[int] = []

            class Count:
                def __getitem__(self, kind: int, /) -> Any:
                    return lambda *fields: seen.append(budget.used)  # noqa: B023 - of this turn

            rest = data[100_000:]
            while rest:
                target = reader.target()
                size = min(len(target), len(rest))
                target[:size] = rest[:size]
                reader.received(size, Count())
                rest = rest[size:]
            assert seen == [0], "the handler counts the message again"
        else:
            reader.close()
        assert budget.used == 0


def test_a_frame_without_a_preallocation_allowance_grows_as_it_arrives() -> None:
    body = bytes(range(250)) * 1000
    data = frame(REQUEST, END, 1, 1, 0, body)
    stranger, budget = made(), Budget(4 * len(body) - 1)
    full, other = made(budget), made(budget)
    for reader, first in ((stranger, 8_300), (full, 65_000), (other, 65_000)):
        tracemalloc.start()
        try:
            assert not reader.feed(data[:first])
            taken, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert taken < len(body) // 2, "it was taken at once"
        assert reader.budget.used == 0
        ((*_, got),) = reader.feed(data[first:])
        assert got == body


def test_frames_half_way_on_many_connections_take_a_part_of_the_budget_together() -> None:
    budget = Budget(4 * MB)
    readers = [made(budget) for _ in range(50)]
    data = frame(REQUEST, END, 1, 1, 0, bytes(250_000))
    for reader in readers:
        reader.feed(data[:65_000])
    assert budget.used == MB
    for reader in readers:
        assert len(reader.feed(data[65_000:])) == 1
    assert budget.used == 0


def test_complete_large_frames_raise_the_preallocation_allowance() -> None:
    budget = Budget(64 * MB)
    reader = made(budget)
    data = frame(REQUEST, END, 1, 1, 0, bytes(200_000))
    reader.feed(data[:5000])
    assert budget.used == 0
    reader.feed(data[5000:])
    for _ in range(30):  # each message's memory is available to the next
        reader.feed(data[:5000])
        assert budget.used == 200_000
        assert len(reader.feed(data[5000:])) == 1
        assert budget.used == 0


def test_a_protocol_violation_releases_the_memory_of_partial_messages() -> None:
    budget = Budget(64 * MB)
    reader = earned(budget, MB)
    reader.feed(frame(CHUNK, 0, 0, 2, MB, b"x"))
    reader.feed(frame(CHUNK, 0, 0, 3, MB, b"x"))
    assert budget.used == MB + 1
    reader.feed(frame(CHUNK, 0, 0, 2, MB, bytes(LIMIT + 1)))
    assert reader.error is not None
    assert budget.used == 0


def test_a_peer_that_has_sent_little_gets_memory_only_for_received_bytes() -> None:
    budget = Budget(64 * MB)
    reader = made(budget)
    tracemalloc.start()
    try:
        for stream in range(1, 8):
            reader.feed(frame(CHUNK, 0, 0, stream, 8 * MB, bytes(1000)))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert budget.used == 7000
    assert peak < MB


def test_a_message_that_the_budget_cannot_hold_takes_none_of_its_memory() -> None:
    budget = Budget(500_000)
    reader = made(budget)
    tracemalloc.start()
    try:
        reader.feed(frame(CHUNK, 0, 0, 1, 510_000, bytes(100_000)))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert budget.used <= 100_000
    assert peak < 510_000


def test_a_body_in_parts_is_of_the_size_announced() -> None:
    body: bytes = msgpack.packb(bytes(100_000))
    large = LargeBody(len(body), body[:4096], preallocate=True, may_part=True)
    assert (len(large.view), large.preallocated_bytes) == (100_000, len(body))
    as_it_comes = LargeBody(len(body), body[:4096], preallocate=False, may_part=True)
    assert (len(as_it_comes.view), as_it_comes.preallocated_bytes) == (100_000, 0)


@pytest.mark.parametrize(
    ("value", "kind", "of_server", "parted"),
    [
        (bytes(9 * MB), REPLY, False, True),
        ({"name": "x", "data": bytes(9 * MB)}, REPLY, False, False),  # a message, which needs all of it
        ({"name": "x", "data": bytes(9 * MB)}, REQUEST, True, True),
    ],
)
def test_bytes_of_any_size_are_read_into_their_final_buffer(
    value: Any, kind: int, of_server: bool, parted: bool
) -> None:
    reader = made(max_hello_bytes=4096 if of_server else None)
    frames = [one for part in message(kind, END, 1, msgpack.packb(value)) for one in reader.feed(part)]
    ((_, flags, _, _, _, body),) = frames
    assert bool(flags & PARTED) == parted
    assert isinstance(body, memoryview)
    assert isinstance(body.obj, bytes) == parted


def test_a_message_for_which_the_system_has_no_memory_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(size: int) -> Any:
        raise MemoryError

    budget = Budget(1 << 30)
    reader = made(budget)
    with monkeypatch.context() as patched:
        patched.setattr(large, "_allocators", lambda: (refuse, refuse))
        frames = [
            one for part in message(REPLY, END, 1, msgpack.packb(bytes(MB))) for one in reader.feed(part)
        ]
    ((_, flags, _, stream, _, body),) = frames
    assert (flags, stream, body) == (END | UNKEPT, 1, UNALLOCATED)
    assert (budget.used, reader._early.taken) == (0, 0)
    (kept,) = (one for part in message(REPLY, END, 2, msgpack.packb(bytes(MB))) for one in reader.feed(part))
    assert len(kept[5]) == MB


@pytest.mark.slow
@pytest.mark.usefixtures("small_heap")
def test_collecting_a_half_filled_body_raises_no_error() -> None:
    complaints: list[object] = []
    usual, sys.unraisablehook = sys.unraisablehook, lambda found: complaints.append(found.exc_value)
    try:
        for _ in range(20):
            size = 100_005
            body = LargeBody(size, b"\xc6\x00\x01\x86\xa0", preallocate=True, may_part=True)
            assert body.head, "the body is not received in parts, so that this shows nothing"
            circle: list[object] = [body]
            circle.append(circle)
            del body, circle
            gc.collect()
    finally:
        sys.unraisablehook = usual
    assert complaints == []


def test_buffers_are_made_without_the_interpreters_own_functions_too(monkeypatch: pytest.MonkeyPatch) -> None:
    def received() -> list[Frame]:
        reader, body = made(), msgpack.packb(random.Random(1).randbytes(MB))
        frames = [part for _ in range(3) for part in message(REPLY, END, 1, body)]
        return [frame for part in frames for frame in reader.feed(part)]

    expected = received()
    for unusable in (None, types.SimpleNamespace()):  # cannot be imported, and has none of it
        with monkeypatch.context() as patch:
            patch.setitem(sys.modules, "ctypes", unusable)
            assert large._unfilled() is None
    with monkeypatch.context() as patch:
        patch.setattr(large, "_unfilled", lambda: None)
        large._allocators.cache_clear()
        assert large._allocators() == (bytes, bytearray)
        assert received() == expected
    large._allocators.cache_clear()


def test_memory_that_is_not_zeroed_has_the_size_asked_for() -> None:
    assert large._allocators() != (bytes, bytearray)
    new_bytes, new_bytearray = large._allocators()
    assert (type(new_bytes(MB)), len(new_bytes(MB))) == (bytes, MB)
    assert (type(new_bytearray(MB)), len(new_bytearray(MB))) == (bytearray, MB)
    with pytest.raises(MemoryError):
        new_bytes(sys.maxsize // 2)


@pytest.mark.parametrize(("begins", "size"), [(b"\xc6\x01\x00\x00", 65_541), (b"\xc6\xff\xff", 65_540)])
def test_a_partly_received_length_is_not_parsed(begins: bytes, size: int) -> None:
    body = begins + b"y" * (size - len(begins))
    assert binary_start(begins, size) == 0
    for cut in range(1, 8):
        whole = message(REPLY, END, 3, body)[0]
        listener = Listener(earned(Budget(1 << 30), MB))
        listener.hear(whole[: 16 + cut], [len(whole)])
        listener.hear(whole[16 + cut :] + frame(PING, 0, 0, 0, 9), [len(whole)])
        assert [heard[0] for heard in listener.frames] == [REPLY, PING]
        assert listener.frames[0][5] == body
