"""Declares each option that `rpcfw run` shares with the `[rpcfw.server]` table of the configuration.

The command line derives its flags from `ServerSettings`, and `rpcfw.config` derives its keys. This module imports
neither Typer nor pydantic.
"""

# ruff: noqa: RUF009  # `_option` returns a dataclass field

import copy
import dataclasses
import functools
from typing import Any

from rpcfw._core.text.addresses import DEFAULT_ENDPOINT, as_host_and_port, as_url


def _option(default: Any, flags: str, metavar: str | None, help: str, **rules: Any) -> Any:
    """Declare an option. The rules are its `minimum`, and a function to `normalize` its value or each list item."""
    metadata = {"default": default, "flags": flags.split(), "metavar": metavar, "help": help, **rules}
    return dataclasses.field(default_factory=functools.partial(copy.copy, default), metadata=metadata)


@dataclasses.dataclass(kw_only=True)
class ServerSettings:
    """The options of a server, in the order of ``rpcfw run --help``. A field's name is its configuration key."""

    listen: list[str] = _option(
        [],
        "--listen -l",
        "URL",
        f"Where to listen; may be repeated. Default: the server's own setting, or {DEFAULT_ENDPOINT}",
        normalize=as_url,
    )
    http: bool = _option(False, "--http", None, "Also serve JSON over HTTP on the same port, with /docs.")
    http_listen: str | None = _option(
        None, "--http-listen", "ADDRESS", "Serve HTTP on a separate address, such as 127.0.0.1:8080."
    )
    grpc: bool = _option(False, "--grpc", None, "Also serve gRPC, gRPC-Web and Connect on the same port.")
    grpc_listen: str | None = _option(
        None, "--grpc-listen", "ADDRESS", "Serve gRPC on a separate address, such as 127.0.0.1:50051."
    )
    mcp: bool = _option(False, "--mcp", None, "Also serve the methods marked as tools to AI agents, at /mcp.")
    mcp_listen: str | None = _option(
        None, "--mcp-listen", "ADDRESS", "Serve MCP on a separate address, such as 127.0.0.1:8080."
    )
    cors_origins: list[str] = _option(
        [],
        "--cors-origin",
        "ORIGIN",
        "Allow browser calls from this origin; may be repeated. Implies --http without --grpc or --mcp.",
    )
    allowed_hosts: list[str] = _option(
        [],
        "--allowed-host",
        "NAME",
        "Accept this name in the Host header; may be repeated. Implies --http without --grpc or --mcp.",
    )
    cors_credentials: bool = _option(
        False, "--cors-credentials", None, "Let the origins in --cors-origin send cookies."
    )
    trusted_proxies: list[str] = _option(
        [], "--trusted-proxy", "ADDRESS_OR_CIDR", "Trust this proxy's forwarded headers; may be repeated."
    )
    expose: list[str] | None = _option(
        None, "--expose", "NAME", "Limit HTTP, gRPC and MCP to this service or method; may be repeated."
    )
    rest_only: bool = _option(False, "--rest-only", None, "Serve REST routes, but not POST /Service/method.")
    proto_json: bool = _option(
        False, "--proto-json", None, "Serve google.api.http routes as grpc-gateway does."
    )
    workers: int = _option(1, "--workers -w", "N", "Number of worker processes. Default: 1", minimum=1)
    worker_timeout_s: float | None = _option(
        None,
        "--worker-timeout",
        "SECONDS",
        "Replace a worker whose event loop is blocked for this long. Default: never",
    )
    dev: bool = _option(False, "--dev", None, "Send tracebacks to callers. For development only.")
    grace_s: float | None = _option(
        None,
        "--grace",
        "SECONDS",
        "Time allowed for running calls to finish after SIGTERM. Default: the server's own setting, or 10",
        minimum=0.0,
    )
    uvloop: bool | None = _option(None, "--uvloop/--no-uvloop", None, "Default: uvloop if it is installed.")
    registries: list[str] = _option(
        [],
        "--register -r",
        "URL",
        "A registry to register at, such as zeroconf:// or etcd://HOST:2379; may be repeated.",
        normalize=functools.partial(as_url, scheme="rpcfw"),
    )
    advertise: list[str] = _option(
        [],
        "--advertise",
        "URL",
        "The endpoint for clients, if it differs from --listen; may be repeated.",
        normalize=as_url,
    )
    weight: int | None = _option(
        None, "--weight", "N", "Load balancing weight of this server. Default: 100", minimum=0
    )
    labels: dict[str, str] = _option(
        {}, "--label", "KEY=VALUE", "A label for routing, such as zone=a; may be repeated."
    )
    probes: str = _option(
        "",
        "--probes",
        "HOST:PORT",
        "Serve the HTTP health checks /livez and /readyz on this address.",
        normalize=as_host_and_port,
    )
    metrics: str = _option(
        "",
        "--metrics",
        "HOST:PORT",
        "Serve /metrics for Prometheus on this address.",
        normalize=as_host_and_port,
    )
    statistics_token_file: str = _option(
        "",
        "--statistics-token-file",
        "FILE",
        "Provide call statistics to an rpcfw console that has this token.",
    )


SETTINGS = {field.name: field for field in dataclasses.fields(ServerSettings)}
"""The declaration of each option, by its key."""


def flag_of(key: str) -> str:
    """Return the long flag of an option, such as ``--cors-origin`` for `cors_origins`."""
    return str(SETTINGS[key].metadata["flags"][0])
