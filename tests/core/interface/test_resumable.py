"""The declaration of a resumable subscription."""

import dataclasses
from collections.abc import AsyncIterator
from typing import Annotated, NamedTuple, NewType, NotRequired, Protocol, TypedDict

import msgspec
import pydantic
import pytest

import rpcfw
from rpcfw import InterfaceError

Offset = NewType("Offset", int)


@dataclasses.dataclass
class Event:
    id: int


@dataclasses.dataclass
class Named:
    id: str


@dataclasses.dataclass
class Unsaved:
    id: int | None


class Created(msgspec.Struct, tag=True, omit_defaults=True):
    id: int = 0


class Deleted(msgspec.Struct, tag=True):
    id: int


class Notice(msgspec.Struct, tag=True):
    text: str


class Positioned(msgspec.Struct):
    id: Offset


class Pair(NamedTuple):
    id: int


class Entry(TypedDict):
    id: int


class Partial(TypedDict):
    id: NotRequired[int]


class Renamed(pydantic.BaseModel):
    id: int = pydantic.Field(alias="eventId", gt=0)


class Hidden(pydantic.BaseModel):
    id: int = pydantic.Field(default=0, exclude=True)


@rpcfw.service
class Room:
    async def leave(self) -> None: ...


@dataclasses.dataclass
class Invitation:
    id: int
    room: rpcfw.Ref[Room]


def declare(cursor=int, result=AsyncIterator[Event], other=str, decorator=lambda method: method):
    @rpcfw.service
    class Feed:
        @decorator
        @rpcfw.resumable(after="id")
        def follow(self, topic: other, after: cursor) -> result: ...

    return rpcfw.spec_of(Feed).methods["follow"]


@pytest.mark.parametrize(
    ("cursor", "item"),
    [
        (int | None, Event),
        (str, Named),
        (Offset | None, Positioned),
        (Annotated[int, msgspec.Meta(ge=0)] | None, Event),
        (int, Pair),
        (int, Entry),
        (int, Renamed),
        (int, Created | Deleted),
    ],
)
def test_a_resumable_method_is_a_subscription(cursor, item):
    assert declare(cursor, AsyncIterator[item]).subscription is True


@pytest.mark.parametrize(
    ("declaration", "message"),
    [
        ({"cursor": float}, "add a parameter 'after' of type int or str"),
        ({"cursor": int | str}, "add a parameter 'after' of type int or str"),
        ({"cursor": bool}, "add a parameter 'after' of type int or str"),
        ({"result": Event}, "must return a stream and take none"),
        ({"other": AsyncIterator[int]}, "must return a stream and take none"),
        ({"decorator": rpcfw.method(subscription=False)}, "remove subscription=False"),
        ({"decorator": rpcfw.resumable(topic="id")}, "only have one cursor"),
        ({"result": AsyncIterator[int]}, "a field 'id' of type int, but int has none"),
        ({"result": AsyncIterator[Created | Notice]}, "but Notice has none"),
        ({"result": AsyncIterator[Event | None]}, "remove None from the item type"),
        ({"result": AsyncIterator[Named]}, "Named.id must have the type int, like 'after'"),
        ({"result": AsyncIterator[Unsaved]}, "Unsaved.id must have the type int"),
        ({"result": AsyncIterator[Partial]}, "Partial.id may be omitted"),
        ({"result": AsyncIterator[Hidden]}, "Hidden.id may be omitted"),
        ({"result": AsyncIterator[Invitation]}, "references end with their connection"),
        ({"other": rpcfw.Ref[Room]}, "references end with their connection"),
    ],
)
def test_an_invalid_cursor_is_rejected(declaration, message):
    with pytest.raises(InterfaceError, match=rf"Feed.follow: @rpcfw.resumable\(.*{message}"):
        declare(**declaration)


@pytest.mark.parametrize("cursor", [{}, {"after": "id", "since": "time"}, {"after": 1}])
def test_resumable_takes_one_parameter_and_its_field(cursor):
    with pytest.raises(InterfaceError, match=r'as in @rpcfw.resumable\(after="id"\)'):
        rpcfw.resumable(**cursor)


def test_resumable_without_parentheses_names_the_fix():
    with pytest.raises(InterfaceError, match=r'as in @rpcfw.resumable\(after="id"\)'):
        rpcfw.resumable(lambda: None)


@pytest.mark.parametrize("declared", [lambda method: method, rpcfw.resumable(after="id")])
def test_an_implementation_cannot_add_or_change_the_cursor(declared):
    @rpcfw.service
    class Feed(Protocol):
        @declared
        def follow(self, after: int, since: int) -> AsyncIterator[Event]: ...

    class LogFeed(Feed):
        @rpcfw.resumable(since="id")
        async def follow(self, after: int, since: int) -> AsyncIterator[Event]:
            yield Event(1)

    with pytest.raises(
        InterfaceError, match=r"LogFeed.follow .* move @rpcfw.resumable\(.*\) to the interface"
    ):
        rpcfw.serve(LogFeed())


def test_an_implementation_may_repeat_the_cursor():
    @rpcfw.service
    class Feed(Protocol):
        @rpcfw.resumable(after="id")
        def follow(self, after: int) -> AsyncIterator[Event]: ...

    class LogFeed(Feed):
        @rpcfw.resumable(after="id")
        async def follow(self, after: int) -> AsyncIterator[Event]:
            yield Event(1)

    rpcfw.serve(LogFeed())
