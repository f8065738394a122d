"""Combines the declarations of a service's interface with those of the class that implements it.

Each declaration is added to the `ServiceSpec` that the server uses, or is reported.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Sequence
from types import FunctionType, MethodType
from typing import Annotated, Any

from rpcfw._core.hints import metadata_of, signature_of
from rpcfw._core.hints.shape import REQUIRED, if_loaded
from rpcfw._core.interface.constraints import constraints_in
from rpcfw._core.interface.declare import specs_of
from rpcfw._core.interface.decorated import BATCHED, blocking_of, is_async
from rpcfw._core.interface.dependencies import Dependency, check_not_from_request, report_hidden
from rpcfw._core.interface.describer import Describer
from rpcfw._core.interface.guards import report_skipped
from rpcfw._core.interface.implementation.definitions import Definition, definitions_of, is_abstract
from rpcfw._core.interface.implementation.equivalence import equivalence_key
from rpcfw._core.interface.implementation.merged_types import copied_type, merged_type
from rpcfw._core.interface.markers import (
    SERVICE_ATTRIBUTE,
    Marker,
    check_assigned,
    is_marked,
    markers_of,
    record_remote,
    unconsumed,
)
from rpcfw._core.interface.options import options_of
from rpcfw._core.interface.schema import service_schema
from rpcfw._core.interface.signature import checked_errors, default_offload, item_type
from rpcfw._core.interface.spec import Inherited, MethodSpec, Offload, Parameter, ServiceSpec
from rpcfw._core.text.logs import get_logger
from rpcfw._core.tree import node_of
from rpcfw.errors import InterfaceError

logger = get_logger("rpcfw")


def offload_of(method: MethodSpec, implementation: Any) -> Offload:
    """Return whether a method runs on the event loop, in a thread or in another process.

    The implementation's `offload` option takes precedence over the interface's. If neither is set, a sync method that
    does not return a stream runs in a thread, because it may block.
    """
    function = _written(implementation, method.attribute)
    blocking = blocking_of(function)
    if blocking is not None:
        return blocking[1]
    own = options_of(function)
    if own is not None and own.offload is not None:
        return own.offload
    if is_async(function):
        return "none"
    declared = method.inherited.offload or (method.offload if method.offload != "none" else None)
    return declared or default_offload(function, method.kind)


def _written(implementation: Any, attribute: str) -> Any:
    """Look up a method of a service instance without binding it."""
    # An instance attribute overrides the method on the class. The instance's `__dict__` is only read if necessary,
    # because doing so slows down later attribute access.
    function = inspect.getattr_static(type(implementation), attribute, None)
    if function is not None and getattr(getattr(implementation, attribute), "__func__", None) is function:
        return function
    return inspect.getattr_static(implementation, attribute, None)


def implemented_spec(spec: ServiceSpec, implementation: Any) -> ServiceSpec:
    """Return a `ServiceSpec` that includes the declarations of the object that implements it.

    Raises InterfaceError if they conflict with those of the interface, or if a safeguard would be ignored.
    """
    cls: Any = implementation.__class__  # a mock keeps the access rules of its spec
    functions = {
        name: _written(implementation, name) or getattr(implementation, name, None)
        for name in (method.attribute for method in spec.methods.values())
    }
    assigned = {
        name: function
        for name, function in functions.items()
        if type(function) in (FunctionType, MethodType)
        and function is not inspect.getattr_static(cls, name, None)
    }
    implemented = _implemented(spec, cls, assigned) if assigned else implemented_class_spec(spec, cls)
    for method in implemented.methods.values():
        check_assigned(implementation, method.attribute, functions[method.attribute], method.markers)
    return implemented


def implemented_class_spec(spec: ServiceSpec, cls: type) -> ServiceSpec:
    """Return a `ServiceSpec` that includes the declarations of an implementing class. Raises InterfaceError."""
    state = [  # a mock may change the class
        (id(inspect.getattr_static(cls, each.attribute, None)), *map(id, _markers(spec, each, cls)))
        for each in spec.methods.values()
    ]
    key: Any = cls
    return _remembered(spec, key, tuple(state))


@functools.lru_cache(maxsize=1024)
def _remembered(spec: ServiceSpec, cls: type, _: object) -> ServiceSpec:
    """Return a cached spec, so that servers of the same class share method specs and therefore codecs."""
    return _implemented(spec, cls, {})


def _implemented(spec: ServiceSpec, cls: type, assigned: dict[str, Any]) -> ServiceSpec:
    methods = {}
    for name, method in spec.methods.items():
        record_remote(cls, method.attribute)
        found = [*definitions_of(method.attribute, cls, spec.interface, assigned.get(method.attribute))]
        parameters = _parameters(method, found, cls, getattr(spec.interface, method.attribute, None))
        if found:
            report_hidden(
                found[0].layers[0], [one for each in found for one in each.dependencies(method).values()]
            )
        pairs = zip(method.parameters, parameters, strict=True) if parameters != method.parameters else ()
        stored = tuple(dataclasses.replace(old, type=copied_type(old.type, new.type)) for old, new in pairs)
        values = {
            "markers": _markers(spec, method, cls),
            "inherited": Inherited(_dependencies(method, found, cls), _offload(found), stored),
            **_options(method, found),
            "parameters": parameters,
        }
        _report_replaced(spec, method, values["markers"], cls)
        changes = {key: value for key, value in values.items() if value != getattr(method, key)}
        methods[name] = dataclasses.replace(method, **changes) if changes else method
    _check_other_members(spec, cls)
    if methods == spec.methods:
        return spec
    schema = service_schema(dataclasses.replace(spec, methods=methods, schema={}))
    for name, method in methods.items():
        if method is not spec.methods[name]:
            methods[name] = dataclasses.replace(method, schema=schema["methods"][name])
    return dataclasses.replace(spec, methods=methods, schema=schema)


def _markers(spec: ServiceSpec, method: MethodSpec, implementation: type) -> tuple[Marker, ...]:
    """Return the `Marker` decorators of a method, from both the interface and its implementation."""
    # If the interface method was replaced, for example by a mock, the decorators of the original method are still
    # included.
    is_replaced = markers_of(method.attribute, spec.interface) != method.markers
    replaced = method.markers if is_replaced else ()
    return markers_of(method.attribute, implementation, spec.interface, replaced=replaced)


def _report_replaced(spec: ServiceSpec, method: MethodSpec, markers: Sequence[Marker], cls: type) -> None:
    """Warn if an access rule or a similar safeguard of an interface or its implementation has no effect."""
    name, where = method.attribute, f"{cls.__name__}.{method.attribute}"
    for each in markers:
        if getattr(each, "_is_for_stubs", False) and method.marker(type(each)) is None:
            logger.warning("%s has %r, which stubs cannot see; put it on the interface", where, each)
    bases = [base for base in spec.interface.__mro__ if name in vars(base) and is_abstract(base, name)]
    for each in _lost_safeguards([*method.markers, *markers_of(name, *bases[:1])], markers):
        if new := [one for one in markers if type(one) is type(each)]:
            logger.warning(
                "%s replaces the interface's %r with %r; repeat the first to apply both", where, each, new
            )
            return
    if cls is spec.interface:
        return
    owners = [base for base in cls.__mro__ if name in vars(base) and base not in spec.interface.__mro__]
    for each in _lost_safeguards(unconsumed(cls), markers):
        is_deliberate = any(is_marked(owner, name, type(each)) for owner in owners)
        if not is_deliberate and (kept := method.marker(type(each))):
            logger.warning(
                "%s has the interface's %r, not its class's %r; put the ones that should apply on the method",
                *(where, kept, each),
            )


def _lost_safeguards(declared: Sequence[Marker], effective: Sequence[Marker]) -> list[Marker]:
    """Return the declared markers that would restrict calls, but do not apply."""
    safeguards = [each for each in declared if each.middleware and not getattr(each, "is_public", False)]
    return [each for each in safeguards if each not in effective]


def _check_other_members(spec: ServiceSpec, cls: type) -> None:
    """Report the markers of a class's members that no service exposes."""
    specs = [spec, *specs_of(spec.interface), *(specs_of(cls) if hasattr(cls, SERVICE_ATTRIBUTE) else ())]
    remote = {method.attribute for each in specs for method in each.methods.values()}
    exposed = {id(inspect.getattr_static(cls, name, None)) for name in remote}
    report_skipped(cls, remote)
    for name in {name for base in cls.__mro__[:-1] for name in vars(base)} - remote:
        member = inspect.getattr_static(cls, name)
        is_exposed = isinstance(member, type) or id(member) in exposed
        for marker in () if is_exposed else unconsumed(member):
            problem = (
                f"{cls.__name__}.{name} is not a remote method, so {marker!r} has no effect; move it to one"
            )
            if marker.middleware and not all(
                marker in _markers(spec, each, cls) for each in spec.methods.values()
            ):
                raise InterfaceError(problem)
            logger.warning("%s", problem)


