"""Checks of arguments whose errors name the argument, the value and the fix.

They are for objects that are made once, such as a client, its options and policies, and too slow for calls. They check
types; a class checks the range of its arguments itself. Nothing here imports another part of rpcfw.
"""

from __future__ import annotations

import difflib
import dis
import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from numbers import Real
from types import CodeType, FunctionType
from typing import ParamSpec, TypeVar

from rpcfw._core.hints import signature_of

P = ParamSpec("P")
T = TypeVar("T")

_MAX_SHOWN = 80


def check_object(value: object, name: str, method: str, example: str) -> None:
    """Raise TypeError for an object without the method, or a class in place of an object."""
    if isinstance(value, type):
        fix = _as_code(value) if callable(getattr(value, method, None)) else example
        raise TypeError(f"{name}={shown(value)} is a class: write {fix}")
    if not callable(getattr(value, method, None)):
        raise TypeError(f"{name}={shown(value)} has no method {method}(): write {example}")


def check_objects(values: object, name: str, method: str, example: str) -> None:
    """Raise TypeError unless it is a sequence of objects with the method."""
    for index, value in enumerate(_sequence_of(values, name, method, example)):
        check_object(value, f"{name}[{index}]", method, example)


def check_middleware(values: object, name: str = "middleware") -> None:
    """Raise TypeError unless it is a sequence of middleware, as far as that can be checked without calling them.

    A class is accepted if its objects are handlers, that is if their `__call__` is a coroutine function.
    """
    for index, value in enumerate(_sequence_of(values, name, "__call__", "Retry()")):
        which = f"{name}[{index}]={shown(value)}"
        if isinstance(value, type):
            if not inspect.iscoroutinefunction(inspect.getattr_static(value, "__call__", None)):
                raise TypeError(f"{which} is a class: write {_as_code(value)}")
        elif not callable(value):
            raise TypeError(f"{which} is not a function that takes a handler and returns one: write Retry()")
        elif inspect.iscoroutinefunction(value) or inspect.iscoroutinefunction(type(value).__call__):
            raise TypeError(
                f"{which} is a coroutine function: write a plain one, which takes a handler and returns one that "
                "awaits it"
            )


def check_maker(value: object, name: str, method: str, example: str) -> None:
    """Raise TypeError unless it is a function without arguments that makes objects with the method.

    The function is not called, so only classes are checked for the method.
    """
    if not callable(value):
        if callable(getattr(value, method, None)):
            raise TypeError(
                f"{name}={shown(value)} is one object, and each node needs its own: "
                f"write {name}=lambda: {_as_code(value)}"
            )
        raise TypeError(f"{name}={shown(value)} is not a function that makes one: write {name}={example}")
    if isinstance(value, type) and not callable(getattr(value, method, None)):
        raise TypeError(
            f"{name}={shown(value)} makes objects without a method {method}(): write {name}={example}"
        )
    try:
        signature = signature_of(value)
    except (TypeError, ValueError):  # some functions written in C have no signature
        return
    try:
        signature.bind()
    except TypeError as error:
        fix = _as_code(value) if isinstance(value, type) else "..."
        raise TypeError(
            f"{name}={shown(value)} is called without arguments ({error}): write {name}=lambda: {fix}"
        ) from None


def check_instance(value: object, name: str, kind: type, example: str) -> None:
    """Raise TypeError unless it is an instance of the class. For a dict, the message shows the equivalent call."""
    if isinstance(value, kind):
        return
    if isinstance(value, Mapping) and value and all(isinstance(key, str) for key in value):
        example = f"{kind.__name__}({', '.join(f'{key}={shown(item)}' for key, item in value.items())})"
    raise TypeError(f"{name}={shown(value)} is not an object of the class {kind.__name__}: write {example}")


