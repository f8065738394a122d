"""Reads the body of a function, to report mistakes at startup, and to recognize a guard that has no result.

The checks find a body that is empty, one that awaits, and one that never returns or yields a value.

This is the only module that reads bytecode instructions. Python has no other API for a function's body, and the source
is missing in frozen applications and may have changed since the import. Unknown instructions make each check return
False. A new version of Python can therefore lose an error message or require a guard's annotation, but admits no call.
"""

import ast
import dis
import functools
import inspect
import itertools
from collections.abc import Callable
from types import CodeType, FunctionType
from typing import Any

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_CONSTANT_LOADS = ("LOAD_CONST", "LOAD_COMMON_CONSTANT")


def is_empty(function: Any) -> bool:
    """Return whether a function's body is only `...`, `pass` or a docstring."""
    function = inspect.unwrap(function)
    if not isinstance(function, FunctionType) or function.__code__.co_flags & _GENERATOR:
        return False
    return _steps(function) in (_steps(_empty), _steps(_empty_coroutine))


def awaits(function: Callable[..., Any]) -> bool:
    """Return whether a function uses `await`, `async with` or `async for`."""
    return any(name in ("GET_AWAITABLE", "GET_AITER") for name, _ in _steps(inspect.unwrap(function)))


def returns_nothing(function: object) -> bool:
    """Return whether a function returns, but never with a value."""
    return isinstance(function, FunctionType) and _returns_nothing(function.__code__)


@functools.lru_cache(maxsize=1024)
def _returns_nothing(code: CodeType) -> bool:
    if code.co_flags & _GENERATOR:
        return False
    return_count = 0
    for previous, step in itertools.pairwise(dis.get_instructions(code)):
        if step.opname == "RETURN_VALUE":
            if not _takes_none(previous, step):
                return False
            return_count += 1
    return return_count > 0


def yields_nothing(function: FunctionType) -> bool:
    """Return whether a generator function yields, but never a value."""
    # In an async generator, each `await` also has a YIELD_VALUE. Only a `yield` wraps its value first.
    is_async = inspect.isasyncgenfunction(function)
    yield_count = 0
    for previous, step in itertools.pairwise(dis.get_instructions(function)):
        is_wrap = step.argrepr == "INTRINSIC_ASYNC_GEN_WRAP"
        if is_wrap or (step.opname == "YIELD_VALUE" and not is_async):
            if not _takes_none(previous, step):
                return False
            yield_count += 1
    return yield_count > 0


def _takes_none(previous: dis.Instruction, step: dis.Instruction) -> bool:
    """Return whether an instruction always receives the constant None."""
    # A jump can arrive with another value, as in `return value or None`.
    return previous.opname in _CONSTANT_LOADS and previous.argval is None and not step.is_jump_target


def definition_of(function: CodeType) -> ast.AST | None:
    """Return the syntax tree of a function's definition, or None if its source is not available."""
    try:
        source = inspect.getsource(function)
        # An indented definition cannot be dedented if one of its strings or comments is not indented.
        if source[0].isspace():
            source = f"if True:\n{source}"
        node = ast.parse(source).body[0]
    except OSError, SyntaxError:
        return None
    return node.body[0] if isinstance(node, ast.If) else node


def _steps(function: Callable[..., Any]) -> list[tuple[str, Any]]:
    # Compare by value, because a docstring shifts the indexes of the constants.
    return [(step.opname, step.argval) for step in dis.get_instructions(function)]


def _empty() -> None: ...


async def _empty_coroutine() -> None: ...
