"""Callers that use other protocols than the native one, behind one interface, for the suites that all must pass.

To add a protocol, write a class with the methods of `HttpCaller` and add it to `CALLERS`.
"""

import asyncio
import base64
import json

from google.rpc import error_details_pb2, status_pb2

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.protocols.grpc.raw import GRPC, Peer, codec_of, framed, unframed
from tests.protocols.http.raw import Connection
from tests.protocols.mcp import raw as mcp


class DeclaredError(Exception):
    """A declared error as a caller without rpcfw receives it. The arguments are its reason and its fields."""


class HttpCaller:
    """Calls methods as JSON over HTTP/1.1. Use it with `async with`."""

    protocol = staticmethod(lambda: Http(cancel_on_disconnect=True))  # as the other protocols do

    def __init__(self, endpoint, transports=None):
        self._address, self._connections = (endpoint, transports), []

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        for connection in self._connections:
            connection.close()

    async def call(
        self, method, arguments=None, *, items=None, metadata=None, timeout_s=None, reply_metadata=None
    ):
        """Return the result of a method of a service class, or a list of the items that it streams.

        `items` is the client stream. Raises RpcError or DeclaredError. Cancelling this call disconnects.
        """
        service, name = method
        path, arguments = f"/{rpcfw.spec_of(service).name}/{name}", arguments or {}
        if items is None:
            body = json.dumps(arguments, default=lambda data: base64.b64encode(data).decode())
        else:
            body = "\n".join(map(json.dumps, items))
        self._connections.append(connection := await Connection.open(*self._address))
        try:
            response = await connection.ask(
                path, body.encode(), {"rpcfw-timeout": timeout_s, **(metadata or {})}
            )
        finally:
            connection.close()
        if reply_metadata is not None:
            reply_metadata.update(response.headers)
        if response.status != 200:
            error = response.json()
            if error["reason"] != error["code"]:
                raise DeclaredError(error["reason"], error["details"])
            executed = response.headers.get("rpcfw-executed") != "false"
            raise rpcfw.RpcError(rpcfw.Code[error["code"]], error["message"], executed=executed)
        if response.headers["content-type"] == "application/x-ndjson":
            return [line["result"] for line in response.lines()]
        return response.json()

    @staticmethod
    def as_bytes(result):
        """Return the value of a result that is declared as `bytes`."""
        return base64.b64decode(result)


class GrpcCaller:
    """Calls methods over one gRPC connection. See `HttpCaller`."""

    protocol = Grpc

    def __init__(self, endpoint, transports=None):
        self._address = endpoint, transports

    async def __aenter__(self):
        self._peer = await Peer.open(*self._address)
        return self

    async def __aexit__(self, *error):
        self._peer.close()

    async def call(
        self, method, arguments=None, *, items=None, metadata=None, timeout_s=None, reply_metadata=None
    ):
        """Call a method like `HttpCaller.call`. Cancelling this call resets its stream."""
        codec, spec = codec_of(*method), rpcfw.spec_of(method[0]).methods[method[1]]
        if items is not None:
            messages = map(codec.encode_item, items)
        elif arguments or not spec.parameters:
            messages = [codec.encode_request(tuple((arguments or {}).values()))]
        else:  # protobuf has a default for each missing argument, so send an invalid message instead
            messages = [b"\xff"]
        headers = {**GRPC, "grpc-timeout": timeout_s and f"{timeout_s * 1000:.0f}m", **(metadata or {})}
        stream = self._peer.start(codec.path, b"".join(map(framed, messages)), headers)
        try:
            response = await self._peer.response(stream)
        except asyncio.CancelledError:
            self._peer.engine.reset_stream(stream)
            self._peer.flush()
            raise
        received = {**response.headers, **response.trailers}
        if reply_metadata is not None:
            reply_metadata.update(received)
        if response.code != "OK":
            raise self._error(codec, rpcfw.Code[response.code], received)
        results = [codec.decode_result(message) for _, message in unframed(response.body)]
        return results if spec.kind.streams_out else results[0]

    @staticmethod
    def _error(codec, code, trailers):
        status = base64.b64decode(trailers.get("grpc-status-details-bin", "") + "==")
        details, info = status_pb2.Status.FromString(status).details, error_details_pb2.ErrorInfo()
        if len(details) == 2 and details[1].Unpack(info):
            declared = codec.decode_error(details[0].TypeName(), details[0].value)
            return DeclaredError(info.reason, vars(declared))
        executed = trailers.get("rpcfw-executed") != "false"
        return rpcfw.RpcError(code, trailers["grpc-message"], executed=executed)

    @staticmethod
    def as_bytes(result):
        """Return the value of a result that is declared as `bytes`."""
        return result


class McpCaller(HttpCaller):
    """Calls methods as MCP tools. Its protocol serves every method that can be a tool. See `HttpCaller`."""

    protocol = mcp.EveryMethod

    async def call(
        self, method, arguments=None, *, items=None, metadata=None, timeout_s=None, reply_metadata=None
    ):
        """Call a method like `HttpCaller.call`. A method that takes `items` is not a tool."""
        spec = rpcfw.spec_of(method[0]).methods[method[1]]
        data = json.dumps(arguments or {}, default=lambda data: base64.b64encode(data).decode())
        headers = {"rpcfw-timeout": timeout_s, **(metadata or {})}
        self._connections.append(connection := await Connection.open(*self._address))
        try:
            response = await connection.ask(*mcp.tool_call(mcp.name_of(spec), data.encode(), headers))
        finally:
            connection.close()
        if reply_metadata is not None:
            reply_metadata.update(response.headers)
        if (error := mcp.error_of(response.json())) is None:
            structured = response.json()["result"]["structuredContent"]
            return structured["result"] if [*structured] == ["result"] else structured
        if error["reason"] != error["code"]:
            raise DeclaredError(error["reason"], error["details"])
        executed = response.headers.get("rpcfw-executed") != "false"
        raise rpcfw.RpcError(rpcfw.Code[error["code"]], error["message"], executed=executed)


CALLERS = {"http": HttpCaller, "grpc": GrpcCaller, "mcp": McpCaller}
