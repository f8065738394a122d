"""Builds MCP requests as a path, a body and headers, and reads the responses."""

import json

import rpcfw
from rpcfw._protocols.mcp.markers import ToolMarker
from rpcfw._protocols.mcp.tools import Tool
from rpcfw.errors import InterfaceError
from rpcfw.mcp import Mcp, tool

CURRENT, EARLIER = "2026-07-28", "2025-11-25"
PREFIX = "io.modelcontextprotocol/"


def name_of(spec):
    return f"{spec.service}.{spec.name}"


class EveryMethod(Mcp):
    """Also serves the unmarked methods that can be tools, so that the suites of all protocols apply to MCP."""

    def _marker_of(self, method):
        if marker := super()._marker_of(method):
            return marker
        marker = ToolMarker(name_of(method), None, None, 1000)
        try:
            Tool(self._host.dispatcher.methods[method.path], marker, "")
        except InterfaceError:
            return None
        return marker


def service_with(function, **options):
    """Return a service whose only method is the tool "run"."""
    return rpcfw.service(type("Api", (), {function.__name__: tool(name="run", **options)(function)}))()


def message(method, params=None, headers=None, *, version=CURRENT, meta=None):
    params, meta = {**(params or {})}, {**(meta or {})}
    own = {"content-type": "application/json", "accept": "application/json, text/event-stream"}
    own["mcp-protocol-version"] = version
    if version >= CURRENT:
        meta = {f"{PREFIX}protocolVersion": version, f"{PREFIX}clientCapabilities": {}, **meta}
        own |= {"mcp-method": method} | ({"mcp-name": params["name"]} if "name" in params else {})
    body = {"jsonrpc": "2.0", "id": 7, "method": method, "params": {**params, "_meta": meta}}
    return "/mcp", json.dumps(body).encode(), own | (headers or {})


def tool_call(name, arguments=b"{}", headers=None, **options):
    """Return a request for a tool. The arguments can be a dict, or JSON that is sent as it is."""
    path, body, headers = message("tools/call", {"name": name, "arguments": "\0"}, headers, **options)
    data = arguments if isinstance(arguments, bytes) else json.dumps(arguments).encode()
    return path, body.replace(rb'"\u0000"', data, 1), headers


def events(body):
    return [json.loads(line[6:]) for line in body.splitlines() if line.startswith(b"data: ")]


def error_of(response):
    """Return the error in a JSON-RPC response in the form of rpcfw's HTTP errors, or None."""
    if "error" in response:
        return {"message": response["error"]["message"], **response["error"]["data"]}
    return json.loads(response["result"]["content"][0]["text"]) if response["result"].get("isError") else None
