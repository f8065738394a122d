"""Runs the providers of a method's dependencies for each call, and passes their values to the method."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import functools
import inspect
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping
from concurrent.futures import Executor
from types import AsyncGeneratorType, CoroutineType, FunctionType, GeneratorType, MethodType
from typing import Any, Final

from rpcfw._core.call import Call, Handler, serving
from rpcfw._core.call_scope import CallScope, call_thread, passed_guards, scoped_items
from rpcfw._core.hints import signature_of
from rpcfw._core.idempotency_keys import is_replicated_method
from rpcfw._core.interface import Marker, MethodSpec, blocking_of, is_async
from rpcfw._core.interface.dependencies import (
    Dependency,
    Depends,
    Provider,
    check_not_from_request,
    dependency_of,
    function_behind,
    key_of,
    name_of,
    parameters_of,
    report_hidden,
    warn_once,
)
from rpcfw._core.interface.guards import Check, checks_of, guarded, report_skipped, unguarded
from rpcfw._core.interface.implementation.provider_arguments import check_argument
from rpcfw._core.interface.markers import (
    SERVICE_ATTRIBUTE,
    Guard,
    guards_in,
    is_remote,
    markers_of,
    unconsumed,
)
from rpcfw._core.principal import Principal
from rpcfw._core.results import prepare, run_detached
from rpcfw._server.executors import Executors
from rpcfw._server.offload import run_in_thread, thread_items
from rpcfw.errors import Code, InterfaceError, RpcError

# These return their argument as a context manager.
_async_manager: Final = contextlib.asynccontextmanager(lambda generator: generator)
_sync_manager: Final = contextlib.contextmanager(lambda generator: generator)
_DECORATED: Final[Any] = (contextlib.ContextDecorator, contextlib.AsyncContextDecorator)
_MAY_ENTER: Final[Any] = (AsyncGeneratorType, GeneratorType, *_DECORATED)
_UNSET: Final = object()
_MAX_CLASSES: Final = 64


@dataclasses.dataclass(frozen=True, slots=True)
class _Plan:
    """How to run one provider.

    Attributes:
        key: Identifies the provider.
        cache_key: Identifies the value in the cache of a call. None if it is not cached.
        blocks: Whether calling the provider runs sync code, which needs a thread.
        needs: The source of each argument: another provider, "call", "self" or "argument".
        checks: The access rules, which a cache or an override would skip.
        defaults: The parameters that keep their default, including those of the providers in `needs`.
        classes: The classes of values that `_check_class` has recently accepted, and that need no exit code.
        start: Takes the call and returns the provider's coroutine. Only set if that is all there is to do.
        result: The return annotation of a guard.
    """

    dependency: Dependency
    key: Hashable
    cache_key: Hashable
    blocks: bool
    needs: tuple[tuple[str, _Plan | str], ...]
    checks: list[Check]
    defaults: set[str]
    classes: set[type] = dataclasses.field(default_factory=set)
    result: Any = None
    start: Callable[[Call], Awaitable[Any]] | None = None


_BOOLEANS: Final = (bool, bool | None, "bool", "bool | None", "Optional[bool]")
_TESTED: Final = (int, str, list, tuple, set, frozenset, dict, Principal)
"""The types whose false values make a guard without a return annotation reject the call."""
_overrides: dict[Hashable, _Plan] = {}


class _CheckedGuard(Guard):
    """A guard that fails on a function that is not a remote method, because nothing would run it."""

    __repr__ = Guard.__repr__

    def _wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        problem = f"{name_of(function)} is not a remote method, so {self!r} has no effect; move it to one"
        is_in_class = name_of(function).rpartition("<locals>.")[2].count(".")
        first = next(iter(signature_of(function).parameters.values()), None)
        if not (is_in_class or (first and (first.name == "self" or first.kind is first.VAR_POSITIONAL))):
            raise InterfaceError(problem)

        def check(instance: object = None, *_: Any) -> None:  # at startup, a helper class looks like a mixin
            if (
                (call := serving())
                and self not in call.method.markers
                and not is_remote(type(instance), function)
            ):
                raise InterfaceError(problem)

        return guarded(function, check)


def guard(provider: Provider, /, *providers: Provider) -> Marker:
    """Run dependencies before a remote method, without passing their values to it.

    To reject the call, a guard raises an error or returns False.

    To guard all methods of a class, place this decorator below ``@rpcfw.service``. Subclasses and overrides keep the
    guards of their bases. The guards of classes run first, then those of the method, and then its other dependencies.

    Args:
        provider: A provider, the result of `Depends`, or an `Annotated` type that contains one.
        *providers: Further providers, which run in order.

    Example:
        ```python
        @rpcfw.guard(owns_order)
        async def cancel(self, order_id: int) -> None: ...
        ```
    """
    given: list[Any] = [
        dependency_of(
            "guard()", inspect.Parameter("provider", inspect.Parameter.KEYWORD_ONLY, annotation=each)
        )
        or each
        for each in (provider, *providers)
    ]
    for each in given:
        if isinstance(each, Marker) or not (callable(each) or isinstance(each, Dependency)):
            raise TypeError(
                f"guard() expects providers or rpcfw.Depends, as in guard(is_owner), got {each!r}"
            )
    return _CheckedGuard(tuple(each if isinstance(each, Dependency) else Depends(each) for each in given))


@contextlib.contextmanager
def override_dependency(provider: Provider, replacement: Provider, *, enter: bool = False) -> Iterator[None]:
    """Replace the provider of a dependency in all servers of this process, until the block ends.

    Args:
        provider: The function that was passed to `rpcfw.Depends`.
        replacement: Another provider. It can depend on the original one.
        enter: Whether the replacement returns a context manager that must be entered.

    Example:
        ```python
        with rpcfw.testing.override_dependency(get_user, lambda: "ada"):
            assert await notes.whoami() == "ada"
        ```
    """
    if not callable(replacement):
        raise TypeError(f"the replacement must be a function; use `lambda: {replacement!r}`")
    # A service declares a method as a plain function.
    keys = {key_of(provider), key_of(provider.__func__ if inspect.ismethod(provider) else provider)}
    previous = {key: _overrides[key] for key in keys if key in _overrides}
    _overrides.update(dict.fromkeys(keys, _plan(Depends(replacement, enter=enter))))
    try:
        yield
    finally:
        for key in keys:
            del _overrides[key]
        _overrides.update(previous)


def _plan(
    dependency: Dependency,
    service: object = None,
    path: tuple[Provider, ...] = (),
    method: MethodSpec | None = None,
    is_guard: bool = False,
) -> _Plan:
    """Check a provider and the providers that it depends on. Raises InterfaceError if one cannot be called."""
    declared, name = dependency.provider, name_of(dependency.provider)
    if any(declared is each for each in path):
        raise InterfaceError(f"circular dependency: {' -> '.join(map(name_of, (*path, declared)))}")
    provider = _bound(declared, _self_of(service))
    for marker in (*unconsumed(provider), *unconsumed(type(provider))):
        if marker.middleware and not (method and marker in method.markers):
            raise InterfaceError(
                f"{marker!r} has no effect on the provider {name}; move it to the remote method"
            )
    given = provider.keywords if isinstance(provider, functools.partial) else {}
    needs: list[tuple[str, _Plan | str]] = []
    running: list[Dependency] = []
    defaults: set[str] = set()
    for parameter in parameters_of(provider).values():
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD) or parameter.name in given:
            continue
        if inner := dependency_of(name, parameter):
            running.append(inner)
            needs.append((parameter.name, _plan(inner, service, (*path, declared), method, is_guard)))
        elif parameter.annotation in (Call, Call | None):
            needs.append((parameter.name, "call"))
        elif parameter.name == "self":
            needs.append((parameter.name, "self"))
        elif parameter.default is parameter.empty or (
            is_guard and method and parameter.name in _argument_names(service, method)
        ):
            if not (method and parameter.name in _argument_names(service, method)):
                check_not_from_request(f"the provider {name}, parameter {parameter.name!r}", parameter)
            if parameter.default is not parameter.empty:  # `Depends` would pass the default instead
                dependency = dataclasses.replace(dependency, use_cache=False)
                if path:
                    raise InterfaceError(
                        f"a guard depends on {name}, which would receive its own default for {parameter.name!r}; "
                        "remove the default to receive the argument, or rename the parameter"
                    )
            if method:  # an override applies to any method
                check_argument(name, parameter, method)
            needs.append((parameter.name, "argument"))
        else:
            defaults.add(parameter.name)
            check_not_from_request(f"the provider {name}, parameter {parameter.name!r}", parameter)
            if method and parameter.name in _argument_names(service, method):
                warn_once(
                    f"the provider {name} receives its own default for {parameter.name!r}, not the argument of "
                    f"{method.path}; remove the default to receive the argument, or rename the parameter"
                )
            continue
        if parameter.kind is parameter.POSITIONAL_ONLY:
            raise InterfaceError(
                f"the provider {name} must accept {parameter.name!r} by keyword; remove the `/`"
            )
    report_hidden(provider, running)
    function = function_behind(provider)
    is_lazy = inspect.isasyncgenfunction(function) or inspect.isgeneratorfunction(function)
    blocks = not (is_lazy or is_async(provider) or is_async(function))
    key = key_of(declared)
    cache_key = (key, dependency.enter) if dependency.use_cache else None
    checks = checks_of(provider) or checks_of(declared)
    return _Plan(
        dataclasses.replace(dependency, provider=provider),
        key,
        cache_key,
        blocks,
        tuple(needs),
        checks,
        defaults.union(*(need.defaults for _, need in needs if isinstance(need, _Plan))),
        result=signature_of(function).return_annotation
        if is_guard and inspect.isfunction(function) and not is_lazy
        else None,
        start=None if checks or dependency.enter else _starter(provider, needs),
    )


def _starter(provider: Provider, needs: list[tuple[str, Any]]) -> Callable[[Call], Awaitable[Any]] | None:
    """Return a function that starts an `async def` provider, or None if the provider needs more than the call."""
    if (names := _positional_names(provider)) is None:
        return None
    if not needs:
        return lambda _: provider()
    return provider if needs == [(name, "call") for name in names[:1]] else None


def _positional_names(function: Any) -> tuple[str, ...] | None:
    """Return the positional parameters of an `async def` function or method, or None for any other callable.

    Unlike a signature, the result describes a decorator's wrapper, which may expect an argument by keyword.
    """
    is_bound = type(function) is MethodType
    function = function.__func__ if is_bound else function
    if type(function) is not FunctionType or not function.__code__.co_flags & inspect.CO_COROUTINE:
        return None
    return function.__code__.co_varnames[is_bound : function.__code__.co_argcount]


def _guard_plans(service: object, method: MethodSpec) -> list[_Plan]:
    """Check the guards of a method. Raises InterfaceError if one cannot run."""
    plans = [_plan(each, service, method=method, is_guard=True) for each in guards_in(method.markers)]
    nested = [*plans] if is_replicated_method(method) else []
    for plan in nested:
        nested += [need for _, need in plan.needs if isinstance(need, _Plan)]
        if ("self", "self") in plan.needs or getattr(plan.dependency.provider, "__self__", None) is service:
            raise InterfaceError(
                f"the guards of {method.path} run outside the replicated state, so "
                f"{name_of(plan.dependency.provider)} cannot take `self`; check the state in the method"
            )
    return plans


def _argument_names(service: object, method: MethodSpec) -> set[str]:
    """Return the names of a method's arguments, in the interface and in the implementation."""
    own = signature_of(getattr(service, method.attribute)).parameters
    return {*(each.name for each in method.parameters), *[*own][: len(method.parameters)]}


