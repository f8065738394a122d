"""Custom types, and a service that echoes any type, for the tests of custom types and arrays."""

import contextlib
import dataclasses
from collections.abc import AsyncIterator
from typing import Annotated

import numpy as np
import pydantic
from pydantic_core import core_schema

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.http import Http


class Value:
    def __init__(self, *parts):
        self.parts = parts

    def __eq__(self, other):
        return type(other) is type(self) and other.parts == self.parts

    def __hash__(self):
        return hash(self.parts)

    def __repr__(self):
        return f"{type(self).__name__}{self.parts}"


class Money(Value):
    pass


class Blob(Value):
    pass


class Sku(str):
    __slots__ = ()


@dataclasses.dataclass
class MoneyFields:
    cents: Annotated[int, pydantic.Field(ge=0)]
    currency: str


def decode_money(fields):
    return Money(fields.cents, {"EUR": "EUR"}[fields.currency])


rpcfw.register_type(Money, MoneyFields, encode=lambda money: MoneyFields(*money.parts), decode=decode_money)
rpcfw.register_type(Blob, bytes, encode=lambda blob: blob.parts[0], decode=Blob)
rpcfw.register_type(Sku, int, encode=int, decode=Sku)


class ObjectId(Value):
    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        from_text = core_schema.no_info_after_validator_function(cls, core_schema.str_schema(min_length=2))
        return core_schema.json_or_python_schema(
            from_text,
            core_schema.union_schema([core_schema.is_instance_schema(cls), from_text]),
            serialization=core_schema.plain_serializer_function_ser_schema(
                lambda value: value.parts[0], return_schema=core_schema.str_schema(), when_used="json"
            ),
        )


Floats = Annotated[
    np.ndarray,
    pydantic.PlainValidator(np.asarray),
    pydantic.PlainSerializer(lambda array: array.tolist(), return_type=list[float]),
]


class Open(pydantic.BaseModel, arbitrary_types_allowed=True):
    pass


def echo_service(declared):
    @rpcfw.service("test.Echo")
    class Echo:
        async def echo(self, value: declared, other: int = 0) -> declared:
            return value

        async def each(self, values: AsyncIterator[declared]) -> AsyncIterator[declared]:
            async for value in values:
                yield value

    return Echo


@contextlib.asynccontextmanager
async def echoing(declared, scheme="tcp"):
    """Yield the service class, a stub that uses the given protocol, and the server."""
    service = echo_service(declared)
    async with rpcfw.serve(service(), protocols=[Http(), Grpc()]) as server:
        address = f"{scheme}://{str(server.endpoint).partition('://')[2]}"
        async with rpcfw.connect(address) as client:
            yield service, client.stub(service), server


def comparable(value):
    """Return a value in which arrays can be compared with `==`, including their dtype and shape."""
    if isinstance(value, np.ndarray):
        return value.dtype.str, value.shape, value.tobytes()
    if dataclasses.is_dataclass(value) or isinstance(value, pydantic.BaseModel):
        return type(value), comparable(vars(value))
    if hasattr(value, "__struct_fields__"):
        return type(value), [comparable(getattr(value, name)) for name in value.__struct_fields__]
    if isinstance(value, dict):
        return {key: comparable(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return type(value), [*map(comparable, value)]
    return type(value), value
