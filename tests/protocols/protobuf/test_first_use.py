"""A method's functions are built on first use, and then nothing stands between them and their callers."""

import pydantic
import pytest

import rpcfw
from rpcfw._protocols.protobuf import method
from rpcfw._protocols.protobuf.method import ProtoMethod


class Item(pydantic.BaseModel):
    name: str = "tea"


@rpcfw.service("test.Items")
class Items:
    async def get(self, number: int) -> Item: ...


@pytest.fixture
def built(monkeypatch):
    """The codecs that have been built so far."""
    codecs, build = [], method.message_codec

    def record(*arguments):
        codecs.append(build(*arguments))
        return codecs[-1]

    monkeypatch.setattr(method, "message_codec", record)
    return codecs


def test_the_first_call_replaces_the_placeholder(built):
    codec = ProtoMethod(rpcfw.spec_of(Items).methods["get"])
    assert built == []
    placeholder = codec.decode_request
    assert placeholder(b"\x08\x07") == placeholder(b"\x08\x07") == (7,)
    assert built == [(codec.encode_request, codec.decode_request)]


def test_described_replies_have_functions_of_their_own():
    codec = ProtoMethod(rpcfw.spec_of(Items).methods["get"])
    assert codec.decode_result(codec.encode_result(Item())).model_fields_set == {"name"}
    described = codec.described
    assert described.decode_result(described.encode_result(Item())).model_fields_set == set()
