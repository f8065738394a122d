"""Combines the functions that codecs are made of. Each takes one value, and returns its converted form."""

import functools
from collections.abc import Callable
from typing import Any

from rpcfw._core.codec.common.errors import PlacedError

Convert = Callable[[Any], Any]
Buffer = bytes | bytearray | memoryview
Encoded = bytes | list[Buffer]
"""One buffer, or a list of buffers to send in order, which avoids copying large payloads."""


def joined(encoded: Encoded) -> bytes:
    """Return an encoded value as one buffer."""
    return encoded if isinstance(encoded, bytes) else b"".join(encoded)


def same[T](value: T) -> T:
    """Return the value unchanged. Builders test for this function to leave out the steps that do nothing."""
    return value


def then(first: Convert, second: Convert, *more: Convert) -> Convert:
    """Compose functions from left to right: ``then(f, g)(value)`` is ``g(f(value))``."""
    if more:
        return then(first, then(second, *more))
    if first is same or second is same:
        return second if first is same else first
    return lambda value: second(first(value))


def at(step: str, convert: Convert, value: object) -> object:
    """Convert a part of a value, and prepend `step` to the path of a PlacedError."""
    try:
        return convert(value)
    except PlacedError as error:
        raise error.within(step) from None


def on_first_use(build: Callable[[], Convert]) -> Convert:
    """Return a function that calls `build` when it is first needed, and from then on is the result of `build`.

    This allows recursive types, and saves a server from building the codecs that it never uses.
    """
    built: list[Convert] = []

    def first_call(value: object) -> object:
        if not built:
            built.append(build())
        target = built[0]  # if two threads get here, both must install the same function
        try:
            return target(value)
        finally:
            # A wrapper in Python would slow down every later call, so the partial is pointed at the new function.
            # `__setstate__` is the only way to change a partial. This happens after the call, because `target` may
            # itself come from `on_first_use`, and only has its final function by then.
            parts = target if type(target) is functools.partial else functools.partial(target)
            lazy.__setstate__((parts.func, parts.args, parts.keywords, None))  # type: ignore[attr-defined]

    lazy = functools.partial(first_call)
    return lazy
