"""An error keeps its code and message, whatever its details are."""

import tracemalloc

import msgpack
import pytest

import rpcfw
from rpcfw import Code, Origin, RpcError
from rpcfw._protocols.native.wire.frames import unpack_error
from rpcfw.grpc import Grpc
from tests.support.harness import QUIET

KEPT = {
    "integer keys": {"short": {17: 2, -(2**63): {2**64 - 1: 1}}},
    "an integer key at the top": {17: 2},
    "other scalar keys": {"by": {None: 1, True: 2, 0.5: 3, b"x": 4}},
    "a long list": {"missing": list(range(100_000))},
}
DROPPED = {
    "a tuple as a key": {"seats": {(1, 2): "taken"}},
    "a key whose hash can be chosen": {"at": {msgpack.Timestamp(1, 2): 3}},
    "a large map": {"names": {str(number): 0 for number in range(10_001)}},
    "many integer keys": {"short": [dict.fromkeys(range(6_000))] * 2},
    "many rows": {"rows": [{"id": 1}] * 10_001},
}


@rpcfw.service
class Stock:
    async def reserve(self, kind: str) -> None:
        raise RpcError(Code.FAILED_PRECONDITION, "not enough stock", (KEPT | DROPPED)[kind])


async def received(kind, query=""):
    async with (
        rpcfw.serve(Stock(), protocols=[Grpc()], limits=QUIET) as server,
        rpcfw.connect(f"{server.endpoint.address}{query}") as client,
    ):
        with pytest.raises(RpcError) as caught:
            await client.stub(Stock).reserve(kind)
    error = caught.value
    assert (error.code, error.origin, error.executed) == (Code.FAILED_PRECONDITION, Origin.REMOTE, True)
    return error


@pytest.mark.parametrize("kind", KEPT)
async def test_safe_details_arrive_unchanged(kind):
    error = await received(kind)
    assert (error.message, error.details) == ("not enough stock", KEPT[kind])


@pytest.mark.parametrize("kind", DROPPED)
async def test_other_details_are_replaced_by_a_note(kind):
    error = await received(kind)
    assert error.message.startswith("not enough stock (its details cannot be decoded: ")
    assert error.details == {}


@pytest.mark.parametrize("kind", KEPT | DROPPED)
async def test_grpc_keeps_the_code_and_message(kind):
    assert (await received(kind, "?protocol=grpc")).message.startswith("not enough stock")


def test_no_memory_is_allocated_for_items_that_are_only_announced():
    announced = b"\xdd\x00\x01\x00\x00" * 100
    body = b"\x83\xa4code\x05\xa7message\xa1x\xa7details\x81\xa1x" + announced + bytes(70_000)
    tracemalloc.start()
    try:
        assert unpack_error(body).code is Code.INTERNAL
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()
