"""Detects the differences between a gRPC client and server that would lose an argument or change a value.

gRPC has no handshake, so a client describes a method in a request header, and the server compares that with its own
version. On a direct connection, the server's first answer settles this, and later calls have no header. Behind a proxy,
each call can reach another server. docs/reference/wire-format.md specifies the header.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from rpcfw._core.call import Call
from rpcfw._core.failures.details import UNKNOWN_ARGUMENT
from rpcfw._core.interface import REQUIRED, MethodSpec
from rpcfw._core.interface.spec import is_reserved_name
from rpcfw._core.interface.versions.outline import (
    Members,
    digest,
    moved_member,
    moved_member_error,
    outline_of,
    set_arguments,
    unknown_argument_error,
)
from rpcfw._protocols.http.exchange import Headers
from rpcfw._protocols.protobuf.descriptors import is_defined_by_proto, is_locked
from rpcfw._protocols.protobuf.method import CustomCodec, ProtoMethod
from rpcfw._protocols.protobuf.numbering import Numbering, difference_from, numbering_of
from rpcfw.errors import Code, RpcError

HEADER: Final = "rpcfw-interface"
TRAILER: Final = "rpcfw-parameters"

_ENCODED_HEADER: Final = HEADER.encode()
_MAX_PART_CHARS: Final = 1500
"""The longest numbering and list of enum members. Many servers and proxies limit all headers together to 8 KiB."""
_MAX_HEADER_CHARS: Final = 8192
_BEFORE_LETTERS: Final = ",."
"""The letters of the types are the last entry among the enum members, where a server that lacks them ignores them."""
_FIRST_MESSAGE: Final = "0"
"""In place of a field number, this says that a client stream starts with a message for the other arguments."""


class VersionCheck:
    """The client's side of the check, for one method on one connection.

    Args:
        codec: The codec of the method.
        is_direct: Whether all calls on the connection reach the same server.
    """

    def __init__(self, codec: ProtoMethod, *, is_direct: bool) -> None:
        spec = codec.spec
        # A single ``_pb2`` parameter is the request itself, and has no number.
        is_wrapped = codec.descriptor.input_type.file is codec.descriptor.containing_service.file
        fields = codec.descriptor.input_type.fields_by_name
        parameters = spec.parameters if is_wrapped else ()
        self._numbers = {each.name: str(fields[each.name].number) for each in parameters}
        self._start = f"{'once' if is_direct else 'each'}/{_description(codec)}/"
        if spec.stream_parameter is not None and codec.has_header:
            self._start += f"{spec.stream_parameter.name}:{_FIRST_MESSAGE},"
        self._unknown: list[str] | None = None  # the parameters that the server lacks, once it has answered
        # Without defaults, every call sets the same parameters.
        is_constant = all(each.default is REQUIRED for each in parameters)
        self._constant_header = self._header_with(self._numbers) if is_constant else None

    @staticmethod
    def applies_to(spec: MethodSpec) -> bool:
        """Return whether a method is checked. Those of .proto files follow protobuf's own rules."""
        return not (is_reserved_name(spec.service) or spec.marker(CustomCodec) or is_defined_by_proto(spec))

    def prepare(self, call: Call, headers: list[tuple[bytes, bytes]], peer: str) -> None:
        """Add the header to a request, or raise RpcError if the server is known to lack one of its arguments."""
        method = call.method
        if self._unknown is None:
            header = self._constant_header
            if header is None:
                header = self._header_with(set_arguments(method, call.arguments, self._numbers))
            headers.append(header)
        elif name := next(set_arguments(method, call.arguments, self._unknown), ""):
            raise unknown_argument_error(method.path, name, peer)

    def _header_with(self, names: Iterable[str]) -> tuple[bytes, bytes]:
        arguments = ",".join([f"{name}:{self._numbers[name]}" for name in names])
        return _ENCODED_HEADER, (self._start + arguments).encode()

    def record_answer(self, trailer: str) -> None:
        """Record which parameters the server has."""
        known = trailer.split(",")
        self._unknown = [name for name, number in self._numbers.items() if number not in known]

    @property
    def is_needed(self) -> bool:
        """Whether calls need the check, because the server has not answered yet or lacks a parameter."""
        return self._unknown is None or bool(self._unknown)


