"""Builds the lines about HTTP that `rpcfw run` prints at startup: the URL, a curl command and the documentation."""

from __future__ import annotations

import importlib.util
import json
import shlex
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlencode

from rpcfw._cli.samples import Sampler, callable_methods, simplest_method
from rpcfw._core.interface import CallKind, Schema, ServiceSpec, service_schema
from rpcfw._protocols.http.routing.routes import operations_of
from rpcfw.http import Http

_TOKEN = '-H "Authorization: Bearer $TOKEN" '


def http_hint(http: Http, specs: list[ServiceSpec], tls_options: str, *, uses_tokens: bool) -> list[str]:
    """Return the lines to print for a running server.

    Args:
        http: The server's HTTP protocol.
        specs: The services that the example may call.
        tls_options: The TLS options of `rpcfw call` for the HTTP address.
        uses_tokens: Whether callers authenticate with a bearer token.
    """
    url = http.endpoints[0].replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:")
    curl = "curl" + (tls_options.replace(" --ca ", " --cacert ") if url.startswith("https:") else "")
    is_unix = url.startswith("unix:")
    if is_unix:
        curl, url = f"{curl} --unix-socket {shlex.quote(url.removeprefix('unix://'))}", "http://localhost"
    suggest = _rest_request if http.rest_only else _request
    request = next(filter(None, (suggest(spec, url, uses_tokens=uses_tokens) for spec in specs)), "")
    lines = [f"HTTP: {', '.join(http.endpoints)}"]
    if request:
        lines.append(f"with curl: {curl} {request}")
    if http._gateway.docs_paths and not is_unix:
        note = "" if importlib.util.find_spec("swagger_ui") else " (requires rpcfw[http])"
        lines.append(f"API docs: {url}/docs{note}")
    return lines


def _rest_request(spec: ServiceSpec, url: str, *, uses_tokens: bool) -> str:
    """Return curl's arguments for a GET route without required parameters, or an empty string if there is none."""
    for name, method in callable_methods(service_schema(spec)).items():
        if any(parameter["required"] for parameter in method["parameters"]):
            continue
        for route in operations_of(spec.methods[name]):
            if route.is_rest and route.verb == "GET" and not route.path.parameters:
                token = _TOKEN if uses_tokens and not _is_public(method.get("markers", ())) else ""
                return token + shlex.quote(url + route.path.template)
    return ""


def _request(spec: ServiceSpec, url: str, *, uses_tokens: bool) -> str:
    """Return curl's arguments for calling the simplest method of a service, preferring public methods."""
    schema = service_schema(spec)
    public = {
        name: one for name, one in callable_methods(schema).items() if _is_public(one.get("markers", ()))
    }
    method = simplest_method({**schema, "methods": public or schema["methods"]})
    values = {
        parameter["name"]: _JsonSampler(schema["definitions"]).of(parameter["type"])
        for parameter in method["parameters"]
        if parameter["required"] and not parameter.get("stream")
    }
    url = f"{url}/{schema['service']}/{method['name']}"
    if CallKind(method["kind"]).streams_in:
        # The request body carries the stream, so the other arguments go in the query string.
        query = urlencode({name: one if isinstance(one, str) else _json(one) for name, one in values.items()})
        arguments = ["-X", "POST", f"{url}?{query}" if query else url]
    else:
        arguments = ["-d", _json(values), "-H", "Content-Type: application/json", url]
    token = _TOKEN if uses_tokens and not public else ""
    return token + shlex.join(arguments)


def _is_public(markers: Sequence[Schema]) -> bool:
    return any(marker["name"] == "access" and marker["values"].get("is_public") for marker in markers)


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


class _JsonSampler(Sampler):
    """Generates example values for HTTP, where a duration is written in ISO 8601 format."""

    def of(self, schema: Schema, depth: int = 0) -> Any:
        """Return an example value for a type."""
        return "PT1S" if schema["kind"] == "timedelta" else super().of(schema, depth)
