"""Defines the options and help text of `rpcfw console`."""

from pathlib import Path
from typing import Annotated

import typer

from rpcfw._cli.access import ServerOptions, asks_server, split_url
from rpcfw._cli.commands.calls import REGISTRY_OPTIONS
from rpcfw._cli.options import DebugOption, require_host
from rpcfw._cli.output import reporting


@asks_server(**REGISTRY_OPTIONS)
def console(  # noqa: PLR0913  # one parameter per option
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[URL] [SERVICE...]", help="The services to show. Default: all registered services"
        ),
    ] = None,
    *,
    server: ServerOptions,
    listen: Annotated[
        str,
        typer.Option(
            "--listen", "-l", callback=require_host, metavar="HOST:PORT", help="Where to serve the page."
        ),
    ] = "127.0.0.1:7500",
    allowed_host: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Accept this name in the Host header; may be repeated."),
    ] = None,
    rules: Annotated[
        list[str] | None,
        typer.Option(metavar="SOURCE", help="A file or URL with traffic rules; may be repeated."),
    ] = None,
    admin_token_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Users who enter this token can call methods and edit rules."),
    ] = None,
    statistics_token_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="The token that the servers require for their statistics."),
    ] = None,
    trace_url: Annotated[
        str | None,
        typer.Option(
            metavar="URL", help="Link errors to this page of a trace viewer, with {trace_id} in it."
        ),
    ] = None,
    debug: DebugOption = False,
) -> None:
    """Serve a web page that shows the services in a registry.

    The page shows health, call statistics, documentation and traffic rules. It is
    read-only unless you pass --admin-token-file.

    Examples:
      rpcfw console --registry zeroconf://
      rpcfw console -r etcd://10.0.0.5:2379 --statistics-token-file stats.token
      rpcfw console --rules rpcfw.toml --admin-token-file admin.token
    """
    with reporting(debug=debug):
        from rpcfw._cli.console.command import ConsoleOptions, run

        place, wanted = split_url(names or ())
        access = server.access(place, prefers_registry=True)
        run(
            ConsoleOptions(
                access,
                wanted,
                listen,
                allowed_host or (),
                rules or (),
                admin_token_file,
                statistics_token_file,
                trace_url or "",
            )
        )
