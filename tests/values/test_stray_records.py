"""An object with fields that was assigned to a field of another type, such as `str`, is not sent."""

import dataclasses
import logging
from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal, NamedTuple

import httpx
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, create_model
from typing_extensions import TypedDict

import rpcfw
from rpcfw._core.codec import MessageError, plan_of
from rpcfw._core.codec.plan import json_encoder
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.values.test_ignored_declarations import returning

pytestmark = pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")


class Account(BaseModel):
    password_hash: str = "5f4dcc3b"


@dataclasses.dataclass
class AccountDataclass:
    password_hash: str = "5f4dcc3b"


class AccountStruct(msgspec.Struct, gc=False):
    password_hash: str = "5f4dcc3b"


def encoders(declared):
    protobuf = proto_method(rpcfw.spec_of(type(returning(declared))).methods["me"])
    return [plan_of(declared).encode, json_encoder(declared), protobuf.encode_result]


def assert_rejected(declared, value):
    for encode in encoders(declared) * 2:  # the C extension only handles a model once it has been seen
        with pytest.raises(MessageError):
            encode(value)


def post_with(declared, author, **fields):
    model = create_model("Post", author=declared, **fields)
    return model.model_construct(author=author)


@pytest.mark.parametrize("stray", [Account(), AccountDataclass(), AccountStruct()], ids=type)
@pytest.mark.parametrize(
    "declared", [str, int | None, Literal["a"], pydantic.EmailStr, pydantic.IPvAnyAddress], ids=str
)
def test_a_scalar_field_of_a_model(declared, stray):
    post = post_with(declared, stray)
    assert_rejected(type(post), post)
    assert_rejected(list[type(post)], [post] * 40)


@pytest.mark.parametrize(
    ("declared", "value"),
    [(list[str], ["a", Account()]), (dict[str, str], {"a": Account()}), (dict[str, str], Account())],
)
def test_a_collection_of_scalars_in_a_model(declared, value):
    post = post_with(declared, value)
    assert_rejected(type(post), post)


@pytest.mark.parametrize(
    "other",
    [
        (Account, Account()),
        (Any, None),
        (str, Field("", exclude=True)),
        (Annotated[int, pydantic.PlainSerializer(int)], 0),
    ],
    ids=["the same class", "any", "excluded", "serializer"],
)
def test_the_other_fields_do_not_matter(other):
    post = post_with(str, Account(), other=other)
    assert_rejected(type(post), post)
    for field in (type(post), (type(post), Field(exclude_if=lambda _: False))):
        page = create_model("Page", post=field)
        assert_rejected(page, page(post=post))


def test_an_instance_of_a_subclass():
    base = create_model("Post", author=str)
    post = create_model("StoredPost", __base__=base, id=(int, 0)).model_construct(author=Account())
    assert_rejected(base, post)
    assert_rejected(list[base], [post] * 40)


@pytest.mark.parametrize(
    "cls",
    [
        dataclasses.make_dataclass("Post", [("author", str)]),
        msgspec.defstruct("Post", [("author", str)]),
        NamedTuple("Post", [("author", str)]),
        TypedDict("Post", {"author": str}),
    ],
)
def test_a_model_in_a_type_without_models(cls):
    assert_rejected(cls, cls(author=Account()))
    assert_rejected(list[str], [Account()])


async def test_the_call_fails_and_only_the_log_names_the_field(caplog):
    post = post_with(str, Account())

    @rpcfw.service("tests.Posts")
    class Posts:
        async def latest(self) -> type(post):
            return post

        async def watch(self) -> AsyncIterator[type(post)]:
            yield post

    async with rpcfw.serve(Posts(), protocols=[Http(), Grpc()]) as server:
        address = f"127.0.0.1:{server.endpoint.port}"
        for scheme in ("tcp", "grpc"):
            async with rpcfw.connect(f"{scheme}://{address}") as client:
                for call in (client.stub(Posts).latest(), anext(aiter(client.stub(Posts).watch()))):
                    with pytest.raises(rpcfw.RpcError) as raised:
                        await call
                    assert raised.value.code is rpcfw.Code.INTERNAL
        async with httpx.AsyncClient(verify=False) as web:
            reply = await web.post(f"http://{address}/tests.Posts/latest", json={})
    assert reply.status_code == 500
    assert "5f4dcc3b" not in reply.text
    errors = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert errors
    assert all("author" in caplog.handler.format(record) for record in errors)


class Point(NamedTuple):
    x: int
    y: int


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (str, None),
        (str, 5),
        (tuple[int, int], Point(1, 2)),
        (dict[str, Any], {"a": Account()}),
        (Annotated[str, pydantic.PlainSerializer(lambda _: "a name")], Account()),
        ((str, AccountDataclass()), AccountDataclass()),
    ],
)
def test_other_values_are_sent(declared, value):
    model = create_model("Post", author=declared)
    post = model() if isinstance(declared, tuple) else model.model_construct(author=value)
    for encode in encoders(model)[:2] * 2:
        assert b"author" in encode(post)


def test_a_stored_copy_is_not_checked():
    post = post_with(str, Account())
    for reveal in (False, True, False):
        assert b"5f4dcc3b" in plan_of(type(post), reveal=reveal, stored=True).encode(post)
