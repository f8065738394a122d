"""Defines the arguments, options and help text of `rpcfw run` and `rpcfw registry`."""

import dataclasses
import gc
import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

from rpcfw._cli.collector import resume_collections
from rpcfw._cli.options import DebugOption, require_host
from rpcfw._cli.output import CommandError, Exit, reporting
from rpcfw._cli.serve.standard_streams import tolerating_lost_output
from rpcfw._core.server_settings import SETTINGS

DEFAULT_REGISTRY_ENDPOINT = "tcp://127.0.0.1:7400"
"""The default listening address of `rpcfw registry`."""


def _with_settings(command: Callable[..., None]) -> Callable[..., None]:
    """Replace ``**settings`` in the signature that Typer reads with one flag for each field of `ServerSettings`."""
    target, config, *others, _ = inspect.signature(command, eval_str=True).parameters.values()
    parameters = [target, config, *map(_parameter, SETTINGS.values()), *others]
    vars(command)["__signature__"] = inspect.Signature(parameters)
    # Typer prefers annotations to the signature, so remove them.
    command.__annotations__ = {}
    return command


def _parameter(field: dataclasses.Field[Any]) -> inspect.Parameter:
    """Return the parameter for an option's flag. Its value is None if the flag is not given."""
    about = field.metadata
    # A dictionary is written as a repeated key=value flag.
    kind: Any = list[str] if about["default"] == {} else field.type
    flag = typer.Option(
        *about["flags"],
        metavar=about["metavar"],
        help=about["help"],
        min=about.get("minimum"),
        callback=require_host if field.name.endswith("listen") else None,
    )
    return inspect.Parameter(
        field.name,
        inspect.Parameter.POSITIONAL_OR_KEYWORD,
        default=None,
        annotation=Annotated[kind | None, flag],
    )


@_with_settings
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
    log_level: Annotated[
        str | None,
        typer.Option(metavar="LEVEL", help="debug, info, warning, error or critical. Default: info"),
    ] = None,
    log_format: Annotated[
        str | None, typer.Option(metavar="FORMAT", help="text or json. Default: text")
    ] = None,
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
    no_peer_secret: Annotated[
        bool, typer.Option("--no-peer-secret", help="Let anyone back up a service that has guards.")
    ] = False,
    debug: DebugOption = False,
    **settings: Any,
) -> None:
    """Serve the services defined in a file or module.

    By default, this runs the rpcfw.Server at the top level of the module. If there is
    none, it serves every service class that the module defines, unless the module has a
    __main__ block or mentions serve. To choose what to serve, use MODULE:NAME, where
    NAME is a service class, an instance, a list of these, an rpcfw.Server, or a sync or
    async function that returns one of them. A required parameter of the class or
    function receives a stub for the service interface that it is annotated with.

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
    with reporting(debug=debug), tolerating_lost_output():
        from rpcfw._cli.replication import ReplicationOptions
        from rpcfw._cli.run_options import resolve
        from rpcfw._cli.serve.run import RunOptions
        from rpcfw._cli.serve.run import run as run_here
        from rpcfw._core.runtime.debug_mode import is_debugging

        gc.freeze()  # later collections skip the modules that have been imported so far
        resume_collections()
        replication = None
        if data is not None:
            replication = ReplicationOptions(data, peers, join, peer_secret_file, no_peer_secret)
        chosen = resolve(
            RunOptions(target, debug=debug, reload=reload, replication=replication),
            config or (),
            {"server": settings, "log": {"level": log_level, "format": log_format}},
        )
        workers, worker_timeout = chosen.workers, chosen.worker_timeout_s
        if data is None and (peers or join or peer_secret_file or no_peer_secret):
            raise CommandError(
                "--peers, --join, --peer-secret-file and --no-peer-secret require --data", Exit.USAGE
            )
        if peer_secret_file and no_peer_secret:
            raise CommandError("--peer-secret-file cannot be combined with --no-peer-secret", Exit.USAGE)
        if data is not None and (workers > 1 or reload or worker_timeout is not None):
            raise CommandError(
                "--data cannot be combined with --workers, --reload or --worker-timeout", Exit.USAGE
            )
        if reload and workers > 1:
            raise CommandError("--reload cannot be combined with --workers", Exit.USAGE)
        # Unlike `<= 0`, this also rejects NaN.
        if worker_timeout is not None and not worker_timeout > 0:
            raise CommandError(
                f"--worker-timeout must be greater than 0, got {worker_timeout:g}; omit the option to disable "
                "the timeout",
                Exit.USAGE,
            )
        if worker_timeout is not None and reload:
            raise CommandError("--worker-timeout cannot be combined with --reload", Exit.USAGE)
        if is_debugging():  # a worker may wait at a breakpoint
            chosen.worker_timeout_s = worker_timeout = None
        if workers == 1 and not reload and worker_timeout is None:
            run_here(chosen)
        else:
            from rpcfw._cli.serve.supervisor import run_workers

            run_workers(chosen)


def registry(  # noqa: PLR0913  # one parameter per option
    listen: Annotated[
        list[str] | None,
        typer.Option(
            "--listen",
            "-l",
            callback=require_host,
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
    limit: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=NUMBER", help="Set a limit, such as max_per_service=15000; may be repeated."
        ),
    ] = None,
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
    with reporting(debug=debug), tolerating_lost_output():
        from rpcfw._cli.serve.registry import PeerOptions, endpoint_url
        from rpcfw._cli.serve.registry import run as run_registry

        run_registry(
            [*map(endpoint_url, listen or [DEFAULT_REGISTRY_ENDPOINT])],
            lease,
            PeerOptions(peers, data, endpoint_url(advertise), peer_secret_file),
            limit or (),
        )