def _check_class(plan: _Plan, cls: type, method: MethodSpec) -> None:
    """Raise InterfaceError if a provider's value has an access rule on its class, which nothing would enforce."""
    for marker in () if hasattr(cls, SERVICE_ATTRIBUTE) else markers_of("", cls):
        if marker.middleware and marker not in method.markers:
            raise InterfaceError(
                f"{marker!r} has no effect on {cls.__name__}, which is not a service; move it to its methods"
            )
    if not hasattr(cls, SERVICE_ATTRIBUTE):
        report_skipped(cls)
    if len(plan.classes) >= _MAX_CLASSES:
        plan.classes.clear()
    if not issubclass(cls, _MAY_ENTER):
        plan.classes.add(cls)


def _self_of(service: object) -> object:
    """Return the object that providers know as `self`. For `from_servicer`, it is not the served object."""
    return vars(type(service)).get("_grpcio_servicer", service)


def _bound(provider: Provider, service: object) -> Provider:
    """Look up a provider on the service if it is one of its methods, so that a subclass can override it."""
    classes = type(service).__mro__
    name = next((name for cls in classes for name, value in vars(cls).items() if value is provider), None)
    if name is None:
        return provider
    specs = [vars(cls)[SERVICE_ATTRIBUTE] for cls in classes if SERVICE_ATTRIBUTE in vars(cls)]
    if any(method.attribute == name for spec in specs for method in spec.methods.values()):
        raise InterfaceError(
            f"the provider {name_of(provider)} is also a remote method, so clients could call it; rename it to "
            f"_{name}, or decorate it with @rpcfw.local"
        )
    method: Provider = getattr(service, name)
    return method


