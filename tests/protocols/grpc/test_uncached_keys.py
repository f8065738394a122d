"""Over gRPC, a key that was chosen in rpcfw's client fails if no cache handles it. Other keys do not."""

import contextlib
import uuid

import pytest

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.middleware import IdempotencyCache, IdempotencyKeys, MemoryIdempotencyStore

KEY = str(uuid.uuid4())


@rpcfw.service
class Bank:
    payments = 0

    async def pay(self) -> int:
        self.payments += 1
        return self.payments

    @rpcfw.method(idempotent=True)
    async def count(self) -> int:
        return self.payments


@contextlib.asynccontextmanager
async def bank(metadata, middleware=()):
    async with (
        rpcfw.serve(Bank(), listen="grpc://127.0.0.1:0", protocols=[Grpc()], middleware=middleware) as server,
        rpcfw.connect(server.endpoint, middleware=[IdempotencyKeys()]) as client,
    ):
        yield rpcfw.with_options(client.stub(Bank), metadata=metadata)


@pytest.mark.parametrize("key", [KEY, uuid.UUID(KEY).bytes], ids=["text", "binary"])
async def test_a_chosen_key_needs_a_cache(key, caplog):
    async with bank({":key": key}) as stub:
        with pytest.raises(rpcfw.RpcError, match="no idempotency cache") as caught:
            await stub.pay()
        assert (caught.value.code, caught.value.executed) == (rpcfw.Code.FAILED_PRECONDITION, False)
        assert await stub.count() == 0
    async with bank({":key": key}, [IdempotencyCache(store=MemoryIdempotencyStore())]) as stub:
        assert [await stub.pay(), await stub.pay()] == [1, 1]


@pytest.mark.parametrize(
    "metadata", [{}, {"idempotency-key": KEY}, {"payment-id": KEY}], ids=lambda each: str([*each])
)
async def test_other_keys_need_no_cache(metadata, caplog):
    async with bank(metadata) as stub:
        assert await stub.pay() == 1
    assert all("cannot prevent duplicate" in each or "lock file" in each for each in caplog.messages)
