"""None from a guard rejects the call, unless the guard has no result. The log names a guard that may not mean it."""

import asyncio
import contextlib
import functools
import itertools
import textwrap
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Awaitable
from typing import Any, Optional

import pytest

import rpcfw
from rpcfw.testing.memory import in_memory

ADMITS, DENIES = "admitted", "PERMISSION_DENIED"
SILENT, WARNS = 0, 1
NUMBERS = itertools.count()


class User:
    pass


class Visit:
    async def __aenter__(self) -> User | None:
        return {}.get("eve")

    async def __aexit__(self, *error): ...


async def require_role(): ...


NAMES = {
    "Any": Any,
    "AsyncGenerator": AsyncGenerator,
    "AsyncIterable": AsyncIterable,
    "AsyncIterator": AsyncIterator,
    "Awaitable": Awaitable,
    "Optional": Optional,
    "User": User,
    "Visit": Visit,
    "require_role": require_role,
    "asyncio": asyncio,
    "contextlib": contextlib,
    "claims": {},
    "missing": None,
    "yes": True,
    "no": False,
    "find": lambda: None,
}

# The annotation, a body that returns or yields None, the outcome, and the number of warnings.
GUARDS = [
    ("None", "pass", ADMITS, SILENT),
    ("None", "return require_role()", ADMITS, SILENT),
    ("'None'", "return missing", ADMITS, SILENT),
    ("Awaitable[None]", "return require_role()", ADMITS, SILENT),
    ("Any", "pass", ADMITS, SILENT),
    ("", "if no: raise KeyError", ADMITS, SILENT),
    ("", "if yes: return\nraise KeyError", ADMITS, SILENT),
    ("", "def inner(): return missing\nassert (lambda: yes)()", ADMITS, SILENT),
    ("bool", "pass", DENIES, SILENT),
    ("bool", "return find()", DENIES, SILENT),
    ("'None | bool'", "return find()", DENIES, SILENT),
    ("Optional[bool]", "return find()", DENIES, SILENT),
    ("User", "return find()", DENIES, WARNS),
    ("User | None", "find()", DENIES, WARNS),
    ("User | None", "return find()", DENIES, WARNS),
    ("'dict[str, Any]'", "return find()", DENIES, WARNS),
    ("'Unknown'", "return missing", DENIES, WARNS),
    ("Any", "return require_role()", DENIES, WARNS),
    ("", "return find()", DENIES, WARNS),
    ("", "return await require_role()", DENIES, WARNS),
    ("", "return missing and yes", DENIES, WARNS),
    ("", "if no: return False", DENIES, WARNS),
    ("", "if no: return True", DENIES, WARNS),
    ("", "yield", ADMITS, SILENT),
    ("None", "yield", ADMITS, SILENT),
    ("AsyncIterator", "yield", ADMITS, SILENT),
    ("AsyncIterator[Any]", "yield", ADMITS, SILENT),
    ("AsyncIterator[None]", "yield", ADMITS, SILENT),
    ("AsyncIterable[None]", "yield", ADMITS, SILENT),
    ("AsyncGenerator[None, None]", "yield", ADMITS, SILENT),
    ("AsyncIterator[None]", "async def hold(): yield\nreturn hold()", ADMITS, SILENT),
    ("", "yield find()", DENIES, WARNS),
    ("AsyncIterator[Any]", "yield find()", DENIES, WARNS),
    ("AsyncIterator[None]", "yield find()", ADMITS, SILENT),
    ("AsyncIterator[bool]", "yield find()", DENIES, SILENT),
    ("AsyncIterator[User | None]", "yield find()", DENIES, WARNS),
    ("'AsyncGenerator[User, None]'", "yield find()", DENIES, WARNS),
    ("User | None", "yield find()", DENIES, WARNS),
]


def define(annotation, body):
    """Return a guard with a new name, because the server logs each name only once."""
    name, result = f"guard_{next(NUMBERS)}", annotation and f" -> {annotation}"
    source = f"async def {name}(){result}:\n{textwrap.indent(body, '    ')}\n"
    exec(source, names := {**NAMES, "__name__": __name__})
    return names[name]


async def outcome_of(provider):
    @rpcfw.service
    @rpcfw.guard(provider)
    class Accounts:
        async def wipe(self) -> str:
            return ADMITS

    async with in_memory(Accounts()) as client:
        try:
            return await client.stub(Accounts).wipe()
        except rpcfw.RpcError as error:
            failure = error
    assert failure.message.endswith("/wipe: permission denied")
    return failure.code.name


@pytest.mark.parametrize(("annotation", "body", "outcome", "warnings"), GUARDS)
async def test_the_meaning_of_none(annotation, body, outcome, warnings, caplog):
    provider = define(annotation, body)
    assert [await outcome_of(provider), await outcome_of(provider)] == [outcome, outcome]
    assert len(caplog.messages) == warnings
    for message in caplog.messages:
        assert f"{__name__}.{provider.__name__} " in message
        assert "`-> bool`" in message
        assert "`-> None`" in message


@pytest.mark.parametrize(
    ("body", "outcome"),
    [("return yes", ADMITS), ("return no", DENIES), ("if no: return False\nreturn True", ADMITS)],
)
async def test_a_decision_needs_no_annotation(body, outcome, caplog):
    assert await outcome_of(define("", body)) == outcome
    assert not caplog.text


@pytest.mark.parametrize(
    ("annotation", "body", "outcome"),
    [
        ("", "return asyncio.Lock()", ADMITS),
        ("asyncio.Lock", "return asyncio.Lock()", ADMITS),
        ("contextlib.AbstractAsyncContextManager[None]", "return asyncio.Lock()", ADMITS),
        ("contextlib.AbstractAsyncContextManager[User | None]", "return Visit()", DENIES),
        ("Visit", "return Visit()", DENIES),
    ],
)
async def test_none_from_a_context_manager_rejects_if_it_declares_a_value(annotation, body, outcome):
    assert await outcome_of(rpcfw.Depends(define(annotation, body), enter=True)) == outcome


async def test_none_from_the_context_manager_of_a_lambda_rejects():
    assert await outcome_of(rpcfw.Depends(lambda: Visit(), enter=True)) == DENIES  # noqa: PLW0108


async def test_a_class_that_is_entered_declares_its_value_in_its_method():
    assert await outcome_of(rpcfw.Depends(asyncio.Lock, enter=True)) == ADMITS
    assert await outcome_of(rpcfw.Depends(Visit, enter=True)) == DENIES


@pytest.mark.parametrize("provider", [lambda: None, functools.partial({}.get, "eve")])
async def test_none_from_a_lambda_or_a_built_in_rejects(provider):
    assert await outcome_of(provider) == DENIES


async def test_the_dependency_of_a_guard_may_return_none(caplog):
    optional_user = define("", "return claims.get('user')")

    async def is_anonymous(user=rpcfw.Depends(optional_user)) -> bool:
        return user is None

    assert await outcome_of(is_anonymous) == ADMITS
    assert not caplog.text
