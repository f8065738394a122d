"""The JSON-RPC messages of MCP, and the checks of a request against its HTTP headers.

Since revision 2026-07-28, each request names its revision. Clients of earlier revisions send ``initialize`` first.
"""

import base64
import codecs
import contextlib
from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec

from rpcfw._protocols.http.errors import HttpError
from rpcfw.errors import Code

CURRENT: Final = "2026-07-28"
EARLIER: Final = ("2025-11-25", "2025-06-18", "2025-03-26")
VERSIONS: Final = (CURRENT, *EARLIER)
PREFIX: Final = "io.modelcontextprotocol/"
_QUOTED_CHARACTERS: Final = 128

PARSE_ERROR, INVALID_REQUEST, METHOD_NOT_FOUND, INVALID_PARAMS = -32700, -32600, -32601, -32602
HEADER_MISMATCH, UNSUPPORTED_VERSION = -32020, -32022


class ProtocolError(HttpError):
    """An error in a request that is reported as a JSON-RPC error, rather than to the model."""

    def __init__(
        self, number: int, message: str, status: int = 400, data: Any = None, code: Code | None = None
    ) -> None:
        super().__init__(status, message)
        self.number, self.data, self.code = number, data, code or self.code


_ShortText = Annotated[str, msgspec.Meta(max_length=256)]


class _Capabilities(msgspec.Struct):
    """A client's capabilities. No tool depends on them."""


class Meta(msgspec.Struct):
    """The entries of ``_meta`` that the server uses."""

    version: _ShortText | None = msgspec.field(default=None, name=f"{PREFIX}protocolVersion")
    capabilities: _Capabilities | None = msgspec.field(default=None, name=f"{PREFIX}clientCapabilities")
    progress_token: _ShortText | int | float | None = msgspec.field(default=None, name="progressToken")
    traceparent: str | None = None
    tracestate: str | None = None
    baggage: str | None = None

    def added_to(self, headers: Mapping[str, str]) -> dict[str, str]:
        """Return a copy of a request's headers with this trace context."""
        merged = dict(headers)
        if self.traceparent:
            merged["traceparent"] = self.traceparent
            # The header's `tracestate` belongs to the `traceparent` that was just replaced.
            merged.pop("tracestate", None)
        if self.tracestate:
            merged["tracestate"] = self.tracestate
        if self.baggage:
            merged["baggage"] = ",".join(filter(None, [headers.get("baggage"), self.baggage]))
        return merged


class Params(msgspec.Struct):
    """The parameters of all supported methods."""

    name: str = ""
    arguments: msgspec.Raw = msgspec.Raw(b"{}")
    version: str = msgspec.field(default="", name="protocolVersion")
    request_id: _ShortText | int | None = msgspec.field(default=None, name="requestId")
    meta: Meta = msgspec.field(default_factory=Meta, name="_meta")


class JsonRpcRequest(msgspec.Struct):
    """A request, or a notification if it has no ID."""

    # This is not a Literal, because msgspec's error for one would include the whole invalid value, however large.
    jsonrpc: Annotated[str, msgspec.Meta(pattern=r"\A2\.0\Z")]
    method: str
    id: _ShortText | int | msgspec.UnsetType = msgspec.UNSET
    params: Params = msgspec.field(default_factory=Params)

    @property
    def is_current(self) -> bool:
        """Whether the request follows revision 2026-07-28."""
        return self.params.meta.version == CURRENT


class _Identified(msgspec.Struct):
    id: _ShortText | int


_decode: Final = msgspec.json.Decoder(JsonRpcRequest).decode


def read_request(body: bytes) -> JsonRpcRequest:
    """Parse a request, except for the arguments of a tool. Raises ProtocolError."""
    try:
        return _decode(body.removeprefix(codecs.BOM_UTF8))
    except msgspec.ValidationError as error:
        # msgspec's message includes the path of the invalid value, such as `$.params.name`.
        number = INVALID_PARAMS if "`$.params" in str(error) else INVALID_REQUEST
        raise ProtocolError(number, f"expected a single JSON-RPC request ({error!s:.200})") from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(PARSE_ERROR, f"invalid JSON ({error!s:.200})") from None


def id_of(body: bytes) -> Any:
    """Return the ID of an invalid request, or UNSET if it cannot be read."""
    with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return msgspec.json.decode(body, type=_Identified).id
    return msgspec.UNSET


def check_headers(request: JsonRpcRequest, headers: Mapping[str, str]) -> None:
    """Raise ProtocolError if a request's revision is not supported, or if its headers contradict its body."""
    meta = request.params.meta
    header = headers.get("mcp-protocol-version")
    is_current = CURRENT in (meta.version, header)
    if is_current and None in (meta.version, meta.capabilities):
        raise ProtocolError(
            INVALID_PARAMS, f"_meta must have {PREFIX}protocolVersion and {PREFIX}clientCapabilities"
        )
    name = request.params.name if request.method == "tools/call" else None
    # These headers repeat parts of the body for proxies. Only the current revision requires them.
    mirrored = {"MCP-Protocol-Version": meta.version, "Mcp-Method": request.method, "Mcp-Name": name}
    for key, value in mirrored.items():
        given = _unescaped(headers.get("mcp-name")) if key == "Mcp-Name" else headers.get(key.lower())
        if given is None and not is_current:
            continue
        if value is not None and given != value:
            raise ProtocolError(
                HEADER_MISMATCH, f"the header {key} must be {quoted(value)}, got {given!r:.100}"
            )
    # `initialize` negotiates the revision, so `McpCall._describe` answers an unknown one with a supported one.
    version = meta.version or (None if request.method == "initialize" else header)
    if version not in (None, *VERSIONS):
        data = {"supported": VERSIONS, "requested": version}
        raise ProtocolError(UNSUPPORTED_VERSION, f"unsupported protocol version {version!r:.40}", data=data)


def quoted(text: str) -> str:
    """Return the start of a text from a request, for an error message. Quoting all of it could multiply its size."""
    return repr(text[:_QUOTED_CHARACTERS])


def _unescaped(header: str | None) -> str | None:
    """Decode a header of the form ``=?base64?...?=``, which MCP uses for values that are not plain ASCII."""
    if header and header.startswith("=?base64?") and header.endswith("?="):
        with contextlib.suppress(ValueError):
            return base64.b64decode(header[len("=?base64?") : -len("?=")], validate=True).decode()
    return header


def encode_message(**members: Any) -> bytes:
    """Encode a JSON-RPC message. An ID that is UNSET is omitted."""
    if members.get("id") is msgspec.UNSET:
        del members["id"]
    return msgspec.json.encode({"jsonrpc": "2.0", **members})
