"""numpy arrays: layouts, checks against the annotation, invalid messages and copies."""

import dataclasses
import datetime
import subprocess
import sys
from collections.abc import AsyncIterator
from typing import Any, Literal

import msgspec
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray

import rpcfw
from rpcfw import InterfaceError
from rpcfw._core.codec import MessageError, json_encoder, plan_of, plan_of_arguments
from rpcfw._core.interface.versions.compatibility import compare
from rpcfw._core.method_codec import codec_of
from tests.core.codec.custom_samples import Open, comparable, echo_service, echoing

Points = np.ndarray[tuple[int, Literal[3]], np.dtype[np.float32]]
LARGE = np.arange(100_000, dtype=np.float64)
GRID = np.arange(20).reshape(4, 5)
LAYOUTS = {
    "three dimensions": np.arange(24, dtype=np.float16).reshape(2, 3, 4),
    "slice": GRID[1:3, 1:4],
    "strided vector": GRID[:, 1],
    "Fortran order": np.asfortranarray(GRID),
    "broadcast and reversed": np.broadcast_to(np.arange(5), (4, 5))[:, ::-1],
    "no dimensions": np.array(2.5),
    "empty": np.empty((0, 3), np.float32),
    "empty rows": np.empty((3, 0), np.uint8),
    "big-endian": GRID.astype(">i4"),
    "not finite": np.array([np.nan, -np.inf, -0.0]),
    "bool": GRID > 3,
    "complex": np.array([1 + 2j], np.complex64),
    "strings": np.array(["é", "two"]),
    "byte strings": np.array([b"a", b"bc"]),
    "nanoseconds": np.array(["2026-01-01T00:00:00.000000001", "NaT"], "M8[ns]"),
    "durations": np.array([3], "m8[5s]"),
    "large": LARGE,
    "large and transposed": LARGE.reshape(100, -1).T,
}


def joined(encoded):
    return bytearray(encoded if isinstance(encoded, bytes) else b"".join(encoded))


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_arrays_keep_dtype_and_shape_and_are_writable(scheme):
    async with echoing(np.ndarray, scheme) as (_, stub, _):
        for name, array in LAYOUTS.items():
            received = await stub.echo(array)
            assert comparable(received) == comparable(array), name
            assert (received.flags.writeable, received.flags.aligned) == (True, True), name


@pytest.mark.parametrize(
    ("declared", "array"),
    [
        (NDArray, np.ones(1, np.int8)),
        (NDArray[Any], np.ones(1, np.int8)),
        (NDArray[np.floating[Any]], np.ones(1, np.float16)),
        (NDArray[np.float32 | np.int8], np.ones(1, np.int8)),
        (NDArray[np.float32], np.ones(1, ">f4")),
        (NDArray[np.int64], np.ones(1, np.longlong)),
        (NDArray[np.longlong], np.ones(1, np.int64)),
        (NDArray[np.str_], np.array(["a"])),
        (NDArray[np.datetime64], np.array(["2026-01-01"], "M8[D]")),
        (Points, np.ones((2, 3), np.float32)),
        (np.ndarray[tuple[()], np.dtype[np.float64]], np.array(1.0)),
    ],
)
def test_matching_arrays_are_accepted(declared, array):
    plan = codec_of(rpcfw.spec_of(echo_service(declared)).methods["echo"]).result
    assert comparable(plan.decode(plan.encode(array))) == comparable(array)


@pytest.mark.parametrize(
    ("declared", "value", "message"),
    [
        (
            NDArray[np.float32],
            np.ones(1),
            "expected an array of float32, got float64; convert it with astype",
        ),
        (Points, np.ones(3, np.float32), r"expected an array of shape \(\*, 3\), got \(3,\)"),
        (Points, np.ones((3, 2), np.float32), r"expected an array of shape \(\*, 3\), got \(3, 2\)"),
        (np.ndarray, np.array(["a", None]), "arrays of dtype object cannot be sent"),
        (np.ndarray, np.zeros(1, [("a", "u4"), ("b", "S1")]), "cannot be sent"),
        (np.ndarray, np.array(["a"], np.dtypes.StringDType()), "cannot be sent"),
        (np.ndarray, np.ma.array([1, 2], mask=[0, 1]), "would lose its mask"),
        (np.ndarray, np.broadcast_to(0, (2**40,)), "send it in parts"),
        (np.ndarray, b"ab", "expected a numpy array, got bytes"),
    ],
)
def test_the_sender_rejects_other_values(declared, value, message):
    with pytest.raises(MessageError, match=message):
        plan_of(declared).encode(value)


