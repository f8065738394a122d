"""The arguments, options and help of `rpcfw run` and `rpcfw registry`, which serve."""

from __future__ import annotations

from typing import Annotated

import typer

from rpcfw._cli.notation import DEFAULT_ENDPOINT
from rpcfw._cli.options import DebugOption
from rpcfw._cli.output import CommandError, Exit, reporting

DEFAULT_REGISTRY_ENDPOINT = "tcp://127.0.0.1:7400"
"""Where `rpcfw registry` listens by default."""


def run(  # noqa: PLR0913  # an option each
    target: Annotated[
        str,
        typer.Argument(
            metavar="TARGET", help="A file or module, or one thing in it: app.py, shop.server, app.py:Shop."
        ),
    ],
    listen: Annotated[
        list[str] | None,
        typer.Option(
            "--listen",
            "-l",
            metavar="URL",
            help=f"Where to listen; may be repeated. Default: the server's own setting, or {DEFAULT_ENDPOINT}",
        ),
    ] = None,
    workers: Annotated[
        int, typer.Option("--workers", "-w", min=1, metavar="N", help="Processes that share the port.")
    ] = 1,
    worker_timeout: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS",
            help="Replace a worker whose event loop is blocked for this long. Default: never",
        ),
    ] = None,
    dev: Annotated[
        bool, typer.Option("--dev", help="Send tracebacks to callers. Not in production.")
    ] = False,
    grace: Annotated[
        float | None,
        typer.Option(
            min=0.0,
            metavar="SECONDS",
            help="How long calls may take to end after SIGTERM. Default: the server's own setting, or 10",
        ),
    ] = None,
    uvloop: Annotated[
        bool | None, typer.Option("--uvloop/--no-uvloop", help="Default: uvloop where it is installed.")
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
        int | None, typer.Option("--weight", min=0, metavar="N", help="Its share of calls. Default: 100")
    ] = None,
    label: Annotated[
        list[str] | None,
        typer.Option("--label", metavar="KEY=VALUE", help="For routers, such as zone=a; may be repeated."),
    ] = None,
    probes: Annotated[
        str, typer.Option("--probes", metavar="HOST:PORT", help="Answer /livez and /readyz over HTTP there.")
    ] = "",
    metrics: Annotated[
        str, typer.Option("--metrics", metavar="HOST:PORT", help="Serve /metrics for Prometheus there.")
    ] = "",
    reload: Annotated[
        bool,
        typer.Option("--reload", help="Restart when a source file changes. Not in production."),
    ] = False,
    debug: DebugOption = False,
) -> None:
    """Serve what a file or module defines.

    After a colon, name a decorated class, an instance, a list of these, a
    rpcfw.Server, or a function without parameters (async or not) that returns one
    of them. Without a name, the rpcfw.Server at the top level of the module is
    served or, if it has none, every service class that the module defines.

    A server keeps its middleware, limits and endpoints. --listen, --grace and
    --dev override its own settings.

    An implementation that is an async context manager is entered before the
    first call and left after the last, in each worker. A function decorated with
    @contextlib.asynccontextmanager may yield what to serve.

    SIGTERM or Ctrl-C drains the server: calls in progress end, and clients send new
    ones elsewhere. A second signal ends it at once. --workers N starts N processes
    on one port, and restarts those that crash.

    With --register, clients find the server by the names of its services. It
    registers once it accepts calls, and unregisters before it drains. Workers are
    registered as one server.

    Examples:
      rpcfw run app.py
      rpcfw run app.py --reload --dev
      rpcfw run app.py --register zeroconf:// --label zone=a --probes 127.0.0.1:8080
      rpcfw run shop.server:create --listen tcp://0.0.0.0:7000 --workers 4
      rpcfw run app.py --listen unix:///run/shop.sock --listen tcp://127.0.0.1:0
      rpcfw run app.py --listen 'tls://0.0.0.0:7443?cert=my.pem&key=my.key'
    """
    with reporting(debug=debug):
        from rpcfw._cli.serve.registrations import RegistrationOptions, labels_of
        from rpcfw._cli.serve.run import RunOptions
        from rpcfw._cli.serve.run import run as run_here

        registration = RegistrationOptions(
            register or (), advertise or (), weight, labels_of(label or ()), probes
        )
        chosen = RunOptions(
            target, listen or [], grace, dev, uvloop, debug, registration, metrics, reload, worker_timeout
        )
        if reload and workers > 1:
            raise CommandError("--reload is for one process: leave out --workers", Exit.USAGE)
        if worker_timeout is not None and not worker_timeout > 0:
            raise CommandError(
                f"--worker-timeout {worker_timeout:g} must be more than 0 seconds; omit it for no timeout",
                Exit.USAGE,
            )
        if worker_timeout is not None and reload:
            raise CommandError("--worker-timeout cannot be combined with --reload", Exit.USAGE)
        if workers == 1 and not reload and worker_timeout is None:
            run_here(chosen)
        else:
            from rpcfw._cli.serve.supervisor import run_workers

            run_workers(chosen, workers)


def registry(  # an option each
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
            help="When registrations expire if their server does not renew them.",
        ),
    ] = 10.0,
    peers: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT,...",
            help="Replicate the registry: the addresses of all members, three or five, the same list at each.",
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
    debug: DebugOption = False,
) -> None:
    """Serve rpcfw's own registry, where servers register and clients find them.

    A single registry keeps nothing on disk. While it is down, calls continue, and
    servers register again as soon as it is back.

    With --peers, three or five registries act as one: any of them answers for all,
    a name has one owner, and a minority may fail. Servers and clients name all.

    SIGTERM or Ctrl-C ends it, as for rpcfw run.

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

        run_registry(listen or [DEFAULT_REGISTRY_ENDPOINT], lease, PeerOptions(peers, data, advertise))
