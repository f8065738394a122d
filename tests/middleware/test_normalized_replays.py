"""A replay is validated again. A validator may normalize it, but must not change its own output."""

import uuid
from decimal import Decimal
from typing import Annotated

import pydantic
import pytest

import rpcfw
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore
from rpcfw.testing.memory import in_memory


@pytest.fixture
def replies():
    async def first_and_replay(result):
        @rpcfw.service
        class Payments:
            async def pay(self) -> type(result):
                return result

        async with in_memory(
            Payments(), middleware=[IdempotencyCache(store=MemoryIdempotencyStore())]
        ) as client:
            payments = rpcfw.with_options(client.stub(Payments), metadata={":key": str(uuid.uuid4())})
            return await payments.pay(), await payments.pay()

    return first_and_replay


async def test_a_default_and_an_assigned_value_may_be_normalized(replies):
    class Receipt(pydantic.BaseModel):
        fee: Annotated[Decimal, pydantic.AfterValidator(lambda fee: round(fee, 2))] = Decimal(0)
        email: Annotated[str, pydantic.AfterValidator(str.lower)] = ""

    receipt = Receipt()
    receipt.email = "Ada@example.com"
    first, replay = await replies(receipt)
    assert first == replay == Receipt(email="ada@example.com")


@pytest.mark.parametrize("validator", [lambda fee: fee * 100, lambda _: uuid.uuid4().int % 2**60])
async def test_a_validator_that_changes_its_own_output_prevents_a_replay(replies, validator, caplog):
    class Receipt(pydantic.BaseModel):
        fee: Annotated[int, pydantic.AfterValidator(validator)]

    with pytest.raises(rpcfw.RpcError) as raised:
        await replies(Receipt(fee=1))
    assert raised.value.details == {"outcome": "unknown"}
    assert "changes fee" in caplog.text