def _options(method: MethodSpec, found: Sequence[Definition]) -> dict[str, Any]:
    """Return the options that the server can apply by itself, and report those that stubs cannot see."""
    values: dict[str, Any] = {"timeout_s": method.timeout_s, "raises": method.raises}
    is_base = False
    for each in found:
        if getattr(each.layers[0], BATCHED, False) is True:
            raise InterfaceError(
                f"{each.where} is a remote method, so it cannot be @rpcfw.batched; rename it to "
                f"_{method.attribute}_many, and add a method that returns `await self._{method.attribute}_many(item)`"
            )
        is_base = is_base or each.is_interface
        if (own := options_of(each.function)) is None or each.is_interface:
            continue
        if own.local and not is_base:
            raise InterfaceError(
                f"{each.where} is marked as local, but {method.service} exposes it; remove the decorator, or remove "
                "the method from the interface"
            )
        if own.local:
            logger.warning(
                "%s is local, but its override is a remote method; repeat the decorator there", each.where
            )
        ignored = [
            name
            for name in ("timeout_s", "idempotent", "oneway", "name")
            if getattr(own, name) not in (None, False, getattr(method, name))
            and not (is_base and name == "timeout_s" and method.timeout_s)
        ]
        if isinstance(own.timeout_s, int | float) and own.timeout_s > 0:
            values["timeout_s"] = values["timeout_s"] or own.timeout_s
        try:
            errors = checked_errors(
                [*values["raises"], *checked_errors(own.raises, InterfaceError)], InterfaceError
            )
            for error in errors:
                Describer({}).describe_error(error)
        except InterfaceError:  # the interface's decorator explains the problem
            ignored.append("raises")
        else:
            if method.oneway and errors:
                ignored.append("raises")
            values["raises"] = () if method.oneway else errors
        if ignored:
            logger.warning(
                "%s sets %s, which stubs cannot see; set that on the interface, %s",
                *(each.where, " and ".join(ignored), method.path),
            )
    return values


