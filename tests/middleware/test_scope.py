"""Middleware for one interface, some methods or a marker wraps those calls, and no others."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Protocol

import pytest

import rpcfw
from rpcfw import Call, Handler
from rpcfw.middleware import IdempotencyCache, IdempotencyKeys, Retry, only_for
from rpcfw.testing.memory import in_memory


class Audited(rpcfw.Marker):
    pass


@rpcfw.service("tests.Orders")
class Orders(Protocol):
    @Audited()
    async def place(self) -> None: ...

    @rpcfw.method(name="Cancel")
    async def cancel(self) -> None: ...


@rpcfw.service("tests.Bills")
class Bills(Protocol):
    async def pay(self) -> None: ...


class Shop(Orders, Bills):
    async def place(self) -> None:
        pass

    async def cancel(self) -> None:
        pass

    async def pay(self) -> None:
        pass


class Log:
    def __init__(self) -> None:
        self.calls: list[str] = []

    def __call__(self, handler: Handler) -> Handler:
        def note(call: Call) -> Awaitable[Any]:
            self.calls.append(call.method.attribute)
            return handler(call)

        return note


@pytest.mark.parametrize(
    ("what", "methods", "seen"),
    [
        (Orders, [], ["place", "cancel"]),
        (Orders, ["cancel"], ["cancel"]),
        (Shop, [], ["place", "cancel", "pay"]),
        (Shop, ["place", "pay"], ["place", "pay"]),
        (Audited, [], ["place"]),
    ],
)
async def test_only_the_chosen_calls_pass_the_middleware_on_both_sides(
    what: type, methods: list[str], seen: list[str]
) -> None:
    served, made = Log(), Log()
    async with in_memory(
        Shop(),
        middleware=[only_for(what, served, methods=methods)],
        client_middleware=[only_for(what, made, methods=methods)],
    ) as client:
        await client.stub(Orders).place()
        await client.stub(Orders).cancel()
        await client.stub(Bills).pay()
    assert (served.calls, made.calls) == (seen, seen)


@pytest.mark.parametrize(
    ("make", "error", "words"),
    [
        (
            lambda: only_for(Orders, Log(), methods=["plase"]),
            ValueError,
            "no method 'plase'; available methods: place, cancel",
        ),
        (lambda: only_for(Orders, Log(), methods="place"), TypeError, r"use methods=\['place'\]"),
        (lambda: only_for(Log(), Orders), TypeError, "must be an interface or marker class"),  # type: ignore[arg-type]
        (lambda: only_for(Orders), TypeError, r"as in only_for\(Orders, my_middleware\)"),
        (lambda: only_for(Log, Log()), rpcfw.InterfaceError, "is not a service"),
        (lambda: only_for(Audited, Log(), methods=["place"]), TypeError, r"with a marker class \(Audited\)"),
    ],
)
def test_an_invalid_scope_is_rejected_at_construction(make: Any, error: type[Exception], words: str) -> None:
    with pytest.raises(error, match=words):
        make()


def test_scoped_idempotency_keys_must_also_come_before_retry() -> None:
    with pytest.raises(ValueError, match="IdempotencyKeys must come before Retry"):
        rpcfw.connect("mem://x", middleware=[Retry(), only_for(Orders, IdempotencyKeys())])


def test_the_idempotency_cache_cannot_be_scoped_to_some_methods() -> None:
    with pytest.raises(ValueError, match=r"covers the whole server; add IdempotencyCache\(\) directly"):
        rpcfw.serve(Shop(), middleware=[only_for(Orders, IdempotencyCache())])
