"""Untagged unions in the tools that only know a service's schema."""

from __future__ import annotations

import asyncio
import datetime
import json
import uuid
from collections.abc import AsyncIterator

import pydantic
import pytest
from typing_extensions import TypeAliasType

import rpcfw
from rpcfw._cli.console.forms import arguments_of
from rpcfw._cli.values import ValueProblem
from rpcfw.generic import GenericError, GenericStub, generic_stub
from tests.cli.conftest import Rpcfw

KEY = uuid.UUID(int=1)
Tree = TypeAliasType("Tree", "str | uuid.UUID | list[Tree]")


class Cat(pydantic.BaseModel):
    name: str


class Dog(pydantic.BaseModel):
    name: str
    nap: datetime.timedelta


class Email(pydantic.BaseModel):
    to: str = pydantic.Field(pattern="@")
    key: int | str | uuid.UUID = 0


class Phone(pydantic.BaseModel):
    to: str
    key: int | str | uuid.UUID = 0


class Form(pydantic.BaseModel):
    pet: Cat | Dog | None = None
    contact: Email | Phone | None = None
    data: str | bytes = ""
    day: datetime.datetime | datetime.date | None = None
    tree: Tree = ""


class Lost(rpcfw.ServiceError):
    key: str | uuid.UUID


@rpcfw.service("zoo.Zoo")
class Zoo:
    async def fill(self, form: Form) -> list[str]:
        return [repr(getattr(form, name)) for name in form.model_fields_set]

    async def find(self, key: str | uuid.UUID) -> list[str]:
        return [repr(key)]

    async def adopt(self, pet: Cat | Dog) -> Cat | Dog:
        return pet

    @rpcfw.method(raises=[Lost])
    async def watch(self) -> AsyncIterator[Form]:
        yield Form(tree=["a", [KEY]])
        raise Lost(KEY)


@pytest.fixture
async def zoo() -> AsyncIterator[GenericStub]:
    async with rpcfw.serve(Zoo()) as server, rpcfw.connect(server.endpoint) as client:
        yield await generic_stub(client, "zoo.Zoo")


@pytest.fixture
async def endpoint() -> AsyncIterator[str]:
    async with rpcfw.serve(Zoo()) as server:
        yield str(server.endpoint)


async def received(zoo: GenericStub, method: str, **texts: str) -> object:
    """Submit a form of the console, and return the value that the server has received."""
    spec = zoo.method(method)
    (value,) = await zoo.call(method, **arguments_of(spec.schema, spec.definitions, texts))
    return value


async def test_text_reaches_the_member_that_it_matches(zoo: GenericStub) -> None:
    cases: list[tuple[object, object]] = [
        ({"pet": {"name": "a"}}, Cat(name="a")),
        ({"pet": {"name": "a", "nap": 1.5}}, Dog(name="a", nap=datetime.timedelta(seconds=1.5))),
        ({"contact": {"to": "a@b", "key": 1}}, Email(to="a@b", key=1)),
        ({"contact": {"to": "123", "key": 1}}, Phone(to="123", key=1)),
        ({"contact": {"$member": "Phone", "$value": {"to": "a@b"}}}, Phone(to="a@b")),
        ({"data": "text"}, "text"),
        ({"data": "base64:AAE="}, b"\0\1"),
        ({"day": "2026-01-31"}, datetime.date(2026, 1, 31)),
        ({"tree": ["a", ["b"]]}, ["a", ["b"]]),
    ]
    for form, expected in cases:
        assert await received(zoo, "fill", form=json.dumps(form)) == repr(expected)
    assert await received(zoo, "find", key="123") == "'123'"
    assert await received(zoo, "find", key=json.dumps({"$member": "uuid", "$value": str(KEY)})) == repr(KEY)


async def test_errors_refer_to_the_closest_member(zoo: GenericStub) -> None:
    with pytest.raises(ValueProblem, match="Dog has no field 'age'"):
        await received(zoo, "adopt", pet='{"name": "a", "nap": 1, "age": 2}')
    with pytest.raises(rpcfw.RpcError, match=r"pet\.nap"):
        await received(zoo, "adopt", pet='{"name": "a", "nap": "long"}')
    with pytest.raises(ValueProblem, match="no member 'Cow'; its members are Cat, Dog"):
        await received(zoo, "adopt", pet='{"$member": "Cow", "$value": {}}')


async def test_generic_replies_have_no_member_names(zoo: GenericStub) -> None:
    assert await zoo.call("adopt", pet={"name": "a", "nap": "PT1S"}) == {"name": "a", "nap": "PT1S"}
    forms = zoo.stream("watch")
    assert (await anext(forms))["tree"] == ["a", [str(KEY)]]
    with pytest.raises(GenericError) as raised:
        await anext(forms)
    assert vars(raised.value)["key"] == str(KEY)


async def test_call_prints_plain_json(rpcfw: Rpcfw, endpoint: str) -> None:
    done = await asyncio.to_thread(rpcfw, "call", endpoint, "zoo.Zoo.adopt", 'pet={"name": "a", "nap": 1}')
    assert json.loads(done.out) == {"name": "a", "nap": "PT1S"}
