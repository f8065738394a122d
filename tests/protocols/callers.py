"""Callers that use other protocols than the native one, behind one interface, for the suites that all must pass.

To add a protocol, write a class with the methods of `HttpCaller` and add it to `CALLERS`.
"""

import base64
import json

import rpcfw
from rpcfw.http import Http
from tests.protocols.http.raw import Connection


class DeclaredError(Exception):
    """A declared error as a caller without rpcfw receives it. The arguments are its reason and its fields."""


class HttpCaller:
    """Calls methods as JSON over HTTP/1.1. Use it with `async with`."""

    protocol = Http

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


CALLERS = {"http": HttpCaller}