@functools.lru_cache(maxsize=4096)
def _description(codec: ProtoMethod) -> str:
    """Return the parts of the header that are the same for all calls of a method."""
    values = outline_of((), codec.spec.enum_members).members
    members = ",".join(":".join([key, *map(str, own)]) for key, own in values.items())
    if is_locked(codec.spec):
        return f"{digest(codec.path)}//{_shortened(members)}"
    numbering = numbering_of(codec)
    names, letters = numbering.cut(_shortened(numbering.names))
    return f"{digest(codec.path)}/{names}/{_shortened(members)}{_BEFORE_LETTERS}{letters}"


def _shortened(part: str) -> str:
    """Remove entries from the end of a part of the header until it fits."""
    return part if len(part) <= _MAX_PART_CHARS else part[: max(0, part.rfind(",", 0, _MAX_PART_CHARS))]


class Verdict(NamedTuple):
    """The result of the server's check: the trailers to send, and a function that creates the call's error, if any."""

    trailers: Headers = ()
    error: Callable[[], RpcError] | None = None


def verdict_on(codec: ProtoMethod, header: str) -> Verdict:
    """Compare a client's header with the server's version of a method. Raises RpcError if the header is invalid."""
    try:
        if len(header) > _MAX_HEADER_CHARS:  # this also limits the size of the cache
            raise ValueError("it is too long")
        return _verdict(codec, header)
    except ValueError as error:
        raise RpcError(Code.INVALID_ARGUMENT, f"invalid {HEADER} header: {error!s:.100}") from None


@functools.lru_cache(maxsize=1024)
def _verdict(codec: ProtoMethod, header: str) -> Verdict:
    scope, path, numbering, members, arguments = header.split("/")
    # A server that does not know the header sees it as metadata, which it may forward with calls of other methods.
    # Standard methods, such as health checks, use a subclass and have no interface to compare.
    if path != digest(codec.path) or type(codec) is not ProtoMethod:
        return Verdict()
    spec = codec.spec
    members, _, letters = members.partition(_BEFORE_LETTERS)
    if key := moved_member(spec.enum_members, _parse_members(members)):
        return Verdict(error=lambda: moved_member_error(spec.path, key, "the server"))
    if problem := difference_from(codec, Numbering(numbering, letters)):
        message = f"{spec.path}: {problem}"
        return Verdict(error=lambda: RpcError(Code.FAILED_PRECONDITION, message, executed=False))
    known = [str(field.number) for field in codec.descriptor.input_type.fields]
    trailers = [(TRAILER, ",".join(known))] if scope == "once" else []
    for argument in filter(None, arguments.split(",")):
        name, number = argument.split(":")
        if number == _FIRST_MESSAGE:
            if not codec.has_header:  # without trailers, the client also sends the header with its next call
                return Verdict(error=functools.partial(_first_message_error, spec, name))
        elif number not in known:
            return Verdict(trailers, functools.partial(unknown_argument_error, spec.path, name, "the server"))
    return Verdict(trailers)


def _parse_members(text: str) -> Members:
    entries = (entry.split(":") for entry in text.split(","))
    return {key: [*map(int, values)] for key, *values in entries}


def _first_message_error(spec: MethodSpec, stream: str) -> RpcError:
    message = (
        f"{spec.path}: the server has no parameters besides the stream {stream!r}, and would read the other "
        "arguments as an item; upgrade the server first, or remove those parameters from the client"
    )
    return RpcError(Code.FAILED_PRECONDITION, message, {UNKNOWN_ARGUMENT: stream}, executed=False)
