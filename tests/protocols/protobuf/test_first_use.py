"""A method's functions are built on first use, and then nothing stands between them and their callers."""

import os
import subprocess
import sys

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


RACING_THREADS = """
import concurrent.futures, dataclasses, sys, threading
import rpcfw
from rpcfw._protocols.protobuf.method import proto_method

@dataclasses.dataclass
class Tree:
    size: int
    branches: "dict[str, Tree]"

tree = Tree(0, {"a": Tree(0, {})})
barrier = threading.Barrier(4)
sys.setswitchinterval(1e-5)

def call(codec):
    barrier.wait()
    assert codec.decode_request(codec.encode_request((tree,))) == (tree,)
    assert codec.decode_result(codec.encode_result(tree)) == tree

with concurrent.futures.ThreadPoolExecutor(4) as pool:
    for _ in range(25):
        @rpcfw.service("Trees")
        class Trees:
            async def echo(self, tree: Tree) -> Tree: ...

        list(pool.map(call, [proto_method(rpcfw.spec_of(Trees).methods["echo"])] * 4))
"""


def test_threads_can_make_their_first_calls_at_once_with_protobuf_in_pure_python():
    environment = {**os.environ, "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"}
    subprocess.run([sys.executable, "-c", RACING_THREADS], env=environment, check=True)
