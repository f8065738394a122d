"""Interfaces: a typed Python class read into the description from which everything else is made."""

from rpcfw.interface.compatibility import Change, compare, compare_all
from rpcfw.interface.declare import (
    idempotent,
    local,
    method,
    names_of_extensions,
    service,
    spec_of,
    specs_of,
)
from rpcfw.interface.decorated import blocking_of, is_async, mark_blocking
from rpcfw.interface.fit import misfit
from rpcfw.interface.implementation import implemented_spec, offload_of
from rpcfw.interface.markers import Marker, check_handled
from rpcfw.interface.schema import schema_of, service_schema
from rpcfw.interface.schema_types import Schema
from rpcfw.interface.spec import REQUIRED, CallKind, MethodSpec, Offload, Parameter, ServiceSpec

__all__ = [
    "REQUIRED",
    "CallKind",
    "Change",
    "Marker",
    "MethodSpec",
    "Offload",
    "Parameter",
    "Schema",
    "ServiceSpec",
    "blocking_of",
    "check_handled",
    "compare",
    "compare_all",
    "idempotent",
    "implemented_spec",
    "is_async",
    "local",
    "mark_blocking",
    "method",
    "misfit",
    "names_of_extensions",
    "offload_of",
    "schema_of",
    "service",
    "service_schema",
    "spec_of",
    "specs_of",
]
