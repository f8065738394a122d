"""A type variable is bound wherever it occurs, so values arrive as their class and without a subclass's fields."""

import dataclasses
import functools
from collections.abc import Awaitable, Callable
from typing import Annotated, Generic, NamedTuple, TypeVar

import httpx
import msgspec
import pydantic
import pytest
from typing_extensions import TypeAliasType, TypedDict

import rpcfw
from rpcfw._core.codec import encode_value, plan_of
from rpcfw._core.hints.variables import substitute
from rpcfw.grpc import Grpc
from rpcfw.http import Http

T = TypeVar("T")
Item = TypeVar("Item")
Content = TypeVar("Content")


class User(pydantic.BaseModel):
    name: str


class StoredUser(User):
    password_hash: str


class Page(pydantic.BaseModel, Generic[Item]):
    items: list[Item]


class SameVariable(pydantic.BaseModel, Generic[T]):
    item: T


class Pair(pydantic.BaseModel, Generic[Item, T]):
    first: Item
    second: T


@dataclasses.dataclass
class Box(Generic[Content]):
    content: Content


@dataclasses.dataclass
class Listing(Generic[Content]):
    page: Page[Content]


@dataclasses.dataclass
class UserListing(Listing[User]):
    pass


@pydantic.dataclasses.dataclass
class CheckedListing(Generic[Content]):
    page: Page[Content]


@pydantic.dataclasses.dataclass
class CheckedUserListing(CheckedListing[User]):
    pass


class StructListing(msgspec.Struct, Generic[Content]):
    pages: list[Page[Content]]


class DictListing(TypedDict, Generic[Content]):
    page: Page[Content]


class TupleListing(NamedTuple, Generic[Content]):
    page: Page[Content]


Pages = TypeAliasType("Pages", list[Page[Content]], type_params=(Content,))


def page(item):
    return Page(items=[item])


TYPES = {
    "model": (Page[T], page),
    "same variable": (list[SameVariable[T]], lambda user: [SameVariable(item=user)]),
    "partly bound": (Pair[T, int], lambda user: Pair(first=user, second=1)),
    "list": (list[Page[T]], lambda user: [page(user)]),
    "dict": (dict[str, Page[T]], lambda user: {"a": page(user)}),
    "tuple": (tuple[T, Page[T]], lambda user: (user, page(user))),
    "optional": (Page[T] | None, page),
    "annotated": (Annotated[Page[T], "note"], page),
    "alias": (Pages[T], lambda user: [page(user)]),
    "model in a model": (Page[Page[T]], lambda user: page(page(user))),
    "dataclass in a model": (Page[Listing[T]], lambda user: page(Listing(page(user)))),
    "argument of a dataclass": (Box[Page[T]], lambda user: Box(page(user))),
    "dataclass": (Listing[T], lambda user: Listing(page(user))),
    "inherited field": (UserListing, lambda user: UserListing(page(user))),
    "inherited field in a model": (Page[UserListing], lambda user: page(UserListing(page(user)))),
    "pydantic dataclass": (CheckedListing[T], lambda user: CheckedListing(page(user))),
    "inherited pydantic field": (CheckedUserListing, lambda user: CheckedUserListing(page(user))),
    "struct": (StructListing[T], lambda user: StructListing([page(user)])),
    "typed dict": (DictListing[T], lambda user: {"page": page(user)}),
    "named tuple": (TupleListing[T], lambda user: TupleListing(page(user))),
}
NOT_BOUND_BY_PYDANTIC = ("inherited field in a model", "inherited pydantic field")
"""These are sent as declared, but pydantic reads the users as dicts."""


@pytest.mark.sampled
@pytest.mark.parametrize("name", TYPES)
async def test_a_generic_base_sends_the_declared_class(name):
    hint, around = TYPES[name]
    stored = around(StoredUser(name="ann", password_hash="secret"))
    public = around({"name": "ann"} if name in NOT_BOUND_BY_PYDANTIC else User(name="ann"))

    class Crud(Generic[T]):
        async def get(self) -> hint:
            return stored

        async def is_public(self, value: hint) -> bool:
            return value == public

    @rpcfw.service("test.Users")
    class Users(Crud[User]):
        pass

    async with rpcfw.serve(Users(), protocols=[Http(), Grpc()]) as server:
        address = f"127.0.0.1:{server.endpoint.port}"
        async with httpx.AsyncClient(verify=False) as web:
            response = await web.post(f"http://{address}/test.Users/get", json={})
        assert '{"name":"ann"}' in response.text
        assert "secret" not in response.text
        for scheme in ("tcp", "grpc"):
            async with rpcfw.connect(f"{scheme}://{address}") as client:
                assert await client.stub(Users).get() == public
                assert await client.stub(Users).is_public(stored)


def test_a_variable_is_bound_in_a_callback():
    bound = substitute(Callable[[Page[T], T], Awaitable[Page[T]]], {T: User})
    assert bound == Callable[[Page[User], User], Awaitable[Page[User]]]


@pytest.mark.parametrize(
    "name", ["Page[~T]", "Page[TypeVar]", Page[T].__name__], ids=["old", "new", "installed"]
)
def test_a_union_member_that_was_stored_with_an_unbound_variable_is_read(name):
    # The name depends on the versions of Python and pydantic.
    stored = encode_value({"$member": name, "$value": {"items": [{"name": "ann"}]}})
    assert plan_of(Page[User] | User).decode(stored) == page(User(name="ann"))
    other = plan_of(Page[int] | User).encode(Page[int](items=[]))
    with pytest.raises(Exception, match="the union has no member"):
        plan_of(Page[User] | User).decode(other)


def test_a_wrapped_method_of_a_generic_base_causes_no_warning(caplog):
    class Crud(Generic[T]):
        async def put(self, page: Page[T]) -> None:
            pass

    @rpcfw.service("test.Users")
    class Users(Crud[User]):
        pass

    class Logged(Users):
        @functools.wraps(Users.put)
        async def put(self, page):
            pass

    rpcfw.serve(Logged())
    assert caplog.messages == []
