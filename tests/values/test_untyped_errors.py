"""An `Any` field of a declared error may hold a class whose annotations cannot be resolved."""

import dataclasses
from typing import Any

import msgspec
import pydantic
import pytest

import rpcfw
from rpcfw._core.method_codec import ErrorCodec
from tests.server.test_results import call

HOLDERS = [
    dataclasses.make_dataclass("Dataclass", [("value", "Undefined")]),
    msgspec.defstruct("Struct", [("value", "Undefined")]),
]


class Rejected(rpcfw.ServiceError):
    detail: Any


class Account(pydantic.BaseModel):
    password: str = pydantic.Field(exclude=True)


@pytest.mark.parametrize("holder", HOLDERS)
async def test_the_error_reaches_the_caller(holder):
    @rpcfw.service("Shop")
    class Shop:
        @rpcfw.method(raises=[Rejected])
        async def run(self) -> None:
            raise Rejected(holder("sold out"))

    for scheme in ("tcp", "grpc"):
        with pytest.raises(Rejected) as raised:
            await call(Shop(), scheme)
        assert raised.value.detail == {"value": "sold out"}
    assert "sold out" in str(await call(Shop(), "http"))


@pytest.mark.parametrize("holder", HOLDERS)
def test_the_message_is_only_withheld_for_an_excluded_field(holder):
    codec = ErrorCodec(Rejected)
    assert "sold out" in codec.text(Rejected(holder("sold out")))
    assert codec.text(Rejected(holder(Account(password="secret")))) == ""
