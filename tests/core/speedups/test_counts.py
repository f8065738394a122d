"""The compiled core counts a msgpack message as the pure-Python core does, so both reject the same messages."""

import random

import msgspec
import pytest

from rpcfw._core.codec.limits import msgpack as limits

SEED = 20_270_110
MESSAGE = msgspec.msgpack.encode(
    {
        "numbers": [0, -1, 200, -100, 40_000, -40_000, 2**31, 2**40, -(2**40), 0.5, None, True, *range(9)],
        "texts": ["", "a" * 31, "b" * 32, "c" * 256, b"\x91" * 20],
        "extensions": [msgspec.msgpack.Ext(1, b"\xdc" * size) for size in (1, 2, 3, 4, 8, 16, 256)],
        "map": {number: [[], {}] for number in range(16)},
    }
)


def assert_same_counts(data: bytes, max_containers: int = 1000) -> None:
    expected = limits._count_in_python(data, max_containers)
    assert limits.count_msgpack(data, max_containers) == expected, data


def test_each_first_byte_is_counted_alike_wherever_the_message_ends() -> None:
    for head in range(256):
        for rest in (b"\x00\x00\x00\x01" + b"\x91" * 32, b"\x01\x92\x93\x94\x95", b"\xff" * 9):
            for end in range(len(rest) + 1):
                assert_same_counts(bytes([head]) + rest[:end])


def test_corrupt_messages_are_counted_alike() -> None:
    rng = random.Random(SEED)
    for _ in range(1000):
        data = bytearray(MESSAGE)
        for _ in range(rng.randint(0, 3)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        assert_same_counts(bytes(data), rng.choice([1, 20, 1000, 10**30]))


def test_the_compiled_core_does_not_count_in_python(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[object] = []
    monkeypatch.setattr(limits, "_count_in_python", lambda *given: calls.append(given) or (0, 0))
    limits.count_msgpack(MESSAGE)
    assert len(calls) == (limits.records is None)


@pytest.mark.parametrize(
    "some", [b"", b"\x00", b"\xff", b"\x00\x01\x02\x04\x08", b"\xfe\xff\x00", bytes(range(256))]
)
def test_bytes_are_counted_at_any_length_and_offset(some: bytes) -> None:
    data = memoryview(random.Random(SEED).randbytes(300) + b"\xff" * 300)
    for size in range(len(data)):
        for part in (data[:size], data[size:]):
            assert limits._occurrences(part, some) == sum(map(bytes(part).count, some))
