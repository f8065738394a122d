"""The streaming guide's advice on adding a kind of event holds for a subscriber with the old interface."""

import dataclasses
from collections.abc import AsyncIterator
from typing import Protocol

import pytest

import rpcfw
from rpcfw.grpc import Grpc


@dataclasses.dataclass
class OldEvent:
    id: int
    placed: str | None = None


@dataclasses.dataclass
class NewEvent(OldEvent):
    shipped: str | None = None


@rpcfw.service("shop.Feed")
class OldFeed(Protocol):
    @rpcfw.resumable(after="id")
    def follow(self, after: int = 0) -> AsyncIterator[OldEvent]: ...


@rpcfw.service("shop.Feed")
class NewFeed:
    @rpcfw.resumable(after="id")
    async def follow(self, after: int = 0) -> AsyncIterator[NewEvent]:
        yield NewEvent(1, shipped="tea")
        yield NewEvent(2, placed="milk")


@pytest.mark.parametrize("options", ["", "?protocol=grpc"], ids=["native", "grpc"])
async def test_an_old_subscriber_receives_a_new_kind_of_event_with_only_its_cursor(options):
    async with (
        rpcfw.serve(NewFeed(), protocols=[Grpc()]) as server,
        rpcfw.connect(f"{server.endpoint}{options}") as client,
    ):
        events = [event async for event in client.stub(OldFeed).follow()]
    assert events == [OldEvent(1), OldEvent(2, placed="milk")]