@pytest.mark.parametrize(
    ("declared", "fields", "message"),
    [
        (NDArray[np.float32], ("<f8", [1], bytes(8)), "expected an array of float32, got float64"),
        (Points, ("<f4", [2], bytes(8)), "expected an array of shape"),
        (np.ndarray, ("|O", [1], bytes(8)), "unsupported dtype"),
        (np.ndarray, ("<M8[x]", [1], bytes(8)), "unsupported dtype"),
        (np.ndarray, ("<U0", [2**40], b""), "unsupported dtype"),
        (np.ndarray, ("<f4", [2**40, 2**40], bytes(4)), "bytes, got 4"),
        (np.ndarray, ("<f4", [-1, -1], bytes(4)), "invalid shape"),
        (np.ndarray, ("<f4", [1] * 65, bytes(4)), "invalid shape"),
        (np.ndarray, ("<f4", [2**20, 0], b""), "too large for an empty array"),
        (np.ndarray, ("<f4", [0, 2**40], b""), "too large for an empty array"),
        (np.ndarray, ("<U1", [1], b"\xff" * 4), "invalid Unicode"),
        (np.ndarray, ("<f4", [1]), "missing required field `data`"),
    ],
)
def test_the_receiver_rejects_invalid_arrays(declared, fields, message):
    with pytest.raises(msgspec.ValidationError, match=message):
        plan_of(declared).decode(
            msgspec.msgpack.encode(dict(zip(("dtype", "shape", "data"), fields, strict=False)))
        )


@pytest.mark.parametrize("scalar", [np.object_, np.void, object, datetime.date])
def test_annotations_of_object_arrays_are_rejected(scalar):
    with pytest.raises(InterfaceError, match=r"arrays of \w+ cannot be sent"):
        echo_service(list[NDArray[scalar]])


@pytest.mark.parametrize(
    ("declared", "text", "array"),
    [
        (np.ndarray, b"[[1,2]]", np.array([[1, 2]], np.int64)),
        (np.ndarray, b"[1.0,2.5]", np.array([1, 2.5])),
        (np.ndarray, b"true", np.array(True)),
        (np.ndarray, b'["a"]', np.array(["a"])),
        (NDArray[np.uint64], b"[18446744073709551615]", np.array([2**64 - 1], np.uint64)),
        (NDArray[np.datetime64], b'["2026-01-01T00:00:00.000000001","NaT"]', LAYOUTS["nanoseconds"]),
        (Points, b"[]", np.empty((0, 3), np.float32)),
    ],
)
def test_json_has_nested_lists(declared, text, array):
    assert comparable(plan_of(declared).json_decoder()(text)) == comparable(array)
    assert json_encoder(declared)(array) == text


@pytest.mark.parametrize(
    ("declared", "text", "message"),
    [
        (np.ndarray, b"[[1], [1, 2]]", "different lengths"),
        (np.ndarray, b"[1, [1]]", "got `int` and `list`"),
        (np.ndarray, b'[1, "2"]', "got `int` and `str`"),
        (NDArray[np.float32], b"[null]", "got `NoneType`"),
        (NDArray[np.int32], b"[1.5]", "got `float`"),
        (NDArray[np.uint8], b"[256]", "out of range for uint8"),
        (NDArray[np.float32], b"[1e300]", "out of range for float32"),
        (np.ndarray, b'["%s"%s]' % (b"a" * 10_000, b',""' * 10_000), "would take more than"),
    ],
    ids=range(8),
)
def test_invalid_lists_are_rejected(declared, text, message):
    with pytest.raises(MessageError, match=message):
        plan_of(declared).json_decoder()(text)


@pytest.mark.parametrize("name", ["not finite", "complex"])
def test_items_that_json_cannot_represent_are_rejected(name):
    class Holder(Open):
        array: np.ndarray

    for declared, value in ((np.ndarray, LAYOUTS[name]), (Holder, Holder(array=LAYOUTS[name]))):
        with pytest.raises(ValueError, match="JSON cannot represent"):
            json_encoder(declared)(value)
    with pytest.raises(TypeError, match=r"JSON cannot represent the items of ndarray\[complex64\]"):
        plan_of(NDArray[np.complex64]).json_decoder()


@dataclasses.dataclass
class Pair:
    name: str
    first: np.ndarray
    rest: list[np.ndarray]


class PairModel(Open):
    name: str
    first: np.ndarray
    rest: list[np.ndarray]
    unset: int = 0


@pytest.mark.parametrize("cls", [Pair, PairModel])
def test_large_arguments_are_not_copied(cls):
    odd = np.ones(70_001, np.uint8)
    for name in ("", "a", "abc"):
        value, plan = (
            cls(name=name, first=odd, rest=[LARGE, LARGE]),
            plan_of_arguments("f", [("v", cls, None)], None),
        )
        parts = plan.encode((value,))
        assert sum(np.shares_memory(np.frombuffer(part, np.uint8), LARGE) for part in parts) == 2
        message = joined(parts)
        (received,) = plan.decode(message)
        assert comparable(received) == comparable(value)
        assert all(np.shares_memory(each, np.frombuffer(message, np.uint8)) for each in received.rest)


