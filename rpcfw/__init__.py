"""Typed RPC between Python services, with a Python class as the interface.

Serve an implementation with `serve` or ``rpcfw run``, and call it with `connect` and a stub.

Example:
    ```python
    @rpcfw.service("shop.Orders")
    class Orders(Protocol):
        async def get(self, order_id: int) -> Order: ...
    ```
"""

from typing import TYPE_CHECKING, Any

from rpcfw import _aliases
from rpcfw._client.client import Client, connect
from rpcfw._client.cluster.events import ClusterEvent, Event, EventKind
from rpcfw._client.cluster.options import ClusterOptions
from rpcfw._client.started_streams import mark_started, wait_started
from rpcfw._core.call import Call, Handler, Middleware, current_call, detached, set_reply_metadata
from rpcfw._core.call_route import CallRoute, Route
from rpcfw._core.codec.containers import set_message_limits
from rpcfw._core.custom_types import register_type
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.interface import (
    CallKind,
    Marker,
    MethodSpec,
    Parameter,
    ServiceSpec,
    idempotent,
    local,
    method,
    service,
    spec_of,
)
from rpcfw._core.interface.declare import on_release
from rpcfw._core.interface.dependencies import Depends
from rpcfw._core.items import aclosing
from rpcfw._core.limits import ConnectionLimits, Settings
from rpcfw._core.metadata import Metadata
from rpcfw._core.observers.observer import ObservedCall, Observer, RefusedRequest, Side
from rpcfw._core.principal import Principal
from rpcfw._core.references import Ref, Remote
from rpcfw._core.reflection import Reflection
from rpcfw._protocols.calls.stub import Stub, with_options
from rpcfw._protocols.dispatcher import Dispatcher, ServedMethod, ServerContext, ServerProtocol
from rpcfw._protocols.native.client.options import ConnectionOptions
from rpcfw._server.background import after_reply, wait_for_shutdown
from rpcfw._server.batching import batched
from rpcfw._server.offload import in_process, in_thread
from rpcfw._server.references.proxies import release
from rpcfw._server.registration import Membership, ServiceRegistration, register
from rpcfw._server.server import Limits, Server, serve
from rpcfw._server.skeleton import Skeleton
from rpcfw._server.worker_state import on_process_start
from rpcfw.blocking import BlockingClient, BlockingStub
from rpcfw.errors import Code, InterfaceError, Origin, Redirect, ReferenceLost, RpcError, ServiceError
from rpcfw.registry import Registration, Registry, open_registry
from rpcfw.transport import TlsConfig

if TYPE_CHECKING:
    from rpcfw import grpc as grpc
    from rpcfw import http as http
    from rpcfw import naming as naming
    from rpcfw import raft as raft
    from rpcfw.naming import lookup as lookup

__version__ = "0.3.0.dev0"

__all__ = [
    "BlockingClient",
    "BlockingStub",
    "Call",
    "CallKind",
    "CallRoute",
    "Client",
    "ClusterEvent",
    "ClusterOptions",
    "Code",
    "ConnectionLimits",
    "ConnectionOptions",
    "Depends",
    "Dispatcher",
    "Endpoint",
    "Event",
    "EventKind",
    "Handler",
    "InterfaceError",
    "Limits",
    "Marker",
    "Membership",
    "Metadata",
    "MethodSpec",
    "Middleware",
    "ObservedCall",
    "Observer",
    "Origin",
    "Parameter",
    "Principal",
    "Redirect",
    "Ref",
    "ReferenceLost",
    "Reflection",
    "RefusedRequest",
    "Registration",
    "Registry",
    "Remote",
    "Route",
    "RpcError",
    "ServedMethod",
    "Server",
    "ServerContext",
    "ServerProtocol",
    "ServiceError",
    "ServiceRegistration",
    "ServiceSpec",
    "Settings",
    "Side",
    "Skeleton",
    "Stub",
    "TlsConfig",
    "aclosing",
    "after_reply",
    "batched",
    "connect",
    "current_call",
    "detached",
    "idempotent",
    "in_process",
    "in_thread",
    "local",
    "lookup",
    "mark_started",
    "method",
    "naming",
    "on_process_start",
    "on_release",
    "open_registry",
    "register",
    "register_type",
    "release",
    "serve",
    "service",
    "set_message_limits",
    "set_reply_metadata",
    "spec_of",
    "wait_for_shutdown",
    "wait_started",
    "with_options",
]

_aliases.install()


def __getattr__(name: str) -> Any:
    """Import `grpc`, `http`, `naming`, `raft` and the module paths of earlier releases on first use."""
    from importlib import import_module

    if name in ("grpc", "http", "raft"):
        return import_module(f"rpcfw.{name}")
    if name in ("naming", "lookup"):
        naming = import_module("rpcfw.naming")
        return naming if name == "naming" else naming.lookup
    return _aliases.submodule_getter(__name__)(name)
