"""Makes a plain `with` statement on an async context manager name its blocking counterpart."""

from collections.abc import Callable
from typing import NoReturn


class _RequiresAsyncWith(TypeError, AttributeError):
    """The TypeError that `with` raises. It is also an AttributeError, so that `hasattr` returns False."""


class _Missing:
    def __init__(self, message: str) -> None:
        self._message = message

    def __get__(self, instance: object, owner: type) -> NoReturn:
        raise _RequiresAsyncWith(self._message)


def async_only[C: type](*functions: str, otherwise: str = "") -> Callable[[C], C]:
    """Return a decorator for the class that some async functions return.

    Args:
        functions: The names of those functions below `rpcfw`, such as `naming.bind`.
        otherwise: More advice, for an instance that another function has created.
    """
    own = " or ".join(f"rpcfw.{name}()" for name in functions)
    blocking = " or ".join(f"rpcfw.blocking.{name.rpartition('.')[2]}()" for name in functions)
    message = f"{own} requires `async with`; without asyncio, use {blocking}{otherwise}"

    def decorate(cls: C) -> C:
        # `with` looks this name up first. With both names, the class would count as an `AbstractContextManager`.
        setattr(cls, "__exit__", _Missing(message))  # noqa: B010  # type checkers reject an assignment
        return cls

    return decorate
