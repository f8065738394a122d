"""Defines the arguments, options and help text of `rpcfw call`, `list`, `describe` and `services`."""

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
        "--registry",
        "-r",
        **SERVER_PANEL,
        metavar="URL",
        help=f"The registry to query. Default: ${REGISTRY_VARIABLE} or ${ENDPOINT_VARIABLE} if set, "
        f"otherwise {DEFAULT_REGISTRY}",
    ),
]
_LoneServerOption = Annotated[
    str | None,
    typer.Option(
        "--endpoint",
        "-e",
        **SERVER_PANEL,
        metavar="URL",
        help="Like --registry, but also accepts a single server.",
    ),
]
REGISTRY_OPTIONS = {"registry": _RegistryOption, "endpoint": _LoneServerOption}


@asks_server()
def call(  # noqa: PLR0913  # one parameter per option
    method: MethodArgument,
    arguments: ValuesArgument = None,
    *,
    server: ServerOptions,
    args: ArgsOption = None,
    data: Annotated[
        str | None,
        typer.Option(
            "--data", "-d", metavar="JSON", help="A gRPC request as for grpcurl, @FILE, or @ for stdin."
        ),
    ] = None,
    stdin: Annotated[
        bool, typer.Option("--stdin", help="Read the JSON object of --args from stdin.")
    ] = False,
    raw_input: Annotated[
        bool,
        typer.Option("--raw-input", help="Send stdin unchanged: lines of text, even in quotes, or bytes."),
    ] = False,
    timeout: Annotated[
        float | None,
        typer.Option("--timeout", "-t", min=0.001, metavar="SECONDS", help="Timeout for the call."),
    ] = None,
    wait_for_ready: Annotated[
        bool,
        typer.Option("--wait-for-ready", help="Wait for the server to start, for up to --timeout or 10 s."),
    ] = False,
    show_metadata: Annotated[
        bool, typer.Option("--show-metadata", help="Print the metadata of the reply on stderr.")
    ] = False,
    why: Annotated[
        bool,
        typer.Option(
            "--why", help="Print routing, load balancing, circuit breaker and retry decisions on stderr."
        ),
    ] = False,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Call a method on a running server.

    Arguments are parsed according to the types in the server's schema. Write numbers,
    true, false and strings without quotes, and lists and messages as JSON. Write bytes
    as text or base64:DATA, and None as null. Use KEY=@FILE to read bytes or JSON from a
    file.

    A string reply is printed as is, and any other reply as JSON. With --json, every
    reply is printed as one line of JSON. Stream items are printed as they arrive, one
    line of JSON each. If the method takes a stream, its items are read from stdin or
    from KEY=@FILE, one per line, as text or JSON.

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
                wait_for_ready=wait_for_ready,
                data=data,
            )
        )


@asks_server()
def list_services(
    place: Annotated[
        str | None, typer.Argument(metavar="[URL]", help="The server to query. Same as --endpoint.")
    ] = None,
    *,
    server: ServerOptions,
    timeout: TimeoutOption = 5.0,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """List the services of a running server.

    If the URL is a registry, all registered services are listed. Use rpcfw services to
    see which servers provide them.

    Examples:
      rpcfw list
      rpcfw list -e zeroconf://
      rpcfw list -e unix:///run/shop.sock --json
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli.call.show import list_services as list_them

        list_them(server.access(place or ""), as_json=json, timeout_s=timeout)


@asks_server()
def describe(  # noqa: PLR0913  # one parameter per option
    name: Annotated[
        str | None,
        typer.Argument(metavar="[URL]", help="The server to query. Same as --endpoint."),
    ] = None,
    rest: Annotated[
        str | None,
        typer.Argument(
            metavar="[SERVICE[.METHOD]]", help="The service or method to show. Default: all services"
        ),
    ] = None,
    *,
    server: ServerOptions,
    timeout: TimeoutOption = 5.0,
    schema: Annotated[
        bool, typer.Option("--schema", help="Print the schema in the format that rpcfw check reads.")
    ] = False,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Show a server's methods, message types and documentation as Python code.

    Use --schema to print the same information as a JSON schema file.

    Examples:
      rpcfw describe shop.Orders
      rpcfw describe shop.Orders.place --json
      rpcfw describe shop.Orders --schema > released.json
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli.call.show import describe as describe_services

        # Typer fills the arguments in order, so `name` holds the URL if there is one, and otherwise the service.
        place, names = split_url([name, rest])
        if len(names) > 1:
            message = (
                f"expected a server URL such as tcp://127.0.0.1:7000, got {names[0]!r}; only one service name "
                "can be specified"
            )
            raise CommandError(message, Exit.USAGE)
        chosen = names[0] if names else None
        describe_services(chosen, server.access(place), as_json=json, as_schema=schema, timeout_s=timeout)


@asks_server(**REGISTRY_OPTIONS)
def services(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[URL] [SERVICE...]",
            help="The services to show. Default: all registered services",
            show_default=False,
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
    """Show the servers in a registry, with their services and status.

    Each server is queried for its health, its number of running calls and its event
    loop lag. If a server is unreachable, the reason is shown. --json prints one JSON
    document, or one per line with --watch.

    Examples:
      rpcfw services
      rpcfw services shop.Orders --registry etcd://10.0.0.5:2379 --watch
      rpcfw services --json | jq '.[] | select(.health != "SERVING")'
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli.call.services import show

        place, wanted = split_url(names or ())
        access = server.access(place, prefers_registry=True)
        show(access, wanted, watch=watch, as_json=json, timeout_s=timeout)