def _offload(found: Sequence[Definition]) -> Offload | None:
    """Return the place to run that an abstract or a wrapped definition selects, and warn if it has no effect."""
    for each in (each for each in found if each.is_interface or not each.is_replaced):
        options, runs = options_of(each.function), found[0].layers[0]
        offload = next(
            filter(None, map(blocking_of, each.layers)), (None, options.offload if options else None)
        )[1]
        if offload is None:
            continue
        is_own = blocking_of(runs) or getattr(options_of(runs), "offload", None)
        if offload not in node_of(Offload).arguments or (
            is_own and offload == "thread" and is_async(inspect.unwrap(runs))
        ):
            logger.warning(
                "%s: offload=%r has no effect; use @rpcfw.in_thread on a `def` method", each.where, offload
            )
        elif (
            not is_own
            and is_async(runs)
            and (offload == "process" or (options and options.offload == "thread"))
        ):
            logger.warning(
                "%s does not run in another %s; use @rpcfw.in_%s as the outermost decorator of a `def` method",
                *(found[0].where, offload, offload),
            )
        return None if is_own or each.is_replaced or offload not in node_of(Offload).arguments else offload
    return None


def _dependencies(
    method: MethodSpec, found: Sequence[Definition], cls: type
) -> tuple[tuple[str, Dependency], ...]:
    """Return the dependencies that the signature of the running function lacks, each with its parameter or ""."""
    if not any(each.dependencies(method) for each in found) or _is_mock(
        inspect.getattr_static(cls, method.attribute, None)
    ):
        return ()
    running = [each for each in found if each.runs]
    own = (
        dict(running[0].dependencies(method))
        if running and running[0].function is running[0].layers[0]
        else {}
    )
    members = {id(value): name for base in cls.__mro__ for name, value in vars(base).items()}
    named = {id(value) for each in found for value in inspect.unwrap(each.function).__globals__.values()}
    provided, added = [*own.items()], list[tuple[str, Dependency]]()

    def same_as(name: str, dependency: Dependency) -> Dependency | None:
        one = dependency.provider
        for key, other in provided:
            is_override = members.get(id(one), 0) == members.get(id(other.provider))
            if one == other.provider or is_override:
                return other
            if (
                key == name
                and not {id(one), id(other.provider)} <= named
                and equivalence_key(one) == equivalence_key(other.provider)
            ):
                return other
        return None

    for each in found:
        earlier: list[tuple[str, Dependency]] = []
        for name, dependency in each.dependencies(method).items():
            is_taken = name in (*dict(provided), *(sent.name for sent in method.parameters))
            is_passed = not is_taken and _accepts(running, each, name)
            if not is_passed and (same := same_as(name, dependency)):
                earlier += [("", same)] * same.use_cache  # it must still run before the following ones
            elif each.is_replaced and not is_passed:
                is_replaced_by_name = name in dict(provided) and not name.startswith("_")
                if not is_replaced_by_name and not hasattr(dependency.provider, "_rpcfw_only_provides"):
                    logger.warning(
                        "%s overrides %s without %r, so that does not run; repeat the parameter if you need it",
                        *(cls.__name__, each.where, dependency),
                    )
            else:
                if not is_passed:
                    _report_alike(each.where, name, dependency, [other for _, other in provided])
                provided.append((name, dependency))
                added += [*earlier, (name if is_passed else "", dependency)]
                earlier = []
    return tuple(added)


