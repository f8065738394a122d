"""Compares a generated stub with its interface when the stub is imported.

A generated method passes its arguments by position, and has its own copy of their defaults. If the interface has been
edited since, a value could reach another parameter. Only signatures are compared, so this covers the files of every
release, and the calls of a current stub do not pay for it.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from types import FunctionType

from rpcfw._core.hints import signature_of
from rpcfw._core.interface import REQUIRED, MethodSpec, ServiceSpec
from rpcfw._core.interface.dependencies import warn_once
from rpcfw._core.interface.spec import Parameter
from rpcfw._core.interface.versions.inspection import allows_stale_stubs
from rpcfw.errors import InterfaceError


def reconcile(stub: type, *, is_async: bool) -> None:
    """Give a generated stub the current defaults of its interface. Other classes are left alone.

    Raises:
        InterfaceError: A method of the stub can no longer call the interface correctly.
    """
    if allows_stale_stubs.get():
        return
    lacks_parameters = False
    for function, method in _generated_methods(stub):
        written = list(signature_of(function).parameters.values())[1:]
        problem = _parameter_problem(written, method)
        # A blocking method looks the same for both kinds of result, but its module also has the asynchronous one.
        was_stream = not inspect.iscoroutinefunction(function)
        if is_async and was_stream != method.kind.streams_out:
            problem = "now returns a stream" if method.kind.streams_out else "no longer returns a stream"
        if problem:
            raise InterfaceError(_outdated(stub, method, problem))
        for old, new in zip(written, method.parameters, strict=False):
            if old.name != new.name:
                warn_once(_outdated(stub, method, f"now receives {old.name!r} as {new.name!r}"))
        _update_defaults(function, written, method)
        lacks_parameters |= len(written) < len(method.parameters)
    if lacks_parameters:
        for name in ("_call", "_stream"):
            setattr(stub, name, _with_appended_defaults(getattr(stub, name)))


def _generated_methods(stub: type) -> Iterator[tuple[FunctionType, MethodSpec]]:
    """Yield each function of a generated stub with the method that it calls.

    A generated module holds the service in a constant such as `_ORDERS`, and each method in one such as `_ORDERS_GET`.
    """
    service = vars(stub).get("service")
    module = sys.modules.get(stub.__module__)
    if not isinstance(service, ServiceSpec) or module is None:
        return
    constants = {name: value for name, value in vars(module).items() if name.startswith("_")}
    prefix = next((name for name, value in constants.items() if value is service), None)
    if prefix is None:
        return
    for attribute, function in vars(stub).items():
        name = f"{prefix}_{attribute.strip('_').upper()}"
        # The generator appends underscores to a name that is taken.
        while isinstance(function, FunctionType) and name in constants:
            method = constants[name]
            if isinstance(method, MethodSpec) and service.methods.get(method.name) is method:
                constants[name] = None  # `get` and `get_` start from the same name
                yield function, method
                break
            name += "_"


def _parameter_problem(written: list[inspect.Parameter], method: MethodSpec) -> str:
    """Return why the parameters of a stub's method do not suit the interface, or an empty string."""
    old_names = [each.name for each in written]
    new_names = [each.name for each in method.parameters]
    difference = f"now takes ({', '.join(new_names)}) instead of ({', '.join(old_names)})"
    appended = method.parameters[len(written) :]
    if len(new_names) < len(old_names) or any(each.default is REQUIRED for each in appended):
        return difference
    for old, new in zip(written, method.parameters, strict=False):
        has_moved = old.name in new_names or new.name in old_names
        if old.name != new.name and (has_moved or not _is_identified_by_position(old, new)):
            return difference
        if old.default is not old.empty and new.default is REQUIRED:
            return f"no longer has a default for {new.name!r}"
    return ""


def _is_identified_by_position(old: inspect.Parameter, new: Parameter) -> bool:
    """Return whether a parameter is required and positional. Any other may have been replaced, rather than renamed."""
    return old.default is old.empty and new.default is REQUIRED and not new.keyword_only


def _update_defaults(function: FunctionType, written: list[inspect.Parameter], method: MethodSpec) -> None:
    current = {each.name: each.default for each in method.parameters}
    optional = [each for each in written if each.default is not each.empty]
    positional = [each.name for each in optional if each.kind is not each.KEYWORD_ONLY]
    keyword_only = [each.name for each in optional if each.kind is each.KEYWORD_ONLY]
    # CPython stops optimizing calls to a function whose defaults were assigned, so leave a current one alone.
    if any(not _is_same(each.default, current[each.name]) for each in optional):
        function.__defaults__ = tuple(current[name] for name in positional)
        function.__kwdefaults__ = {name: current[name] for name in keyword_only}


def _with_appended_defaults(send: Callable[..., object]) -> Callable[..., object]:
    """Wrap `_call` or `_stream`, because middleware and codecs expect an argument for each parameter."""

    def send_all(stub: object, method: MethodSpec, arguments: tuple[object, ...]) -> object:
        for parameter in method.parameters[len(arguments) :]:
            arguments += (parameter.default,)
        return send(stub, method, arguments)

    return send_all


def _is_same(old: object, new: object) -> bool:
    """Compare two defaults. `==` would confuse 1 with True, and is not a bool for arrays."""
    return old is new or (type(old) is type(new) and repr(old) == repr(new))


def _outdated(stub: type, method: MethodSpec, change: str) -> str:
    return (
        f"the generated module {stub.__module__} is out of date: {method.service}.{method.attribute} {change}; "
        "run the `rpcfw gen` command at the top of that file again"
    )
