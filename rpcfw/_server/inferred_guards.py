"""Infers from a guard's source whether None admits a call, if its annotation does not say.

Programs for release 0.4.0 rely on this inference. Do not extend it; `guard_results` has the explicit rules.

The first row that matches one of the guard's `return` statements applies:

| The guard returns | Effect of None | Warning at startup |
|---|---|---|
| Anything, but its source file is missing | Rejects | Yes |
| A variable, an attribute, an item, or a call in `_LOOKUPS` | Rejects | Yes |
| A condition, such as `user and user.is_admin` | Rejects | If it also returns None or a call |
| True | Fails with `UNKNOWN` | If it also returns None or a call |
| Any other call, except those in `_PREDICATES` | Admits | Yes |
| Another value, except False | Admits | If it also returns None |
| Only False and None | Admits | No |
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator, Sequence
from types import CodeType, FunctionType
from typing import Literal

from rpcfw._core.checks.function_bodies import definition_of
from rpcfw._core.interface.dependencies import name_of, warn_once

OnNone = Literal["admit", "reject", "fail"]
"""The effect of None from a guard. "fail" raises an error that asks for an annotation."""

_Kind = Literal["none", "false", "true", "value", "condition", "lookup", "call"]
"""A kind of returned expression. A "value" is never None, and a "lookup" includes variables and attributes."""

_LOOKUPS = frozenset(
    {"get", "getattr", "getenv", "hget", "next", "pop"}
    | {"fullmatch", "match", "search"}
    | {"fetchone", "fetchrow", "fetchval", "find_one", "first", "one_or_none", "scalar", "scalar_one_or_none"}
)
"""The functions and methods of collections, regular expressions and databases that return None for "not found"."""
_PREDICATES = frozenset({"all", "any", "bool", "isinstance", "len"})
_EFFECTS: dict[OnNone, str] = {"admit": "admits", "reject": "rejects", "fail": "fails"}
_FIX = (
    "annotate it with `-> bool` or with the class of its result if None must reject the call, or with `-> None` if "
    "it returns nothing and rejects by raising an error"
)


def infer_on_none(function: FunctionType) -> OnNone:
    """Return the effect of None from a guard, and log a warning if its author may have meant the opposite."""
    name = f"{function.__module__}.{name_of(function)}"
    kinds = _returned_kinds(function.__code__, function.__code__.co_filename)
    if kinds is None:
        warn_once(
            f"the guard {name} rejects a call if it returns None, because its source is not available; {_FIX}"
        )
        return "reject"
    on_none = _effect(kinds)
    if _is_ambiguous(kinds):
        warn_once(f"the guard {name} {_EFFECTS[on_none]} a call if it returns None; {_FIX}")
    return on_none


def _effect(kinds: frozenset[_Kind]) -> OnNone:
    """Return the likely meaning of None from a guard.

    None from a condition or a lookup means "no". Otherwise, if the guard also has `return True`, None could mean either
    answer, so the call fails.
    """
    if "condition" in kinds or "lookup" in kinds:
        return "reject"
    return "fail" if "true" in kinds else "admit"


def _is_ambiguous(kinds: frozenset[_Kind]) -> bool:
    if "lookup" in kinds or "call" in kinds:
        return True
    # If a guard only returns None or False, None must admit the call, because no call could pass otherwise.
    return "none" in kinds and not kinds <= {"none", "false"}


@functools.lru_cache(maxsize=1024)
def _returned_kinds(code: CodeType, file: str) -> frozenset[_Kind] | None:
    """Return the kinds of a function's results, or None if its source is unavailable.

    `file` only extends the cache key, because code objects from two files can compare as equal.
    """
    definition = definition_of(code)
    # The source is found by line number, so it may be that of another function if the file has changed.
    if not isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef) or definition.name != code.co_name:
        return None
    kinds = set[_Kind](kind for statement in _returns_in(definition) for kind in _kinds_of(statement.value))
    if not _always_exits(definition.body):
        kinds.add("none")
    return frozenset(kinds)


def _returns_in(node: ast.AST) -> Iterator[ast.Return]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Return):
            yield child
        elif not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield from _returns_in(child)


def _kinds_of(value: ast.expr | None) -> set[_Kind]:
    """Return the kinds of results that the expression of a `return` statement can have."""
    match value:
        case None | ast.Constant(None):
            return {"none"}
        case ast.Constant(False):
            return {"false"}
        case ast.Constant(True):
            return {"true"}
        case ast.BoolOp() | ast.Compare() | ast.UnaryOp(ast.Not()):
            return {"condition"}
        case ast.IfExp(_, first, second):
            return _kinds_of(first) | _kinds_of(second)
        case ast.NamedExpr(_, inner) | ast.Await(ast.Call() as inner):
            return _kinds_of(inner)
        case ast.Name() | ast.Attribute() | ast.Subscript():
            return {"lookup"}
        case ast.Call(ast.Name(name) | ast.Attribute(_, name)) if name in _LOOKUPS:
            return {"lookup"}
        case ast.Call(ast.Name(name)) if name in _PREDICATES:
            # These built-ins never return None. In contrast, a "condition" such as `user and user.is_admin` can.
            return {"value"}
        case ast.Call() | ast.Await():
            return {"call"}
        case _:
            return {"value"}


def _always_exits(block: Sequence[ast.stmt]) -> bool:
    """Return whether every path through a block ends with `return` or `raise`."""
    match block[-1] if block else None:
        case ast.Return() | ast.Raise():
            return True
        case ast.If(_, body, otherwise):
            return _always_exits(body) and _always_exits(otherwise)
        case ast.With(_, body) | ast.AsyncWith(_, body):
            return _always_exits(body)
        case ast.Try(body, handlers, otherwise):
            return _always_exits(otherwise or body) and all(_always_exits(each.body) for each in handlers)
        # A `match` only covers all values if its last case matches everything, like `case _:`.
        case ast.Match(_, [*_, ast.match_case(ast.MatchAs(None), None)] as cases):
            return all(_always_exits(each.body) for each in cases)
        case _:
            return False
