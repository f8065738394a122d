"""The arguments, options and help of `rpcfw call`, `list`, `describe` and `services`, which talk to running servers."""

from __future__ import annotations

from typing import Annotated

import typer

from rpcfw._cli.access import (
    ENDPOINT_VARIABLE,
    REGISTRY_VARIABLE,
    SERVER_PANEL,
    ServerOptions,
    asks_server,
    split_url,
)
from rpcfw._cli.notation import DEFAULT_REGISTRY
from rpcfw._cli.options import (
    ArgsOption,
    DebugOption,
    JsonOption,
    MethodArgument,
    TimeoutOption,
    ValuesArgument,
    method_at,
)
from rpcfw._cli.output import CommandError, Exit, reporting

_RegistryOption = Annotated[
    str | None,
    typer.Option(
        *("--registry", "-r"),
        **SERVER_PANEL,
        metavar="URL",
        help=f"The registry to ask. Default: {REGISTRY_VARIABLE} or {ENDPOINT_VARIABLE} of the environment, "
        f"else {DEFAULT_REGISTRY}",
    ),
]
_LoneServerOption = Annotated[
    str | None,
    typer.Option(
        *("--endpoint", "-e"),
        **SERVER_PANEL,
        metavar="URL",
        help="Like --registry; a single server is possible too.",
    ),
]


@asks_server()
def call(  # noqa: PLR0913  # an option each
    method: MethodArgument,
    arguments: ValuesArgument = None,
    *,
    server: ServerOptions,
    args: ArgsOption = None,
    stdin: Annotated[
        bool, typer.Option("--stdin", help="Read the JSON object of --args from stdin.")
    ] = False,
    raw_input: Annotated[
        bool,
        typer.Option("--raw-input", help="Send stdin unchanged: lines of text, even in quotes, or bytes."),
    ] = False,
    timeout: Annotated[
        float | None,
        typer.Option(
            "--timeout", "-t", min=0.001, max=40_000, metavar="SECONDS", help="How long the call may take."
        ),
    ] = None,
    show_metadata: Annotated[
        bool, typer.Option("--show-metadata", help="Print the metadata of the reply on stderr.")
    ] = False,
    why: Annotated[
        bool,
        typer.Option(
            "--why", help="Print which router, balancer, breaker or retry decided what, and why, on stderr."
        ),
    ] = False,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Call a method of a running server. The server's schema says how.

    Values are read by the declared type: numbers, true or false, text without
    quotes, JSON for lists and messages. Bytes are text or base64:...;
    KEY=@FILE reads bytes or JSON from a file. null is None where None is allowed.

    A reply that is text is printed unchanged, all others as JSON. --json prints
    everything as one line of JSON. The items of a stream are printed as they
    arrive, one line of JSON each. If the method takes a stream, its items are read
    from stdin, or from a file with KEY=@FILE: one per line, as text or as JSON.

    Examples:
      rpcfw call Greeter.hello name=Ada
      rpcfw call shop.Orders/get '[7]'
      rpcfw call shop.Orders.place order='{"sku": "x-1"}' --timeout 0.5
      rpcfw call shop.Orders.watch user=ada | head -n 3
      rpcfw call search.Search.upload < documents.jsonl
      rpcfw call logs.Logs.add lines=@today.log
      rpcfw call photos.Album.add data=@cat.jpg -m trace=7 -e tcp://10.0.0.7:7000
      rpcfw call shop.Orders.get order_id=7 --endpoint zeroconf:// --why
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli.call.command import CallOptions
        from rpcfw._cli.call.command import call as call_once

        place, (name, *pairs) = method_at(method, *(arguments or ()))
        call_once(
            CallOptions(
                server.access(place),
                name,
                pairs,
                args,
                stdin,
                raw_input,
                timeout,
                show_metadata,
                why,
                as_json=json,
            )
        )


@asks_server()
def list_services(
    place: Annotated[
        str | None, typer.Argument(metavar="[URL]", help="The server to ask, as --endpoint names it.")
    ] = None,
    *,
    server: ServerOptions,
    timeout: TimeoutOption = 5.0,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """List the services of a running server.

    With a registry, list all services in it. rpcfw services shows which servers
    offer them.

    Examples:
      rpcfw list
      rpcfw list -e zeroconf://
      rpcfw list -e unix:///run/shop.sock --json
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli.call.show import list_services as list_them

        list_them(server.access(place or ""), as_json=json, timeout_s=timeout)


@asks_server()
def describe(  # noqa: PLR0913  # an option each
    name: Annotated[
        str | None,
        typer.Argument(metavar="[URL]", help="The server to ask, as --endpoint names it."),
    ] = None,
    rest: Annotated[
        str | None,
        typer.Argument(metavar="[SERVICE[.METHOD]]", help="By default everything the server has."),
    ] = None,
    *,
    server: ServerOptions,
    timeout: TimeoutOption = 5.0,
    schema: Annotated[
        bool, typer.Option("--schema", help="Print the schema, as rpcfw check reads it.")
    ] = False,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Show the methods of a running server as Python, with documentation and messages.

    --schema prints the same as plain data.

    Examples:
      rpcfw describe shop.Orders
      rpcfw describe shop.Orders.place --json
      rpcfw describe shop.Orders --schema > released.json
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli.call.show import describe as describe_services

        place, names = split_url([name, rest])
        if len(names) > 1:
            message = f"{names[0]!r} is no URL, such as tcp://127.0.0.1:7000; describe one service at a time"
            raise CommandError(message, Exit.USAGE)
        chosen = names[0] if names else None
        describe_services(chosen, server.access(place), as_json=json, as_schema=schema, timeout_s=timeout)


@asks_server(registry=_RegistryOption, endpoint=_LoneServerOption)
def services(  # an option each
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[URL] [SERVICE...]", help="By default all that are listed.", show_default=False
        ),
    ] = None,
    *,
    server: ServerOptions,
    watch: Annotated[bool, typer.Option("--watch/--once", help="Keep showing changes until Ctrl-C.")] = False,
    timeout: Annotated[
        float,
        typer.Option(
            "--timeout",
            min=0.001,
            max=600,
            metavar="SECONDS",
            help="Time limit for the registry and for each server.",
        ),
    ] = 2.0,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Show the servers in a registry, with their services and their state.

    Each server is asked for its health, the number of calls in progress and the lag
    of its event loop. If a server cannot be reached, the reason is shown. --json
    prints one document, with --watch one per line.

    Examples:
      rpcfw services
      rpcfw services shop.Orders --registry etcd://10.0.0.5:2379 --watch
      rpcfw services --json | jq '.[] | select(.health != "SERVING")'
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli.call.services import show, watch_on

        place, wanted = split_url(names or ())
        access = server.access(place, prefers_registry=True)
        (watch_on if watch else show)(access, wanted, as_json=json, timeout_s=timeout)
