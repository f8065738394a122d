"""The description of a service: names, kinds of calls, types and options.

It is immutable, and the common source for stubs, skeletons, codecs, reflection and the compatibility check. Annotations
are read in `declare`.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Mapping
from typing import Any, Final, Literal, TypeVar

from rpcfw._core.interface.markers import Marker

M = TypeVar("M", bound=Marker)


class CallKind(enum.Enum):
    """The four kinds of call, as gRPC names them."""

    UNARY = "unary"
    SERVER_STREAM = "server stream"
    CLIENT_STREAM = "client stream"
    BIDIRECTIONAL = "bidirectional"

    streams_in: bool
    """Whether the client sends a stream of items."""
    streams_out: bool
    """Whether the server replies with a stream of items."""

    def __init__(self, label: str) -> None:
        # attributes instead of properties, because every call reads them
        self.streams_in = label in ("client stream", "bidirectional")
        self.streams_out = label in ("server stream", "bidirectional")


class _Required(enum.Enum):
    REQUIRED = "required"

    def __repr__(self) -> str:
        return "REQUIRED"


REQUIRED: Final = _Required.REQUIRED
"""Marks a parameter without a default."""

MAX_TIMEOUT_S: Final = 42_949
"""The longest timeout, in seconds (11.9 hours). The wire format cannot express more."""

Offload = Literal["none", "thread", "process"]
"""Where a handler runs: on the event loop, or, if it blocks, in a thread or another process."""


@dataclasses.dataclass(frozen=True, slots=True)
class Parameter:
    """One parameter of a method, in the order of the signature.

    `type` is the resolved annotation. For the parameter that carries the client's stream, `is_stream` is true and
    `type` is the type of one item. `keyword_only` matters for the signature only, not for the wire.
    """

    name: str
    type: Any
    default: Any = REQUIRED
    is_stream: bool = False
    keyword_only: bool = False


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class MethodSpec:
    """One remote method. If the reply is a stream, `result` is the type of one item.

    Attributes:
        name: the method's name on the wire.
        path: the same with the service's name: ``shop.Orders/place``.
        attribute: the method's name in Python. It differs from `name` if that was set by ``name=``.
        timeout_s: how many seconds a call may take, unless the caller sets another timeout; None for the client's
            default.
        raises: the declared errors, which arrive at the caller as the same class.
        fingerprint: 16 hex digits for the wire format: names, types, which parameters have defaults, kind.
        places: the same for the names of fields that are sent by position; empty if there are none.
        schema: the method's part of the service's schema. It refers to `definitions`.
        markers: data that decorators have attached, on a server also to the implementing method. See `marker`.
    """

    service: str
    name: str
    kind: CallKind
    parameters: tuple[Parameter, ...]
    result: Any
    timeout_s: float | None = None
    idempotent: bool = False
    oneway: bool = False
    raises: tuple[type[Exception], ...] = ()
    offload: Offload = "none"
    doc: str = ""
    fingerprint: str = ""
    attribute: str = ""
    places: str = ""
    schema: Mapping[str, Any] = dataclasses.field(default_factory=dict, repr=False)
    definitions: Mapping[str, Any] = dataclasses.field(default_factory=dict, repr=False)
    markers: tuple[Marker, ...] = ()
    path: str = dataclasses.field(init=False, repr=False, default="")

    def __post_init__(self) -> None:
        object.__setattr__(self, "path", f"{self.service}/{self.name}")
        if not self.attribute:
            object.__setattr__(self, "attribute", self.name)

    def marker(self, kind: type[M]) -> M | None:
        """The marker of a kind; None if the method has none, the topmost if it has several."""
        return next((marker for marker in self.markers if isinstance(marker, kind)), None)

    @property
    def stream_parameter(self) -> Parameter | None:
        """The parameter that carries the client's stream, if there is one."""
        return next((parameter for parameter in self.parameters if parameter.is_stream), None)


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class ServiceSpec:
    """One service: its name and version on the wire, and its methods by name in the order of their declaration.

    `schema` is its description as plain data, made when the service is declared; see `schema.service_schema`.
    """

    name: str
    version: str
    methods: Mapping[str, MethodSpec]
    interface: type
    doc: str = ""
    schema: Mapping[str, Any] = dataclasses.field(default_factory=dict)
