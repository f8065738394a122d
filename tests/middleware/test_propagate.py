"""Selected metadata propagates to downstream calls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import Call
from rpcfw._core.metadata import pack_metadata
from rpcfw.middleware import Propagate
from tests.support.harness import QUIET


@rpcfw.service("tests.Relay")
class Relay:
    """Calls itself, in as many ways as it is told, and says what came with the last call."""

    def __init__(self) -> None:
        self.next: Any = None
        self.blocking: Any = None

    async def ask(self, ways: list[str]) -> dict[str, str]:
        if not ways:
            return {name: str(value) for name, value in rpcfw.current_call().metadata.items()}
        way, *rest = ways
        if way == "task":
            return await asyncio.create_task(self.next.ask(rest))
        if way == "thread":
            return await self.next.ask_in_thread(rest)
        if way == "stream":
            return await anext(self.next.watch(rest))
        if way == "detached":
            with rpcfw.detached():
                return await self.next.ask(rest)
        return await self.next.ask(rest)

    def ask_in_thread(self, ways: list[str]) -> dict[str, str]:
        return next(self.blocking.watch(ways)) if "stream" in ways else self.blocking.ask(ways)

    async def watch(self, ways: list[str]) -> AsyncIterator[dict[str, str]]:
        yield await self.ask(ways)


@pytest.mark.both_loops
async def test_metadata_goes_over_all_hops() -> None:
    relay = Relay()
    async with rpcfw.serve(relay, limits=QUIET) as server:
        carry = Propagate("user", "trace")
        with rpcfw.blocking.connect(server.endpoint, middleware=[carry]) as blocking:
            relay.blocking = blocking.stub(Relay)
            async with rpcfw.connect(server.endpoint, middleware=[carry]) as client:
                relay.next = client.stub(Relay)
                given = {"user": "ada", "trace": "7", "token": "secret"}
                first = rpcfw.with_options(relay.next, metadata=given)
                for ways in (["call"], ["task", "thread", "call"], ["thread", "stream", "stream", "call"]):
                    assert await first.ask(ways) == {"user": "ada", "trace": "7"}, ways
                assert await first.ask(["call", "detached"]) == {}
                assert await relay.next.ask(["call"]) == {}
                relay.next = rpcfw.with_options(relay.next, metadata={"user": "bob", "own": "1"})
                assert await first.ask(["call"]) == {"user": "bob", "trace": "7", "own": "1"}
                await asyncio.to_thread(blocking.close)


async def test_metadata_is_propagated_with_the_servers_changes() -> None:
    def known(handler: rpcfw.Handler) -> rpcfw.Handler:
        def replace(call: Call) -> Any:
            return handler(call.with_metadata({"user": None if "user" in call.metadata else "nobody"}))

        return replace

    relay = Relay()
    async with (
        rpcfw.serve(relay, limits=QUIET, middleware=[known]) as server,
        rpcfw.serve(Relay(), limits=QUIET) as last,
        rpcfw.connect(last.endpoint, middleware=[Propagate("user")]) as onwards,
        rpcfw.connect(server.endpoint) as client,
    ):
        relay.next = onwards.stub(Relay)
        stub = client.stub(Relay)
        assert await rpcfw.with_options(stub, metadata={"user": "root"}).ask(["call"]) == {}
        assert await stub.ask(["call"]) == {"user": "nobody"}


async def forwarded(propagate: Propagate, incoming: dict[str, str]) -> rpcfw.Metadata:
    """Return the metadata of a call that a handler makes, if its own call has `incoming`."""

    async def look(call: Call) -> rpcfw.Metadata:
        return call.metadata

    method = rpcfw.spec_of(Relay).methods["ask"]
    rpcfw._core.call.enter_call(Call(method, ([],), metadata_bytes=pack_metadata(incoming)))
    return await propagate(look)(Call(method, ([],)))


async def test_a_prefix_selects_its_names_except_reserved_ones() -> None:
    chosen = {"x-md-global-uid": "7", "x-md-global-": "", "on-call": "ada", "tenant": "acme"}
    others = {"x-md-local-hop": "1", "tenants": "2", "on-behalf-of": "root", ":priority": "1"}
    assert await forwarded(Propagate("x-md-global-*", "on-*", "tenant"), chosen | others) == chosen


@pytest.mark.parametrize(("name", "words"), [("*", "would include credentials"), ("x-*-id", "at the end")])
def test_other_wildcards_are_rejected(name: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        Propagate(name, "a-*")


async def test_metadata_that_cannot_be_read_is_not_forwarded() -> None:
    seen: list[rpcfw.Metadata] = []

    async def look(call: Call) -> None:
        seen.append(call.metadata)

    method = rpcfw.spec_of(Relay).methods["ask"]
    rpcfw._core.call.enter_call(Call(method, ([],), metadata_bytes=b"\xff user"))  # as a peer may send it
    await Propagate("user")(look)(Call(method, ([],)))
    assert seen == [{}]


@pytest.mark.parametrize(
    ("names", "words"),
    [
        ((), "requires at least one metadata key"),
        (("User",), "lowercase string, got 'User'; use 'user' instead"),
        ((":key",), "':key' is reserved by rpcfw"),
        ((":priority",), "use PropagatePriority"),
        ((":*",), "is reserved by rpcfw"),
        (("tenant", "on-behalf-of"), r"impersonate any user; use rpcfw.auth.OnBehalf\(\)"),
    ],
)
def test_a_name_that_cannot_be_forwarded_is_rejected(names: tuple[str, ...], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        Propagate(*names)
