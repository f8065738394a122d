"""The encoded message does not depend on how a model stores its fields, or on the size of the encoder's buffer."""

import pydantic
from google.protobuf.wrappers_pb2 import StringValue

import rpcfw
from tests.protocols.grpc.raw import codec_of


class Name(pydantic.BaseModel):
    first: str
    last: str


@rpcfw.service
class People:
    async def name(self) -> Name: ...

    async def biography(self) -> str: ...


def test_the_order_of_a_models_attributes_does_not_matter():
    codec = codec_of(People, "name")
    name = Name(first="Ada", last="Lovelace")
    expected = codec.encode_result(name)
    del name.first
    name.first = "Ada"
    assert list(vars(name)) == ["last", "first"]
    assert codec.encode_result(name) == expected


def test_a_string_of_any_length_is_encoded_as_by_protobuf():
    codec = codec_of(People, "biography")
    assert codec.encode_result("") == b"\n\x00"  # a required zero is written
    for length in (*range(1, 1000), 1_000_000):
        text = "x" * length
        assert codec.encode_result(text) == StringValue(value=text).SerializeToString()