class _Dependencies(CallScope):
    """The values of one call's dependencies."""

    __slots__ = ("_executors", "_replacing", "_service", "_thread", "values")

    def __init__(self, call: Call, service: object, executors: Executors) -> None:
        self.call, self.exits = call, []
        self._service, self._executors = service, executors
        self.values: dict[Hashable, Any] = {}
        self._replacing: tuple[Hashable, ...] = ()
        self._thread: Executor | None = None

    async def provide(self, plan: _Plan) -> Any:
        """Return the value of a dependency, running its provider if necessary."""
        key, replacing = plan.cache_key, self._replacing
        if key in self.values:
            return self.values[key]
        if _overrides and plan.key in _overrides and plan.key not in replacing:
            self._replacing, plan = (*replacing, plan.key), _overrides[plan.key]
        for check in plan.checks:
            check()
        arguments: dict[str, Any] = {}
        for name, need in plan.needs:
            if not isinstance(need, str):
                arguments[name] = await self.provide(need)
            elif need == "call":
                arguments[name] = self.call
            else:
                arguments[name] = _self_of(self._service) if need == "self" else self.call.argument(name)
        self._replacing, provider = replacing, plan.dependency.provider
        value = await self.in_thread(provider, **arguments) if plan.blocks else provider(**arguments)
        if type(value) is CoroutineType:
            value = await value
        if type(value) not in plan.classes or plan.dependency.enter:
            value = await self.accept(plan, value)
        if key is not None:
            self.values[key] = value
        return value

    async def accept(self, plan: _Plan, value: Any) -> Any:
        """Enter a provider's result if it has exit code, and return the checked value of the dependency."""
        if type(value) is AsyncGeneratorType:
            value = await self.enter(_async_manager(value))
        elif type(value) is GeneratorType:
            value = await self._enter_in_thread(_sync_manager(value))
        elif plan.dependency.enter or (issubclass(type(value), _DECORATED) and hasattr(value, "gen")):
            value = await (
                self.enter(value) if hasattr(value, "__aenter__") else self._enter_in_thread(value)
            )
        if (cls := type(value)) not in plan.classes:
            _check_class(plan, cls, self.call.method)
        return value

    async def check(self, guards: list[_Plan]) -> None:
        """Run guards. Raises the error of the first one that rejects the call."""
        passed_guards.set(bool(passed_guards.get()))
        context: Any = self.call.server_context
        if reports := hasattr(context, "in_guards"):
            context.in_guards = True
        for plan in guards:
            value, provider = await self.provide(plan), plan.dependency.provider
            while type(value) is CoroutineType or isinstance(value, asyncio.Future):
                value = await value
            is_predicate = plan.result in _BOOLEANS and plan.key not in _overrides
            is_predicate |= plan.result is inspect.Signature.empty and type(value) in _TESTED
            is_predicate |= value is None and getattr(provider, "__name__", "") == "<lambda>"
            if value is False or (is_predicate and not value):
                raise RpcError(Code.PERMISSION_DENIED, f"{self.call.method.path}: permission denied")
            is_function = inspect.isroutine(value) or isinstance(value, functools.partial)
            if is_function or (isinstance(provider, type) and callable(value)):
                name = name_of(provider)
                raise InterfaceError(f"the guard {name} returned a callable; write guard({name}(...))")
        passed_guards.set(True)
        if reports:
            context.in_guards = False

    async def in_thread(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Run a sync provider or method, in the call's own thread if it has one."""
        context = contextvars.copy_context()
        work = functools.partial(context.run, function, *arguments, **keywords)
        result = await run_in_thread(self._thread or self._executors.threads(), work)
        _adopt(context)
        return result

    async def own_thread(self) -> Executor:
        """Return the thread that is reserved for this call, waiting for one if necessary."""
        # The call keeps one thread to itself. In a shared pool, calls that wait for a database connection could occupy
        # every thread, while the calls that hold the connections wait for a thread. sqlite3 also requires one thread.
        thread: Executor = self._thread or await self.enter(self._executors.reserve_thread())
        self._thread = thread
        call_thread.set((self.call.server_context, thread))
        return thread

    async def _enter_in_thread(self, manager: Any) -> Any:
        thread, context = await self.own_thread(), contextvars.copy_context()

        async def leave(*error: Any) -> None:
            work = functools.partial(context.run, manager.__exit__, *error)
            await run_in_thread(thread, work, may_skip=False)

        def enter() -> Any:
            value = context.run(manager.__enter__)
            self.exits.append(leave)  # here, because the call may be cancelled while this runs
            return value

        value = await run_in_thread(thread, enter)
        _adopt(context)
        return value


def _adopt(context: contextvars.Context) -> None:
    """Copy the context variables that a thread has set to the current task."""
    for variable, value in context.items():
        if variable.get(_UNSET) is not value:
            variable.set(value)


def guard_handler(service: object, method: MethodSpec, executors: Executors) -> Handler:
    """Return a handler that only runs a method's guards, for calls that are answered without running the method."""
    plans = _guard_plans(service, method)

    async def run_guards(call: Call) -> None:
        scope = _Dependencies(call, service, executors)
        async with scope:
            await scope.check(plans)

    return run_guards


def _without_scope(
    function: Callable[..., Awaitable[Any]],
    positional: int,
    plans: list[_Plan],
    new_scope: Callable[[Call], _Dependencies],
    run: Callable[..., Awaitable[Any]],
) -> Handler:
    """Return a handler that only creates a scope if a call needs one, or `run` if every call does.

    `function` is async, and takes the values of `plans` after its `positional` arguments.
    """
    steps = [(plan.start, plan) for plan in plans if plan.start is not None]
    keys = [plan.cache_key for plan in plans]
    if not plans or len(steps) < len(plans) or len({*keys} - {None}) < len(plans):
        return run

    async def resume(call: Call, arguments: list[Any], plan: _Plan | None = None, value: Any = None) -> Any:
        scope = new_scope(call)
        scope.values.update(zip(keys, arguments[len(call.arguments) :], strict=False))
        async with scope:
            if plan is not None:
                scope.values[plan.cache_key] = await scope.accept(plan, value)
            return await run(call, scope)

    async def run_without_scope(call: Call) -> Any:
        arguments = [*call.arguments]
        if len(arguments) != positional:  # a middleware has changed them
            return await run(call)
        for start, plan in steps:
            if _overrides:
                return await resume(call, arguments)
            value = await start(call)
            if type(value) not in plan.classes:
                return await resume(call, arguments, plan, value)
            arguments.append(value)
        return await function(*arguments)

    return run_without_scope


def dependency_handler(
    service: object,
    method: MethodSpec,
    dependencies: Mapping[str, Dependency],
    executors: Executors,
    *,
    in_thread: bool,
    replies: bool = True,
) -> Handler:
    """Return the handler for a method that has dependencies. Raises InterfaceError if a provider is invalid.

    Pass `replies=False` for the follow-up of a call. It runs no guards, and its return value is not a result.
    """
    function = unguarded(getattr(service, method.attribute))
    dependencies = {**dependencies, **{name: each for name, each in method.inherited.dependencies if name}}
    parameters = list(signature_of(function).parameters.values())
    if (blocking := blocking_of(function)) is not None:
        function, _ = blocking
    positional = sum(not parameter.keyword_only for parameter in method.parameters)
    names = [parameter.name for parameter in method.parameters[positional:]]
    # A dependency is passed by keyword, unless a positional argument follows it.
    places: list[tuple[int | str, _Plan]] = [
        (name, _plan(each, service, method=method))
        for name, each in method.inherited.dependencies
        if all(name != parameter.name for parameter in parameters)
    ]
    end = positional
    for index, parameter in enumerate(parameters):
        if parameter.name in dependencies:
            by_position = parameter.kind is parameter.POSITIONAL_ONLY or (
                parameter.kind is parameter.POSITIONAL_OR_KEYWORD and index < end
            )
            end += by_position
            places.append(
                (
                    index if by_position else parameter.name,
                    _plan(dependencies[parameter.name], service, method=method),
                )
            )

    streams_out, guards = method.kind.streams_out, _guard_plans(service, method) if replies else []

    async def run(call: Call, scope: _Dependencies | None = None) -> Any:
        # Closing the scope without `async with` saves three coroutines per call. A stream closes its own scope.
        scope = scope or _Dependencies(call, service, executors)
        try:
            arguments = [*call.arguments]
            keywords = {}
            if names:
                keywords = dict(zip(names, arguments[positional:], strict=True))
                del arguments[positional:]
            if guards:
                await scope.check(guards)
            for place, plan in places:
                value = await scope.provide(plan)
                if not isinstance(place, str):
                    arguments.insert(place, value)
                elif place:
                    keywords[place] = value
            if not in_thread:
                result = function(*arguments, **keywords)
            elif streams_out:
                start = functools.partial(function, *arguments, **keywords)
                return thread_items(await scope.own_thread(), start, call)
            else:
                result = await scope.in_thread(
                    run_detached, call, functools.partial(function, *arguments, **keywords)
                )
            if type(result) is CoroutineType or inspect.isawaitable(result):
                result = await result
            if not scope.exits or streams_out:
                return result
            result = prepare(call, result, function) if replies else result
        except BaseException as error:
            if not streams_out:
                await scope.__aexit__(type(error), error, error.__traceback__)
            raise
        await scope.__aexit__(None, None, None)
        return result

    async def handle_stream(call: Call) -> Any:
        scope = _Dependencies(call, service, executors)
        defer_headers: Callable[[bool], object] = getattr(call.server_context, "defer_headers", bool)

        async def start() -> Any:
            defer_headers(True)
            items = await run(call, scope)
            defer_headers(False)
            return items

        return scoped_items(scope, start)

    plans = [*guards, *(plan for _, plan in places)]
    handler: Handler = handle_stream if streams_out else run
    following = (_positional_names(function) or ())[positional : positional + len(places)]
    if not (guards or names or streams_out or in_thread) and following == tuple(place for place, _ in places):
        new_scope = functools.partial(_Dependencies, service=service, executors=executors)
        handler = _without_scope(function, positional, plans, new_scope, run)
    handler.__dict__["provider_defaults"] = {name for plan in plans for name in plan.defaults}  # for HTTP
    return handler