def test_a_large_message_of_small_arrays_is_not_walked_in_python(monkeypatch):
    plan = plan_of(list[np.ndarray])
    message = plan.encode([np.ones(1000, np.uint8)] * 100)
    monkeypatch.setattr("rpcfw._core.codec.common.arrays.LAYOUTS", None)
    assert len(plan.decode(message)) == 100


def test_the_smallest_large_array_is_not_copied_at_the_end_of_a_message():
    plan = plan_of(tuple[str, np.ndarray])
    message = joined(plan.encode(("a" * 100_000, np.ones(64 * 1024, np.uint8))))
    _, received = plan.decode(message)
    assert np.shares_memory(received, np.frombuffer(message, np.uint8))


def test_results_that_are_being_sent_do_not_share_memory():
    array, plan, sent = np.zeros(1 << 20, np.uint8), plan_of(np.ndarray), []
    plan.encode(array)  # leaves a spare buffer
    for value in (1, 2, 3):
        array[:] = value
        sent.append(plan.encode(array))
    assert [set(plan.decode(joined(parts)).tolist()) for parts in sent] == [{1}, {2}, {3}]


async def test_a_large_result_is_a_view_of_the_receive_buffer():
    array = np.ones(1 << 20, np.float32)
    async with echoing(NDArray[np.float32]) as (_, stub, _):
        received = await stub.echo(array)
    assert not received.flags.owndata
    assert np.array_equal(received, array)


async def test_large_arrays_and_large_bytes_share_a_call():
    @rpcfw.service
    class Both:
        async def sizes(self, data: bytes, array: np.ndarray) -> tuple[int, float]:
            return len(data), float(array.sum())

    async with rpcfw.serve(Both()) as server, rpcfw.connect(server.endpoint) as client:
        for array in (LARGE, LARGE[:3]):
            assert await client.stub(Both).sizes(bytes(70_000), array) == (70_000, array.sum())


def test_a_receiver_without_an_array_annotation_gets_the_data():
    sent = joined(plan_of(tuple[np.ndarray, np.ndarray]).encode((LARGE, LARGE)))
    array, fields = plan_of(tuple[np.ndarray, Any]).decode(sent)
    assert array.tobytes() == fields["data"] == LARGE.tobytes()


def test_a_dict_in_place_of_the_declared_class_may_hold_a_large_array():
    plan = plan_of(Pair)
    assert np.array_equal(
        plan.decode(joined(plan.encode({"name": "", "first": LARGE, "rest": []}))).first, LARGE
    )


async def test_a_stream_may_reuse_its_array():
    @rpcfw.service
    class Frames:
        async def frames(self) -> AsyncIterator[np.ndarray]:
            frame = np.zeros(100_000)
            for number in range(3):
                frame[:] = number
                yield frame

    async with rpcfw.serve(Frames()) as server, rpcfw.connect(server.endpoint) as client:
        assert [set(frame) async for frame in client.stub(Frames).frames()] == [{0}, {1}, {2}]


def test_a_one_way_call_copies_its_array():
    @rpcfw.service
    class Sink:
        @rpcfw.method(oneway=True)
        async def put(self, array: np.ndarray) -> None: ...

    assert isinstance(codec_of(rpcfw.spec_of(Sink).methods["put"]).encode_call((LARGE,)), bytes)


def test_strict_models_and_field_serializers():
    class Scan(Open, strict=True):
        day: datetime.date
        pixels: NDArray[np.int64]

        @pydantic.field_serializer("pixels")
        def cropped(self, pixels):
            return pixels[:1].tolist()

    day, plan = datetime.date(2026, 1, 1), plan_of(Scan)
    scan, expected = Scan(day=day, pixels=np.array([1, 2])), Scan(day=day, pixels=np.array([1]))
    assert comparable(plan.decode(plan.encode(scan))) == comparable(expected)
    assert comparable(plan.json_decoder()(json_encoder(Scan)(scan))) == comparable(expected)


def test_changing_the_dtype_is_reported():
    old, new = (rpcfw.spec_of(echo_service(NDArray[scalar])).schema for scalar in (np.float32, np.float64))
    change = compare(old, new)[0]
    assert (change.warning, change.kind) == (True, "custom type changed")
    assert "ndarray[float32]" in change.message


@pytest.mark.slow
def test_rpcfw_does_not_import_numpy():
    script = "import sys, rpcfw.http, rpcfw.grpc; print('numpy' in sys.modules)"
    assert (
        subprocess.run([sys.executable, "-c", script], capture_output=True, check=True).stdout.strip()
        == b"False"
    )
