"""An object with fields that was assigned to a field of another type, such as `str`, is not sent."""

import collections
import dataclasses
import decimal
import logging
import uuid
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
from rpcfw._core.codec.plan import json_encoder, plan_of_items
from rpcfw._core.method_codec import ErrorCodec
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.testing.memory import in_memory
from tests.values.test_ignored_declarations import returning, taking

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


STRAYS = pytest.mark.parametrize("stray", [Account(), AccountDataclass(), AccountStruct()], ids=type)
POSTS = pytest.mark.parametrize(
    "cls",
    [
        dataclasses.make_dataclass("Post", [("author", str)]),
        dataclasses.make_dataclass("SlotsPost", [("author", str)], slots=True),
        pydantic.dataclasses.dataclass(dataclasses.make_dataclass("PydanticPost", [("author", str)])),
        msgspec.defstruct("StructPost", [("author", str)]),
        msgspec.defstruct("ArrayPost", [("author", str)], array_like=True),
        NamedTuple("TuplePost", [("author", str)]),
        TypedDict("DictPost", {"author": str}),
    ],
    ids=lambda cls: cls.__name__,
)


def with_author(cls, author):
    if not dataclasses.is_dataclass(cls):
        return cls(author=author)
    post = cls(author="ann")
    post.author = author
    return post


def assert_rejected_natively(declared, value):
    for _ in range(2):
        with pytest.raises(MessageError, match="use one of its attributes"):
            plan_of(declared).encode(value)


@STRAYS
@POSTS
def test_a_scalar_field_of_another_class(cls, stray):
    post, good = with_author(cls, stray), with_author(cls, "ann")
    assert_rejected(cls, post)
    assert_rejected(list[cls], [good] * 40 + [post])
    assert_rejected(list[cls], collections.deque([post]))
    assert_rejected(dict[str, cls | None], {"a": None, "b": post})
    assert_rejected(tuple[cls, type(stray), Any], (post, stray, stray))
    if not issubclass(cls, msgspec.Struct):
        page = create_model("Page", post=cls)
        assert_rejected(page, page.model_construct(post=post))


@STRAYS
@POSTS
def test_a_value_that_is_reduced(cls, stray):
    post = with_author(cls, stray)
    page = dataclasses.make_dataclass("Page", [("post", cls), ("title", str)])
    stored = dataclasses.make_dataclass("StoredPage", [("id", int)], bases=(page,))
    assert_rejected(page, stored(post, "a", 1))
    assert_rejected(page, stored(with_author(cls, "ann"), stray, 1))
    assert_rejected(page, {"post": post, "title": "a"})
    assert_rejected(list[page], [{"post": post, "title": "a"}] * 40)


@STRAYS
def test_a_collection_of_scalars(stray):
    assert_rejected(list[str], ["a", stray])
    assert_rejected(list[str], collections.deque([stray]))
    assert_rejected(list[int], [1, stray])
    assert_rejected(dict[str, str], {"a": stray})
    assert_rejected(dict[str, list[str]] | None, {"a": [stray]})
    assert_rejected(tuple[int, str], (decimal.Decimal(1), stray))
    assert_rejected(tuple[str, Any], (stray, 1))


@STRAYS
def test_a_scalar_beside_a_declared_class(stray):
    both = dataclasses.make_dataclass("Both", [("owner", type(stray)), ("tags", list[str]), ("name", str)])
    assert_rejected(both, both(stray, [], stray))
    assert_rejected(both, both(stray, [stray], "a"))
    assert_rejected_natively(type(stray) | list[str], [stray])
    model = create_model("Pair", pair=tuple[Account, str])
    assert_rejected(model, model.model_construct(pair=(Account(), stray)))


def test_a_key():
    key = dataclasses.make_dataclass("Key", [("password_hash", str)], frozen=True)("5f4dcc3b")
    assert_rejected_natively(dict[str, int], {key: 1})
    assert_rejected_natively(dict[str, Any], {key: 1})
    assert_rejected_natively(dict[str, Account], {key: Account()})
    assert_rejected_natively(dict[str, Account], {key: {}})


@STRAYS
def test_a_stream_of_bytes(stray):
    encode = plan_of_items(bytes).encode
    for size in (0, 255, 256, 65_535, 65_536):
        assert encode(bytes(size)) == msgspec.msgpack.encode(bytes(size))
    assert msgspec.msgpack.decode(encode(bytearray(100_000))) == bytes(100_000)
    with pytest.raises(MessageError):
        encode(stray)


@STRAYS
def test_a_field_of_a_declared_error(stray):
    refused = dataclasses.make_dataclass("Refused", [("user", str)], bases=(Exception,))
    assert b"ann" in ErrorCodec(refused).encode(refused("ann"))
    with pytest.raises(MessageError, match="user"):
        ErrorCodec(refused).encode(refused(stray))


@POSTS
@pytest.mark.parametrize("author", ["ann", "é" * 5000, None, 5, 1.5, uuid.UUID(int=1)], ids=type)
def test_another_scalar_is_sent(cls, author):
    posts = [with_author(cls, author)] * 20
    assert plan_of(list[cls]).encode(posts) == msgspec.msgpack.encode(posts)


def test_plain_data_is_encoded_as_by_msgspec():
    deep = 1
    for _ in range(20):
        deep = {"a": [deep]}
    numbers = {str(number): number for number in range(-40, 70_000)}
    for part in ({}, {1: 2}, {"é": [b"a", True, None, 2**64 - 1]}, numbers, deep, (1, 2)):
        assert plan_of(dict[str, Any]).encode({"a": part}) == msgspec.msgpack.encode({"a": part})


def test_a_dataclass_with_computed_or_further_attributes():
    @dataclasses.dataclass
    class Post:
        author: str
        title: str = dataclasses.field(init=False, default="untitled")

    @dataclasses.dataclass
    class Note:
        author: str

    note = Note("ann")
    note.account = Account()
    for value in (Post("ann"), note):
        assert plan_of(type(value)).encode(value) == msgspec.msgpack.encode(value)
    assert_rejected(Post, Post(AccountDataclass()))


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


@pytest.mark.parametrize("many", [False, True])
@pytest.mark.parametrize("kind", ["parameter", "model"])
async def test_the_error_for_an_argument_does_not_quote_the_object(kind, many, caplog):
    account = dataclasses.make_dataclass("Account", ["password"])("hunter2")
    stray = [account] if many else account
    post = pydantic.create_model("Post", author=str)
    service = taking(str if kind == "parameter" else post)
    async with in_memory(service) as client:
        with pytest.raises(rpcfw.RpcError) as raised:
            await client.stub(type(service)).take(
                stray if kind == "parameter" else post.model_construct(author=stray)
            )
    assert raised.value.code is rpcfw.Code.INVALID_ARGUMENT
    assert "hunter2" not in f"{raised.value!r} {caplog.text}"


class Byline(NamedTuple):
    year: int
    author: str


@pytest.mark.parametrize("row", [Byline, tuple[int, str], tuple[int | str, ...]])
def test_each_item_of_a_named_tuple_is_searched(row):
    rows = [Byline(2026, "ann")] * 20
    assert msgspec.msgpack.decode(plan_of(list[row]).encode(rows)) == [[2026, "ann"]] * 20
    assert_rejected_natively(list[row], [*rows, Byline(2027, AccountDataclass())])


def test_a_named_tuple_can_override_indexing():
    class ByName(Byline):
        def __getitem__(self, name):
            return getattr(self, name)

    rows = [ByName(2026, "ann")] * 20
    assert msgspec.msgpack.decode(plan_of(list[ByName]).encode(rows)) == [[2026, "ann"]] * 20