def explains_names(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function so that its TypeError for an unknown keyword argument suggests the right one."""
    known = [name for name, p in signature_of(function).parameters.items() if p.kind is p.KEYWORD_ONLY]

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return function(*args, **kwargs)
        except TypeError:
            for name, value in kwargs.items():
                if name not in known:
                    near = difflib.get_close_matches(name, known, 1, 0.6)
                    fix = f"write {near[0]}={shown(value)}" if near else f"it has {', '.join(known)}"
                    raise TypeError(f"{function.__name__}() has no argument {name}=: {fix}") from None
            raise

    return call


def returns_nothing(function: object) -> bool:
    """Whether a function certainly never returns a value, by its bytecode."""
    return isinstance(function, FunctionType) and _returns_nothing(function.__code__)


@functools.lru_cache(maxsize=1024)
def _returns_nothing(code: CodeType) -> bool:
    if code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        return False
    ends, before = 0, None
    for step in dis.get_instructions(code):
        if step.opname == "RETURN_VALUE":
            is_none = before is not None and before.opname == "LOAD_CONST" and before.argval is None
            if not is_none or step.is_jump_target:
                return False
            ends += 1
        elif step.opname == "RETURN_CONST":  # Python 3.12 and 3.13
            if step.argval is not None:
                return False
            ends += 1
        before = step
    return ends > 0


def check_function(value: object, name: str, what: str, example: str) -> None:
    """Raise TypeError unless it is callable; `what` names its argument in the message."""
    if not callable(value):
        raise TypeError(f"{name}={shown(value)} is not a function of {what}: write {example}")


def check_mapping(value: object, name: str, example: str) -> None:
    """Raise TypeError unless it is a mapping with text as keys."""
    if not isinstance(value, Mapping):
        raise TypeError(f"{name}={shown(value)} is not a dict: write {example}")
    for key in value:
        if not isinstance(key, str):
            raise TypeError(f"{name}: the key {shown(key)} is not text: write {example}")


def check_text(value: object, name: str, example: str) -> None:
    """Raise TypeError unless it is text."""
    if not isinstance(value, str):
        fix = f'"{value}"' if isinstance(value, int | float) and not isinstance(value, bool) else example
        raise TypeError(f"{name}={shown(value)} is not text: write {fix}")


def check_number(value: object, name: str) -> None:
    """Raise TypeError unless it is a number. A text that contains a number is refused too."""
    if isinstance(value, str):
        number = value.strip().removesuffix("%").removesuffix("s").strip()
        try:
            percent = value.strip().endswith("%")
            fix = f": write {float(number) / 100:g}" if percent else f": write {float(number):g}"
        except ValueError:
            fix = ": give a number"
        raise TypeError(f"{name}={shown(value)} is text{fix}")
    if not isinstance(value, Real) or isinstance(value, bool):
        seconds: Callable[[], float] | None = getattr(value, "total_seconds", None)
        fix = f"write {seconds():g}" if seconds is not None else "give a number"
        raise TypeError(f"{name}={shown(value)} is not a number: {fix}")


def shown(value: object) -> str:
    """Format a value for a message: shortened, and a class by its name."""
    if isinstance(value, type):
        return f"<class {value.__qualname__}>"
    # The repr would be an address in memory.
    if type(value).__repr__ is object.__repr__ or inspect.isfunction(value):
        return f"<{getattr(value, '__name__', None) or type(value).__name__ + ' object'}>"
    text = repr(value)
    return text if len(text) <= _MAX_SHOWN else f"{text[:_MAX_SHOWN]}..."


def _sequence_of(values: object, name: str, method: str, example: str) -> Sequence[object]:
    """The values, if they are in a sequence. Raises TypeError otherwise."""
    if isinstance(values, Sequence) and not isinstance(values, str | bytes):
        return values
    fix = _as_code(values) if callable(getattr(values, method, None)) else example
    raise TypeError(f"{name}={shown(values)} is not a list: write {name}=[{fix}]")


def _as_code(value: object) -> str:
    """The code for a value in a message: a call of a class, or the name of a function."""
    if not isinstance(value, type):
        name: str = getattr(value, "__name__", None) or f"{type(value).__name__}(...)"
        return name
    try:
        parameters = signature_of(value).parameters.values()
    except (TypeError, ValueError):
        return f"{value.__name__}(...)"
    needed = [
        p.name for p in parameters if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)
    ]
    return f"{value.__name__}({', '.join(needed)})"
