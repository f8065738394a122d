"""A required zero keeps its value over gRPC, even if the receiver's version of the field has a default."""

import dataclasses
import enum
from collections.abc import AsyncIterator
from typing import NamedTuple

import msgspec
import pydantic
import pytest
from google.protobuf.message_factory import GetMessageClass
from typing_extensions import TypedDict

import rpcfw
from rpcfw._core.codec import MessageTooLarge
from rpcfw._core.codec.limits.bounds import LIMITS
from rpcfw._core.interface import spec_of
from rpcfw._protocols.protobuf.descriptors import describe
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.grpc import Grpc


class Access(enum.Flag):
    READ = 1


def codec(declared):
    @rpcfw.service("Items")
    class Items:
        async def echo(self, value: declared) -> declared: ...

    return proto_method(spec_of(Items).methods["echo"])


def received(sent, read, value):
    """Return a value as it arrives in a request, and in replies with and without the fields of models."""
    sender = codec(sent)
    receiver = codec(read)
    (argument,) = receiver.decode_request(sender.encode_request((value,)))
    replies = [sender.encode_result(value), (sender.described or sender).encode_result(value)]
    return [argument, *map(receiver.decode_result, replies)]


def item(declared, *default):
    return dataclasses.make_dataclass("Item", [("count", declared, *default)])


@dataclasses.dataclass
class Plain:
    count: int


@dataclasses.dataclass
class Constrained:
    count: pydantic.NonNegativeInt


@pydantic.dataclasses.dataclass
class Validated:
    count: int


class Model(pydantic.BaseModel):
    count: int


class Struct(msgspec.Struct):
    count: int


class Row(NamedTuple):
    count: int


class Keys(TypedDict):
    count: int


@pytest.mark.parametrize("cls", [Plain, Constrained, Validated, Model, Struct, Row, Keys])
def test_a_zero_in_any_class_does_not_become_the_default(cls):
    newer = item(int, 5)
    assert received(cls, newer, cls(count=0)) == [newer(0)] * 3
    assert received(list[cls], list[newer], [cls(count=0)]) == [[newer(0)]] * 3
    assert received(dict[str, cls], dict[str, newer], {"a": cls(count=0)}) == [{"a": newer(0)}] * 3


@pytest.mark.parametrize("convert", [lambda value: value, dataclasses.asdict], ids=["instance", "dict"])
@pytest.mark.parametrize("default", [5, 0.5, True, "text", b"data", Access.READ])
def test_every_kind_of_zero_keeps_its_value(default, convert):
    cls = type(default)
    zero = cls(0) if cls is Access else cls()
    older = item(cls)
    for newer in item(cls, default), item(cls | None, None), older:
        assert received(older, newer, convert(older(zero))) == [newer(zero)] * 3


def test_a_zero_argument_or_result_does_not_become_none():
    assert received(int, int | None, 0) == [0] * 3


def test_other_programs_read_the_same_message_as_without_the_zero():
    method = codec(Plain)
    published, _ = describe(method.spec)
    assert not published.output_type.fields[0].has_presence
    reply = method.encode_result(Plain(0))
    cls = GetMessageClass(published.output_type)
    assert cls.FromString(reply) == cls()
    assert method.result_to_json(reply) == b"{}"


def test_a_zero_that_another_program_omits_is_still_read():
    assert codec(Plain).decode_result(b"") == Plain(0)


def test_an_unset_default_with_a_map_of_classes_stays_unset():
    class Stock(pydantic.BaseModel):
        items: dict[str, Plain] = {"tea": Plain(0)}

    stock = received(Stock, Stock, Stock())[-1]
    assert stock == Stock()
    assert stock.model_fields_set == set()


async def test_zeros_in_parameters_streams_and_errors_keep_their_values():
    raised = dataclasses.make_dataclass("SoldOut", [("left", int)], bases=(Exception,))
    expected = dataclasses.make_dataclass("SoldOut", [("left", int, 5)], bases=(Exception,))

    @rpcfw.service("Counter")
    class Newer:
        @rpcfw.method(raises=[raised])
        async def add(self, items: AsyncIterator[int], step: int = 5) -> AsyncIterator[str]:
            yield repr([step, *[each async for each in items]])
            raise raised(0)

    @rpcfw.service("Counter")
    class Older:
        @rpcfw.method(raises=[expected])
        async def add(self, items: AsyncIterator[int], step: int) -> AsyncIterator[str]:
            yield ""

    async def zeros():
        yield 0

    async with (
        rpcfw.serve(Newer(), protocols=[Grpc()]) as server,
        rpcfw.connect(f"grpc://127.0.0.1:{server.endpoint.port}") as client,
    ):
        replies = client.stub(Older).add(zeros(), 0)
        assert await anext(replies) == "[0, 0]"
        with pytest.raises(expected) as caught:
            await anext(replies)
    assert caught.value.left == 0


def test_a_zero_in_a_model_counts_as_one_value(monkeypatch):
    monkeypatch.setattr(LIMITS, "max_values", 70_000)
    wide = pydantic.create_model("Wide", **{f"field_{n}": (int, ...) for n in range(9)})
    method = codec(list[wide])
    row = method.encode_request(([wide(**dict.fromkeys(wide.model_fields, 0))],))  # ten values
    assert len(method.decode_request(row * 6999)[0]) == 6999
    with pytest.raises(MessageTooLarge, match="more than 70,000 values"):
        method.decode_request(row * 7001)


def test_a_list_of_zeros_without_their_fields_still_counts(monkeypatch):
    monkeypatch.setattr(LIMITS, "max_values", 70_000)
    method = codec(Model)
    request = GetMessageClass(method.descriptor.input_type)(value={"rpcfw_zero": [1] * 70_001})
    with pytest.raises(MessageTooLarge, match="more than 70,000 values"):
        method.decode_request(request.SerializeToString())
