"""Lists the methods of the objects that a server is given: by number, by name, and by their code."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Sequence
from types import CodeType
from typing import Any

from rpcfw._core.call import Middleware
from rpcfw._core.interface import ServiceSpec, implemented_spec, spec_of, specs_of
from rpcfw._core.limits import ConnectionLimits
from rpcfw._core.method_codec import codec_of
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.native.server.exchange import MethodTable
from rpcfw._protocols.native.wire.handshake import Hello, MethodEntry
from rpcfw._server.offload import Executors
from rpcfw._server.skeleton import handlers_of
from rpcfw.errors import InterfaceError
from rpcfw.middleware import IdempotencyCache


@dataclasses.dataclass(frozen=True, slots=True)
class ServedMethods:
    """The methods of one server.

    Attributes:
        table: by the numbers that the handshake tells.
        by_name: by service and name.
        codes: their names by code, to tell which one blocks the loop.
    """

    table: MethodTable
    by_name: dict[str, ServedMethod]
    codes: dict[CodeType, str]


def serve_methods(
    served: Sequence[tuple[Any, ServiceSpec]],
    middleware: Sequence[Middleware],
    executors: Executors,
    limits: ConnectionLimits,
) -> ServedMethods:
    """Number the methods of all services, and wrap them in the middleware.

    Raises InterfaceError when two implementations serve the same name, ValueError for a wrong order of middleware.
    """
    entries: list[ServedMethod | None] = [None]
    by_name: dict[str, ServedMethod] = {}
    codes: dict[CodeType, str] = {}
    services: dict[str, tuple[str, dict[str, MethodEntry]]] = {}
    for implementation, spec in served:
        if spec.name in services:
            raise InterfaceError(
                f"two implementations serve {spec.name!r}; give one of the services another name"
            )
        methods: dict[str, MethodEntry] = {}
        for method, handler in handlers_of(implementation, spec, executors).items():
            entry = ServedMethod(codec_of(method), handler, middleware)
            methods[method.name] = MethodEntry(len(entries), method.fingerprint, method.places)
            by_name[method.path] = entry
            entries.append(entry)
            code = getattr(inspect.unwrap(getattr(implementation, method.attribute)), "__code__", None)
            if code is not None:
                codes[code] = method.path
        services[spec.name] = (spec.version, methods)
    memory = next((wrap.memory for wrap in middleware if isinstance(wrap, IdempotencyCache)), "")
    _check_idempotency_cache(middleware)
    return ServedMethods(MethodTable(entries, Hello(limits, services, memory)), by_name, codes)


def services_of(implementations: Sequence[Any]) -> list[tuple[Any, ServiceSpec]]:
    """Each implementation with each of its services. What is the first of one is no further service of another."""
    firsts = [spec_of(implementation) for implementation in implementations]
    names = {spec.name for spec in firsts}
    return [
        (implementation, implemented_spec(spec, implementation))
        for implementation, first in zip(implementations, firsts, strict=True)
        for spec in specs_of(implementation)
        if spec is first or spec.name not in names
    ]


def _check_idempotency_cache(middleware: Sequence[Middleware]) -> None:
    """Refuse an `IdempotencyCache` that would answer callers before anybody asks who they are, or that no client would
    know of.

    Raises ValueError.
    """
    remembers = False
    for wrap in middleware:
        remembers = remembers or isinstance(wrap, IdempotencyCache)
        for each in getattr(wrap, "scoped", (wrap,)):  # of `only_for`
            if each is not wrap and isinstance(each, IdempotencyCache):
                raise ValueError(
                    "middleware: only_for(..., IdempotencyCache()) remembers some methods, and clients are told of a "
                    "whole server whether it does; write IdempotencyCache() itself, which passes calls without a key"
                )
            if remembers and callable(getattr(each, "admit", None)):
                name = type(each).__name__
                raise ValueError(
                    f"middleware: IdempotencyCache stands before {name} and would tell strangers the results that it "
                    f"remembers; write [{name}(...), IdempotencyCache()]"
                )
