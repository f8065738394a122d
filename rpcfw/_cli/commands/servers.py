"""Defines the arguments, options and help text of `rpcfw run` and `rpcfw registry`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from rpcfw._cli.notation import DEFAULT_ENDPOINT
from rpcfw._cli.options import DebugOption
from rpcfw._cli.output import CommandError, Exit, reporting
from rpcfw._core.text.addresses import as_url

DEFAULT_REGISTRY_ENDPOINT = "tcp://127.0.0.1:7400"
"""The default listening address of `rpcfw registry`."""


def run(  # noqa: PLR0913  # one parameter per option
    target: Annotated[
        str,
        typer.Argument(
            metavar="TARGET", help="A file or module, or an object in it: app.py, shop.server, app.py:Shop."
        ),
    ],
    config: Annotated[
        list[str] | None,
        typer.Option(
            "--config",
            metavar="SOURCE",
            help="A configuration file, folder or store URL; may be repeated. Default: $RPCFW_CONFIG",
        ),
    ] = None,
    listen: Annotated[
        list[str] | None,
        typer.Option(
            "--listen",
            "-l",
            metavar="URL",
            help=f"Where to listen; may be repeated. Default: the server's own setting, or {DEFAULT_ENDPOINT}",
        ),
    ] = None,
    http: Annotated[
        bool, typer.Option("--http", help="Also serve JSON over HTTP on the same port, with /docs.")
    ] = False,
    http_listen: Annotated[
        str | None,
        typer.Option(metavar="ADDRESS", help="Serve HTTP on a separate address, such as 127.0.0.1:8080."),
    ] = None,
    grpc: Annotated[
        bool, typer.Option("--grpc", help="Also serve gRPC, gRPC-Web and Connect on the same port.")
    ] = False,
    grpc_listen: Annotated[
        str | None,
        typer.Option(metavar="ADDRESS", help="Serve gRPC on a separate address, such as 127.0.0.1:50051."),
    ] = None,
    mcp: Annotated[
        bool, typer.Option("--mcp", help="Also serve the methods marked as tools to AI agents, at /mcp.")
    ] = False,
    mcp_listen: Annotated[
        str | None,
        typer.Option(metavar="ADDRESS", help="Serve MCP on a separate address, such as 127.0.0.1:8080."),
    ] = None,
    cors_origin: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ORIGIN",
            help="Allow browser calls from this origin; may be repeated. Implies --http without --grpc or --mcp.",
        ),
    ] = None,
    allowed_host: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Accept this name in the Host header; may be repeated. Implies --http without --grpc or --mcp.",
        ),
    ] = None,
    cors_credentials: Annotated[
        bool, typer.Option("--cors-credentials", help="Let the origins in --cors-origin send cookies.")
    ] = False,
    trusted_proxy: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ADDRESS_OR_CIDR", help="Trust this proxy's forwarded headers; may be repeated."
        ),
    ] = None,
    expose: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME", help="Limit HTTP, gRPC and MCP to this service or method; may be repeated."
        ),
    ] = None,
    rest_only: Annotated[
        bool, typer.Option("--rest-only", help="Serve REST routes, but not POST /Service/method.")
    ] = False,
    proto_json: Annotated[
        bool, typer.Option("--proto-json", help="Serve google.api.http routes as grpc-gateway does.")
    ] = False,
    workers: Annotated[
        int | None,
        typer.Option("--workers", "-w", min=1, metavar="N", help="Number of worker processes. Default: 1"),
    ] = None,
    worker_timeout: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS",
            help="Replace a worker whose event loop is blocked for this long. Default: never",
        ),
    ] = None,
    dev: Annotated[
        bool, typer.Option("--dev", help="Send tracebacks to callers. For development only.")
    ] = False,
    grace: Annotated[
        float | None,
        typer.Option(
            min=0.0,
            metavar="SECONDS",
            help="Time allowed for running calls to finish after SIGTERM. Default: the server's own setting, or 10",
        ),
    ] = None,
    uvloop: Annotated[
        bool | None, typer.Option("--uvloop/--no-uvloop", help="Default: uvloop if it is installed.")
    ] = None,
    register: Annotated[
        list[str] | None,
        typer.Option(
            "--register",
            "-r",
            metavar="URL",
            help="A registry to register at, such as zeroconf:// or etcd://HOST:2379; may be repeated.",
        ),
    ] = None,
    advertise: Annotated[
        list[str] | None,
        typer.Option(
            "--advertise",
            metavar="URL",
            help="The endpoint for clients, if it differs from --listen; may be repeated.",
        ),
    ] = None,
    weight: Annotated[
        int | None,
        typer.Option(
            "--weight", min=0, metavar="N", help="Load balancing weight of this server. Default: 100"
        ),
    ] = None,
    label: Annotated[
        list[str] | None,
        typer.Option(
            "--label", metavar="KEY=VALUE", help="A label for routing, such as zone=a; may be repeated."
        ),
    ] = None,
    probes: Annotated[
        str,
        typer.Option(
            "--probes",
            metavar="HOST:PORT",
            help="Serve the HTTP health checks /livez and /readyz on this address.",
        ),
    ] = "",
    metrics: Annotated[
        str,
        typer.Option("--metrics", metavar="HOST:PORT", help="Serve /metrics for Prometheus on this address."),
    ] = "",
    log_level: Annotated[
        str | None,
        typer.Option(metavar="LEVEL", help="debug, info, warning, error or critical. Default: info"),
    ] = None,
    log_format: Annotated[
        str | None, typer.Option(metavar="FORMAT", help="text or json. Default: text")
    ] = None,
    statistics_token_file: Annotated[
        str,
        typer.Option(metavar="FILE", help="Provide call statistics to an rpcfw console that has this token."),
    ] = "",
    reload: Annotated[
        bool,
        typer.Option("--reload", help="Restart when a source file changes. For development only."),
    ] = False,
    data: Annotated[
        Path | None, typer.Option("--data", metavar="DIR", help="Where a replicated service stores its log.")
    ] = None,
    peers: Annotated[
        str,
        typer.Option("--peers", metavar="A,B,C", help="All members of a new cluster, including this one."),
    ] = "",
    join: Annotated[
        bool, typer.Option("--join", help="Wait until `rpcfw raft add` adds this member to a cluster.")
    ] = False,
    peer_secret_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="A secret that authenticates members and operators.")
    ] = None,
    debug: DebugOption = False,
) -> None:
    """Serve the services defined in a file or module.

    By default, this runs the rpcfw.Server at the top level of the module. If there is
    none, it serves every service class that the module defines. To choose what to
    serve, use MODULE:NAME, where NAME is a service class, an instance, a list of these,
    an rpcfw.Server, or a sync or async function that takes no arguments and returns one
    of them.

    An rpcfw.Server keeps its middleware, limits and endpoints. --listen, --grace, --dev
    and the limits in --config override its settings.

    If a service is an async context manager, each worker enters it before the first
    call and exits it after the last. NAME can also be a function decorated with
    @contextlib.asynccontextmanager that yields the object to serve.

    SIGTERM or Ctrl-C starts a graceful shutdown: running calls finish, and clients send
    new calls to other servers. A second signal exits immediately. --workers N starts N
    processes on the same port and restarts any that crash. SIGHUP replaces these workers
    one at a time, which loads new code without losing calls.

    With --register, clients can discover the server by service name. The server
    registers once it accepts calls, and deregisters before it shuts down. All workers
    are registered as one server.

    Options override RPCFW_* environment variables, which override the sources in --config.
    Changes to traffic rules and the log level apply without a restart.

    Examples:
      rpcfw run app.py
      rpcfw run app.py --config rpcfw.toml --log-format json
      rpcfw run app.py --reload --dev
      rpcfw run app.py --http --cors-origin http://localhost:5173
      rpcfw run app.py --grpc
      rpcfw run seats.py -l tcp://a:7000 --peers a:7000,b:7000,c:7000 --data log
      rpcfw run app.py --register zeroconf:// --label zone=a --probes 127.0.0.1:8080
      rpcfw run shop.server:create --listen tcp://0.0.0.0:7000 --workers 4
      rpcfw run app.py --listen unix:///run/shop.sock --listen tcp://127.0.0.1:0
      rpcfw run app.py --listen 'tls://0.0.0.0:7443?cert=my.pem&key=my.key'
    """
    with reporting(debug=debug):
        from rpcfw._cli.replication import ReplicationOptions
        from rpcfw._cli.run_options import resolve
        from rpcfw._cli.serve.registrations import labels_of
        from rpcfw._cli.serve.run import RunOptions
        from rpcfw._cli.serve.run import run as run_here

        server = {
            "listen": listen or None,
            "workers": workers,
            "worker_timeout_s": worker_timeout,
            "grace_s": grace,
            "dev": dev or None,
            "uvloop": uvloop,
            "http": http or None,
            "http_listen": http_listen,
            "grpc": grpc or None,
            "grpc_listen": grpc_listen,
            "mcp": mcp or None,
            "mcp_listen": mcp_listen,
            "cors_origins": cors_origin or None,
            "allowed_hosts": allowed_host or None,
            "cors_credentials": cors_credentials or None,
            "trusted_proxies": trusted_proxy or None,
            "expose": expose or None,
            "rest_only": rest_only or None,
            "proto_json": proto_json or None,
            "registries": register or None,
            "advertise": advertise or None,
            "weight": weight,
            "labels": labels_of(label or ()) or None,
            "probes": probes or None,
            "metrics": metrics or None,
            "statistics_token_file": statistics_token_file or None,
        }
        replication = None if data is None else ReplicationOptions(data, peers, join, peer_secret_file)
        chosen, workers = resolve(
            RunOptions(target, debug=debug, reload=reload, replication=replication),
            config or (),
            {"server": server, "log": {"level": log_level, "format": log_format}},
        )
        worker_timeout = chosen.worker_timeout_s
        if data is None and (peers or join or peer_secret_file):
            raise CommandError("--peers, --join and --peer-secret-file require --data", Exit.USAGE)
        if data is not None and (workers > 1 or reload or worker_timeout is not None):
            raise CommandError(
                "--data cannot be combined with --workers, --reload or --worker-timeout", Exit.USAGE
            )
        if reload and workers > 1:
            raise CommandError("--reload cannot be combined with --workers", Exit.USAGE)
        if worker_timeout is not None and not worker_timeout > 0:
            raise CommandError(
                f"--worker-timeout must be greater than 0, got {worker_timeout:g}; omit the option to disable "
                "the timeout",
                Exit.USAGE,
            )
        if worker_timeout is not None and reload:
            raise CommandError("--worker-timeout cannot be combined with --reload", Exit.USAGE)
        if workers == 1 and not reload and worker_timeout is None:
            run_here(chosen)
        else:
            from rpcfw._cli.serve.supervisor import run_workers

            run_workers(chosen, workers)


def registry(  # noqa: PLR0913  # one parameter per option
    listen: Annotated[
        list[str] | None,
        typer.Option(
            *("--listen", "-l"),
            metavar="URL",
            help=f"Where to listen; may be repeated. Default: {DEFAULT_REGISTRY_ENDPOINT}",
        ),
    ] = None,
    lease: Annotated[
        float,
        typer.Option(
            min=0.1,
            max=86_400,
            metavar="SECONDS",
            help="Time after which a registration expires unless it is renewed.",
        ),
    ] = 10.0,
    peers: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT,...",
            help="Replicate the registry: the addresses of all three or five members. Use the same list on each.",
        ),
    ] = "",
    data: Annotated[
        str, typer.Option(metavar="FOLDER", help="With --peers: the data folder of this member.")
    ] = "",
    advertise: Annotated[
        str,
        typer.Option(
            metavar="URL", help="With --peers: the address of this member, if it differs from --listen."
        ),
    ] = "",
    peer_secret_file: Annotated[
        str,
        typer.Option(
            metavar="FILE", help="With --peers: a file with a secret that authenticates the members."
        ),
    ] = "",
    debug: DebugOption = False,
) -> None:
    """Run the built-in service registry.

    A standalone registry keeps nothing on disk. Calls continue while it is down, and
    servers register again as soon as it is back.

    With --peers, three or five members form a replicated registry. Any member can
    answer requests, each name has a single owner, and a minority of members may fail.
    List all members in the registry URL of your servers and clients.

    SIGTERM or Ctrl-C starts a graceful shutdown, as for rpcfw run.

    Examples:
      rpcfw registry
      rpcfw registry --listen tcp://10.0.0.5:7400 --lease 5
      rpcfw registry -l tcp://10.0.0.5:7400 --data db --peers 10.0.0.5,a.lan,b.lan
      rpcfw run app.py --register rpcfw://10.0.0.5:7400,10.0.0.6:7400
      rpcfw services --registry rpcfw://10.0.0.5:7400 --watch
    """
    with reporting(debug=debug):
        from rpcfw._cli.serve.registry import PeerOptions
        from rpcfw._cli.serve.registry import run as run_registry

        run_registry(
            [*map(as_url, listen or [DEFAULT_REGISTRY_ENDPOINT])],
            lease,
            PeerOptions(peers, data, as_url(advertise), peer_secret_file),
        )
