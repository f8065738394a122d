"""gRPC's standard health checking and server reflection services.

Their calls run the methods of `rpcfw.Health` and `rpcfw.Reflection`, so middleware and access rules apply to them.
"""

import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, ClassVar, cast

from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from rpcfw import health
from rpcfw._core.codec import MessageError
from rpcfw._core.interface import ServiceSpec
from rpcfw._core.reflection import REFLECTION
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.dispatcher.host import Host
from rpcfw._protocols.grpc.server.calls import GrpcCall
from rpcfw._protocols.grpc.server.reflection import FileIndex
from rpcfw._protocols.grpc.server.standard_files import HEALTH, POOL, REFLECTIONS
from rpcfw._protocols.http.policies.exposure import hidden_services
from rpcfw._protocols.protobuf.method import ProtoMethod


@dataclasses.dataclass(frozen=True, slots=True)
class GrpcRoute:
    """The method that the dispatcher runs for a gRPC path, its codec, and the class of its calls."""

    method: ServedMethod
    codec: ProtoMethod
    call_class: type[GrpcCall] = GrpcCall


def standard_routes(
    host: Host, specs: Sequence[ServiceSpec], codecs: Sequence[ProtoMethod], *, reflection: bool
) -> dict[str, GrpcRoute]:
    """Return the routes of the standard services by gRPC path. `codecs` are those of the exposed `specs`.

    A standard service is omitted if the user provides a service of the same name.
    """
    methods = host.dispatcher.methods
    taken = {codec.descriptor.containing_service.full_name for codec in codecs}
    services = [name for name in (HEALTH, *REFLECTIONS) if name not in taken]
    hidden = hidden_services(host.specs, specs)

    def statuses(_: object) -> dict[str, Any]:
        # The empty name means the whole server. `_custom` has the names that are not services, such as "liveness".
        names = [name for name in ("", *host.health.services(), *host.health._custom) if name not in hidden]
        return {"statuses": {name: _status(host.health.status(name)) for name in names}}

    routes: list[GrpcRoute] = []
    if HEALTH in services:
        check = methods[f"{health.HEALTH}/check"]
        watch = methods[f"{health.HEALTH}/watch"]
        routes += [
            GrpcRoute(check, _Adapter(f"{HEALTH}.Check", lambda request: (request.service,), _status)),
            GrpcRoute(watch, _Adapter(f"{HEALTH}.Watch", lambda request: (request.service,), _status)),
            # List runs `check("")` only so that middleware applies. `statuses` ignores the result.
            GrpcRoute(check, _Adapter(f"{HEALTH}.List", lambda _: ("",), statuses)),
        ]
        for route in routes:
            route.codec.hidden_services = hidden
    if reflection:
        # Without `expose`, `specs` is the server's own list, and reflection hides nothing.
        files = FileIndex(specs, None if specs is host.specs else {codec.path for codec in codecs})
        routes += [
            GrpcRoute(
                methods[f"{REFLECTION}/list"], _ReflectionAdapter(name, files, services), _ReflectionCall
            )
            for name in services
            if name != HEALTH
        ]
    return {route.codec.path: route for route in routes}


def _status(status: health.Status) -> dict[str, Any]:
    return {"status": health.Status(status).name}


class _Adapter(ProtoMethod):
    """The codec of a standard method.

    Args:
        name: The full name of the method.
        arguments_of: Converts the request message to the arguments of the rpcfw method.
        fields_of: Converts the result of that method to the fields of the response message.
    """

    def __init__(
        self,
        name: str,
        arguments_of: Callable[[Any], tuple[Any, ...]],
        fields_of: Callable[[Any], dict[str, Any]],
    ) -> None:
        self.descriptor = POOL.FindMethodByName(name)
        self.has_header = False
        self.path = f"/{self.descriptor.containing_service.full_name}/{self.descriptor.name}"
        # The base class reads these three attributes to convert JSON. There are no declared Python parameter types.
        self._request = self.descriptor.input_type
        self._response = self.descriptor.output_type
        self._types = ()
        request, response = map(GetMessageClass, (self._request, self._response))

        def parse(data: bytes) -> Any:
            try:
                return request.FromString(data)
            except DecodeError:
                raise MessageError(
                    f"the data is not a valid {request.DESCRIPTOR.full_name} message"
                ) from None

        self.decode_item = parse
        self.decode_request = lambda data: arguments_of(parse(data))
        self.encode_result = lambda result: response(**fields_of(result)).SerializeToString()


class _ReflectionAdapter(_Adapter):
    def __init__(self, service: str, files: FileIndex, standard: Sequence[str]) -> None:
        super().__init__(f"{service}.ServerReflectionInfo", lambda _: (), dict)
        self._files = files
        self._standard = standard

    async def answers(self, requests: Any, services: Sequence[str]) -> AsyncIterator[dict[str, Any]]:
        async for request in requests:
            answer = self._files.answer(request, [*filter(self._files.lists, services), *self._standard])
            yield {"valid_host": request.host, "original_request": request, **answer}


class _ReflectionCall(GrpcCall, eq=False):
    """A reflection stream. Its requests are answered once `rpcfw.Reflection/list` has returned."""

    sends_prepared: ClassVar[bool] = False

    def _read(self, method: ServedMethod) -> tuple[Any, ...]:
        """Return no arguments, because `Reflection.list` takes none. `reply` consumes the request stream."""
        return ()

    def prepare_reply(self, spec: object, result: Any, source: Any, /) -> None:
        # Encode nothing, because `reply` only reads the service names from the result.
        pass

    def check_reply(self, spec: object, result: Any, source: Any, body: Any, /) -> None:
        """Do nothing, because the result is not sent, and the items are not those of the method."""

    def reply(self, method: ServedMethod, result: Any, /) -> Awaitable[None]:
        codec = cast("_ReflectionAdapter", self.codec)
        return self.send_stream(codec.answers(self.upload, [service.name for service in result]))
