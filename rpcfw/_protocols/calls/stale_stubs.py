"""Compares a generated stub with its interface when the stub is imported.

A generated method passes its arguments by position, and has its own copy of their defaults. If the interface has been
edited since, a value could reach another parameter. Types are not compared, because calls use those of the interface.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable

from rpcfw._core.hints import signature_of
from rpcfw._core.interface import REQUIRED, MethodSpec, ServiceSpec
from rpcfw._core.interface.versions.inspection import allows_stale_stubs
from rpcfw.errors import InterfaceError


def reject_stale_stub(stub: type, base: type, *, is_async: bool) -> None:
    """Raise `InterfaceError` if a direct subclass of `base` differs from the `service` that it declares."""
    service = vars(stub).get("service")
    if stub.__bases__ != (base,) or not isinstance(service, ServiceSpec) or allows_stale_stubs.get():
        return
    functions = {name: each for name, each in vars(stub).items() if inspect.isfunction(each)}
    attributes = {method.attribute for method in service.methods.values()}
    unknown = [name for name in functions if name not in attributes and not name.startswith("_")]
    for method in service.methods.values():
        if method.attribute in functions:
            change = _change(functions[method.attribute], method, is_async=is_async)
        elif unknown:  # such a function may still call this method by its wire name, with other parameters
            change = f"is missing from the stub, which has {unknown[0]!r} instead"
        else:
            continue  # the stub cannot call a method that was added
        if change:
            raise InterfaceError(
                f"the generated module {stub.__module__} is out of date: {method.service}.{method.attribute} "
                f"{change}; run the `rpcfw gen` command at the top of that file again"
            )


def _change(function: Callable[..., object], method: MethodSpec, *, is_async: bool) -> str:
    """Describe how a method differs from the stub's function of the same name, or return an empty string."""
    # A blocking method looks the same for both kinds of result, but its module also has the asynchronous one.
    was_stream = not inspect.iscoroutinefunction(function)
    if is_async and was_stream != method.kind.streams_out:
        return "now returns a stream" if method.kind.streams_out else "no longer returns a stream"
    written = list(signature_of(function).parameters.values())[1:]
    old_names = ", ".join(each.name for each in written)
    new_names = ", ".join(each.name for each in method.parameters)
    if old_names != new_names:
        return f"now takes ({new_names}) instead of ({old_names})"
    for old, new in zip(written, method.parameters, strict=True):
        if (old.kind is old.KEYWORD_ONLY) != new.keyword_only:
            return f"now takes {new.name!r} {'only' if new.keyword_only else 'by position or'} by keyword"
        old_default = REQUIRED if old.default is old.empty else old.default
        if _is_same(old_default, new.default):
            continue
        if new.default is REQUIRED:
            return f"no longer has a default for {new.name!r}"
        return (
            f"now has the default {new.name}={new.default!r} "
            "(if that varies between runs, declare None and compute the value in the method)"
        )
    return ""


def _is_same(old: object, new: object) -> bool:
    """Compare two defaults. `==` would confuse 1 with True, and is not a bool for arrays."""
    return old is new or (type(old) is type(new) and repr(old) == repr(new))
