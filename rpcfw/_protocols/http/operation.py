"""`HttpOperation`, one way to call a method over HTTP. The router, the codec and the OpenAPI document all read it."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

from rpcfw._core.interface import MethodSpec, Parameter
from rpcfw._core.interface.resumable import Resumable
from rpcfw._protocols.http.parts.body import RequestBody
from rpcfw._protocols.http.parts.form import FormFields
from rpcfw._protocols.http.parts.path import PathTemplate
from rpcfw._protocols.http.parts.query import QueryParameters
from rpcfw._protocols.http.parts.result import ResultFormat


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class HttpOperation:
    """A verb and a path for a method, with the part of the request that holds each parameter.

    In `path`, `query`, `body` and `form`, `Parameter.name` is the name that a caller sends. If a REST route reads
    `page_size` under the alias ``page-size``, the name is ``page-size``, and `aliases` maps it back to `page_size`.

    Attributes:
        form: The fields of the form that the request has in place of a `body`, or None.
        stream: The client stream.
        aliases: The Python name for each alias.
        is_rest: Whether a route declared this operation. Otherwise, it is ``POST /Service/method``.
        rule: The `HttpRule` that declared this operation.
        bind: If the parameters are fields of a request message, a function that builds the message from the values of
            all `parameters`.
        is_proto: Whether the rule uses protobuf's JSON. Descriptors then define the query string and the bodies.
        cancel_on_disconnect: Whether the handler of a complete request is cancelled if its client disconnects.
        hidden_services: For a health check, the services that `expose` omits.
    """

    method: MethodSpec
    verb: str
    path: PathTemplate
    query: QueryParameters = dataclasses.field(default_factory=QueryParameters)
    body: RequestBody = dataclasses.field(default_factory=RequestBody)
    form: FormFields | None = None
    stream: Parameter | None = None
    result: ResultFormat = dataclasses.field(default_factory=ResultFormat)
    aliases: Mapping[str, str] = dataclasses.field(default_factory=dict)
    is_rest: bool = False
    rule: Any = None
    bind: Callable[[tuple[Any, ...]], Any] | None = None
    is_proto: bool = False
    cancel_on_disconnect: bool = True
    hidden_services: frozenset[str] = frozenset()

    @property
    def resumable(self) -> Resumable | None:
        """The marker that declares the method's cursor, or None."""
        return self.method.marker(Resumable)

    @property
    def prefers_events(self) -> bool:
        """Whether a stream is sent as server-sent events unless the client asks for another format."""
        return bool(self.result.events) or (self.is_rest and self.resumable is not None)

    @property
    def in_body(self) -> tuple[Parameter, ...]:
        """The parameters in the body or the form."""
        return (self.form or self.body).parameters

    @property
    def in_url(self) -> tuple[Parameter, ...]:
        """The parameters in the path, followed by those in the query string."""
        return (*self.path.parameters, *self.query.parameters)

    @property
    def parameters(self) -> tuple[Parameter, ...]:
        """All parameters except for a client stream, in the order in which they are decoded."""
        return (*self.in_body, *self.in_url)