def _report_alike(where: str, name: str, dependency: Dependency, others: Sequence[Dependency]) -> None:
    """Warn if a dependency looks like a copy of another one that also runs."""
    for other in others:
        if equivalence_key(other) == equivalence_key(dependency):
            logger.warning(
                "%s: both %r and %r run for %r; share one provider if they are the same",
                *(where, dependency, other, name),
            )
            return


def _is_mock(function: Any) -> bool:
    return isinstance(function, if_loaded("unittest.mock", "NonCallableMock"))


def _accepts(running: Sequence[Definition], source: Definition, name: str) -> bool:
    """Return whether the running method expects the value of another definition's dependency. Warn if in doubt."""
    if not running or (parameter := signature_of(running[-1].function).parameters.get(name)) is None:
        return False
    functions = [each for each in running[0].layers[:-1] if type(each) is FunctionType]
    wrappers = [each for each in functions if not each.__globals__.get("__name__", "").startswith("rpcfw.")]
    if source.runs:
        is_expected = all(each.__code__.co_flags & inspect.CO_VARKEYWORDS for each in wrappers)
    else:  # a decorator or a default may supply the value
        placeholders = (parameter.empty, ..., None, *(() if source.is_replaced else ("", 0)))
        is_expected = not wrappers and parameter.default in placeholders
    if not is_expected:
        logger.warning(
            "%s does not receive the dependency %r of %s; repeat its Depends in the outermost signature",
            running[0].where,
            name,
            source.where,
        )
    return is_expected


def _parameters(
    method: MethodSpec, found: Sequence[Definition], cls: type, declared: Any
) -> tuple[Parameter, ...]:
    """Return the parameters with the constraints of all definitions."""
    parameters = {each.name: each for each in method.parameters}
    is_redeclared = set[str]()
    for each in found:
        if each.is_interface:
            is_redeclared.update(parameters)
            continue
        for name, own in each.parameters(method).items():
            where = f"{each.where}, parameter {own.name!r}"
            hint = each.hint(own.name, cls, declared)
            if (sent := parameters.get(name)) is None:
                check_not_from_request(where, own.replace(annotation=hint))
                if each.runs and own.default is own.empty and constraints_in(metadata_of(hint)):
                    logger.warning("%s is not validated; use the name that the interface has", where)
                continue
            if isinstance(own.default, if_loaded("pydantic.fields", "FieldInfo")):
                hint = Annotated[hint, own.default]
            if each is found[0] and _has_other_default(own, sent.default):
                logger.warning(
                    "%s: the default %r has no effect; change it on the interface", where, own.default
                )
            merged = _merged(where, sent.type, item_type(where, hint) if sent.is_stream else hint)
            if not (each.is_replaced and name in is_redeclared):
                parameters[name] = sent if merged is sent.type else dataclasses.replace(sent, type=merged)
            elif merged is not sent.type:
                logger.warning("%s: an override drops the constraints; repeat them if you need them", where)
            if hint is not Any:
                is_redeclared.add(name)
        if not each.is_replaced:
            _report_result(method, each.where, each.hint("return", cls, declared))
    return tuple(parameters.values())


def _report_result(method: MethodSpec, where: str, hint: Any) -> None:
    """Warn if an implementation's result has a serializer or validator that the interface's lacks."""
    if method.kind.streams_out:
        hint = next(iter(node_of(hint).arguments), Any)
    merged = merged_type(method.result, hint, lambda _: None)
    if merged is not method.result and _count_functions(merged) > _count_functions(method.result):
        logger.warning("%s: the metadata of the result has no effect; declare it on the interface", where)


def _count_functions(hint: Any) -> int:
    return sum(hasattr(note, "func") for part in node_of(hint).walk() for note in part.notes)


def _has_other_default(own: inspect.Parameter, declared: Any) -> bool:
    field: Any = own.default
    if isinstance(own.default, if_loaded("pydantic.fields", "FieldInfo")):
        own = own.replace(
            default=own.empty if field.is_required() or field.default_factory else field.default
        )
    is_comparable = own.default is not own.empty and own.default is not ... and declared is not REQUIRED
    return is_comparable and (own.default == declared) is False


def _merged(where: str, declared: Any, own: Any) -> Any:
    def report(name: str) -> None:
        logger.warning("%s is not validated as %s; declare that type on the interface", where, name)

    return merged_type(declared, own, report)
