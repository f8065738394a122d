"""What None from a guard means, with and without its source file, and when the server warns about it."""

import asyncio
import itertools
import re
import textwrap
from collections.abc import AsyncIterator, Awaitable
from typing import Any, Optional

import pytest

import rpcfw
from rpcfw.testing.memory import in_memory

ADMITS, DENIES, FAILS = "admitted", "PERMISSION_DENIED", "UNKNOWN"
SILENT, WARNS = 0, 1
NUMBERS = itertools.count()


class User:
    role = None


async def require_role(): ...


NAMES = {
    "Any": Any,
    "AsyncIterator": AsyncIterator,
    "Awaitable": Awaitable,
    "Optional": Optional,
    "User": User,
    "re": re,
    "require_role": require_role,
    "asyncio": asyncio,
    "claims": {},
    "missing": None,
    "yes": True,
    "no": False,
    "find": lambda: None,
}

# The annotation, a body that returns None if it can, and the outcome and warnings with the source.
GUARDS = [
    ("None", "pass", ADMITS, SILENT),
    ("None", "return require_role()", ADMITS, SILENT),
    ("'None'", "return missing", ADMITS, SILENT),
    ("Awaitable[None]", "return require_role()", ADMITS, SILENT),
    ("bool", "pass", DENIES, SILENT),
    ("bool", "return find()", DENIES, SILENT),
    ("'None | bool'", "return find()", DENIES, SILENT),
    ("Optional[bool]", "return find()", DENIES, SILENT),
    ("User", "return find()", DENIES, SILENT),
    ("'dict[str, Any]'", "return find()", DENIES, SILENT),
    ("User", "pass", ADMITS, SILENT),
    ("AsyncIterator[None]", "yield", ADMITS, SILENT),
    ("AsyncIterator[None]", "async def hold(): yield\nreturn hold()", ADMITS, SILENT),
    ("", "yield missing", ADMITS, SILENT),
    ("User | None", "return claims.get('user')", DENIES, WARNS),
    ("User | None", "return find()", ADMITS, WARNS),
    ("'Unknown'", "return missing", DENIES, WARNS),
    ("Any", "return require_role()", ADMITS, WARNS),
    ("", "if no: raise KeyError", ADMITS, SILENT),
    ("", "if yes: return\nraise KeyError", ADMITS, SILENT),
    ("", "def inner(): return missing\nassert (lambda: yes)()", ADMITS, SILENT),
    ("", "if no: return False", ADMITS, SILENT),
    ("", "return missing and yes", DENIES, SILENT),
    ("", "if yes: return True\nelse: return False", ADMITS, SILENT),
    ("", "try: return bool(yes)\nexcept KeyError: raise ValueError", ADMITS, SILENT),
    ("", "match yes:\n case True: return {'user': 1}\n case _: return False", ADMITS, SILENT),
    ("", "return require_role()", ADMITS, WARNS),
    ("", "return await require_role()", ADMITS, WARNS),
    ("", "check = require_role()\nreturn await check", ADMITS, WARNS),
    ("", "if no: return 'ok'", ADMITS, WARNS),
    ("", "return claims.get('admin')", DENIES, WARNS),
    ("", "return getattr(User, 'is_admin', None)", DENIES, WARNS),
    ("", "return next(iter([]), None)", DENIES, WARNS),
    ("", "return re.fullmatch('ada', 'eve')", DENIES, WARNS),
    ("", "return User.role", DENIES, WARNS),
    ("", "return [None][0]", DENIES, WARNS),
    ("", "allowed = missing and yes\nreturn allowed", DENIES, WARNS),
    ("", "return missing if yes else False", DENIES, WARNS),
    ("", "if no: return require_role()\nreturn (found := claims.get('admin'))", DENIES, WARNS),
    ("", "if no: return yes == no", DENIES, WARNS),
    ("", "if no: return True", FAILS, WARNS),
    ("", "return True if no else None", FAILS, WARNS),
    ("", "for each in claims: return True", FAILS, WARNS),
    ("", "match yes:\n case False: return True", FAILS, WARNS),
]


def define(annotation, body, file):
    """Return a guard with a new name. Its source is only available if `file` is a path."""
    name, result = f"guard_{next(NUMBERS)}", annotation and f" -> {annotation}"
    source = f"async def {name}(){result}:\n{textwrap.indent(body, '    ')}\n"
    if file:
        file.write_text(source)
    exec(compile(source, str(file or "missing.py"), "exec"), names := {**NAMES, "__name__": __name__})
    return names[name]


async def outcome_of(provider):
    @rpcfw.service
    @rpcfw.guard(provider)
    class Accounts:
        async def read(self) -> None: ...

        async def wipe(self) -> str:
            return ADMITS

    async with in_memory(Accounts()) as client:
        try:
            return await client.stub(Accounts).wipe()
        except rpcfw.RpcError as error:
            return error.code.name


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]


@pytest.mark.sampled
@pytest.mark.parametrize(("annotation", "body", "outcome", "warnings"), GUARDS)
async def test_the_meaning_of_none(annotation, body, outcome, warnings, tmp_path, caplog):
    assert await outcome_of(define(annotation, body, tmp_path / "guards.py")) == outcome
    assert len(warnings_in(caplog)) == warnings
    assert all("`-> bool`" in each and "`-> None`" in each for each in warnings_in(caplog))


@pytest.mark.parametrize(("annotation", "body"), [each[:2] for each in GUARDS if each[2] != ADMITS])
async def test_a_guard_admits_no_more_without_its_source(annotation, body):
    assert await outcome_of(define(annotation, body, None)) == DENIES


@pytest.mark.parametrize(
    ("annotation", "body", "outcome", "warnings"),
    [
        ("None", "return require_role()", ADMITS, SILENT),
        ("bool", "return yes", ADMITS, SILENT),
        ("", "if no: raise KeyError", ADMITS, SILENT),
        ("", "return yes", ADMITS, WARNS),
        ("", "return require_role()", DENIES, WARNS),
    ],
)
async def test_without_source_a_guard_that_returns_a_value_needs_an_annotation(
    annotation, body, outcome, warnings, caplog
):
    assert await outcome_of(define(annotation, body, None)) == outcome
    assert ["source is not available" in each for each in warnings_in(caplog)] == [True] * warnings


async def test_the_source_of_another_function_is_not_used(tmp_path):
    provider = define("", "return missing", tmp_path / "guards.py")
    define("", "return require_role()", tmp_path / "guards.py")
    assert await outcome_of(provider) == DENIES


async def test_none_from_an_entered_context_manager_admits(tmp_path, caplog):
    provider = define("", "lock = asyncio.Lock()\nreturn lock", tmp_path / "guards.py")
    assert await outcome_of(rpcfw.Depends(provider, enter=True)) == ADMITS
    assert not caplog.text


async def test_the_dependency_of_a_guard_may_return_none(tmp_path, caplog):
    optional_user = define("", "return claims.get('user')", tmp_path / "guards.py")

    async def is_anonymous(user=rpcfw.Depends(optional_user)) -> bool:
        return user is None

    assert await outcome_of(is_anonymous) == ADMITS
    assert not caplog.text
