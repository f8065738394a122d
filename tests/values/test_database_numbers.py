"""The numbers of databases and array libraries are converted to the declared `bool`, `int` or `float`."""

import dataclasses
import functools
from decimal import Decimal
from typing import NamedTuple, TypedDict

import msgspec
import numpy as np
import pytest

import rpcfw
from rpcfw._core.codec import plan_of
from rpcfw._core.codec.plan import json_encoder
from rpcfw._core.speedups import choice
from rpcfw._protocols.protobuf.method import proto_method


class Tensor:
    """Has the interface of a PyTorch scalar, whose dtype differs from numpy's."""

    dtype = object()

    def __float__(self):
        return 1.5

    def tolist(self):
        return 1.5


CONVERTED = [
    (Decimal("1.5"), 1.5),
    (np.float32(1.5), 1.5),
    (Tensor(), 1.5),
    (Decimal(3), 3),
    (Decimal(f"{2**60 + 1}.00"), 2**60 + 1),
    (np.float64(3), 3),
    (np.True_, 1),
    (1, True),
    (np.int8(0), False),
    (Decimal(1), True),
    (1.0, True),
]
NOT_INTEGERS = [Decimal("3.5"), 3.5, Decimal("NaN"), float("inf"), Decimal("1e999999999"), "many"]


@functools.cache
def protobuf_codec(declared):
    @rpcfw.service
    class Reports:
        async def get(self) -> declared: ...

    return proto_method(rpcfw.spec_of(Reports).methods["get"])


def in_protobuf(declared, value):
    codec = protobuf_codec(declared)
    return codec.decode_result(codec.encode_result(value))


def in_msgpack(declared, value):
    return plan_of(declared).decode(plan_of(declared).encode(value))


def in_json(declared, value):
    return msgspec.json.decode(json_encoder(declared)(value), type=declared)


@functools.cache
def report_of(declared):
    return dataclasses.make_dataclass("Report", [("value", declared)])


@pytest.mark.parametrize("send", [in_protobuf, in_msgpack, in_json])
@pytest.mark.parametrize(("number", "expected"), CONVERTED)
def test_a_number_is_converted_as_a_result_and_in_a_stand_in(send, number, expected):
    cls = type(expected)
    assert repr(send(cls, number)) == repr(expected)
    assert repr(send(cls | None, number)) == repr(expected)
    assert send(report_of(cls), {"value": number}).value == expected
    assert send(report_of(list[cls]), {"value": [number]}).value == [expected]


@pytest.mark.parametrize("send", [in_protobuf, in_msgpack, in_json])
@pytest.mark.parametrize(("number", "expected"), CONVERTED)
def test_a_number_is_converted_in_a_collection(send, number, expected):
    cls = type(expected)
    report = report_of(cls)
    assert send(list[cls], [number]) == [expected]
    assert send(dict[str, cls], {"a": number}) == {"a": expected}
    assert send(tuple[report, cls | None], (report(expected), number)) == (report(expected), expected)


@pytest.mark.parametrize("send", [in_protobuf, in_msgpack, in_json])
@pytest.mark.parametrize(("number", "expected"), CONVERTED)
def test_a_number_is_converted_in_an_instance(send, number, expected):
    cls = type(expected)
    report = report_of(cls)
    assert send(report, report(number)) == report(expected)
    assert send(list[report], [report(expected), report(number)]) == [report(expected)] * 2
    assert send(tuple[report, cls | None], (report(number), number)) == (report(expected), expected)
    nested = report_of(dict[str, list[cls]])
    assert send(nested, nested({"a": [number]})) == nested({"a": [expected]})


@pytest.mark.parametrize("send", [in_protobuf, in_msgpack, in_json])
@pytest.mark.parametrize(
    "define",
    [TypedDict, NamedTuple, msgspec.defstruct, functools.partial(dataclasses.make_dataclass, slots=True)],
)
def test_a_number_is_converted_in_each_kind_of_class(send, define):
    fields = {"mean": float, "exists": bool}
    report = define("Report", fields if define is TypedDict else [*fields.items()])
    row = dataclasses.make_dataclass("Row", fields)
    for create in (dict, row, report):
        value = create(mean=Decimal("1.5"), exists=1)
        assert repr(send(report, value)) == repr(report(mean=1.5, exists=True))
        assert repr(send(list[report], [value])) == repr([report(mean=1.5, exists=True)])


@pytest.mark.parametrize("define", [NamedTuple, msgspec.defstruct, dataclasses.make_dataclass])
def test_msgpack_converts_the_numbers_in_a_subclass(define):
    report = define("Report", [("mean", float)])

    class Detailed(report):
        pass

    for create in (report, Detailed):
        assert in_msgpack(list[report], [create(Decimal("1.5"))]) == [report(1.5)]


@pytest.mark.parametrize("send", [in_protobuf, in_msgpack, in_json])
@pytest.mark.parametrize("number", NOT_INTEGERS)
def test_a_number_is_never_rounded_to_an_integer(send, number):
    for declared, value in ((int, number), (list[int], [number])):
        with pytest.raises(ValueError, match=r"int|NaN"):
            send(declared, value)


@pytest.mark.parametrize("send", [in_protobuf, in_msgpack, in_json])
@pytest.mark.parametrize(("declared", "value"), [(bool, 0.5), (float, "1.5"), (int, np.timedelta64(1, "ns"))])
def test_another_kind_of_value_is_rejected(send, declared, value):
    with pytest.raises(ValueError, match=declared.__name__):
        send(declared, value)


@pytest.mark.parametrize("send", [in_protobuf, in_msgpack, in_json])
def test_only_the_protobuf_library_accepts_another_int_for_a_bool(send):
    # Without the C extension, nothing checks a result before the library does. Released programs may rely on that.
    if send is in_protobuf and choice.records is None:
        assert send(bool, 2) is True
    else:
        with pytest.raises(ValueError, match="bool"):
            send(bool, 2)


def test_protobuf_sends_another_int_as_true_in_a_collection_or_an_instance():
    report = report_of(bool)
    assert in_protobuf(list[bool], [2]) == [True]
    assert in_protobuf(report, report(2)).value is True
