"""The arguments, options and help of `rpcfw bench`."""

from __future__ import annotations

from typing import Annotated

import typer

from rpcfw._cli.access import ServerOptions, asks_server
from rpcfw._cli.options import (
    ArgsOption,
    DebugOption,
    JsonOption,
    ValuesArgument,
    method_at,
)
from rpcfw._cli.output import reporting

DEFAULT_SECONDS = 10.0
DEFAULT_WARM_UP_S = 1.0
DEFAULT_IN_FLIGHT = 64
DEFAULT_BOUND = 10_000
"""The most calls in flight in an open loop. They take about 50 MB."""


@asks_server()
def bench(  # noqa: PLR0913  # an option each
    place: Annotated[
        str | None,
        typer.Argument(metavar="[URL]", help="The server to call, as --endpoint names it."),
    ] = None,
    method: Annotated[
        str | None,
        typer.Argument(metavar="SERVICE.METHOD", help="Greeter.hello, shop.Orders.get, shop.Orders/get"),
    ] = None,
    arguments: ValuesArgument = None,
    *,
    server: ServerOptions,
    in_flight: Annotated[
        int | None,
        typer.Option(
            *("--in-flight", "-n"),
            min=1,
            metavar="N",
            help=f"Calls in progress all the time; with --rate the most there may be. Default: {DEFAULT_IN_FLIGHT}, "
            f"with --rate {DEFAULT_BOUND:,}",
        ),
    ] = None,
    rate: Annotated[
        float | None,
        typer.Option(
            *("--rate", "-r"),
            min=0.001,
            max=1e7,
            metavar="R",
            help="Start this number of calls per second, however slow the replies are.",
        ),
    ] = None,
    seconds: Annotated[
        float | None,
        typer.Option(
            *("--seconds", "-s"),
            min=0.001,
            max=1e6,
            metavar="S",
            help=f"How long new calls start. Default: {DEFAULT_SECONDS:g}, with --calls no limit",
        ),
    ] = None,
    calls: Annotated[
        int | None, typer.Option("--calls", "-c", min=1, metavar="N", help="Stop after this number of calls.")
    ] = None,
    warm_up: Annotated[
        float | None,
        typer.Option(
            "--warm-up",
            min=0.0,
            max=1e6,
            metavar="S",
            help=f"Call for this time first, without counting. Default: {DEFAULT_WARM_UP_S:g}, with --calls 0",
        ),
    ] = None,
    timeout: Annotated[
        float | None,
        typer.Option(
            "--timeout", "-t", min=0.001, max=40_000, metavar="SECONDS", help="How long a call may take."
        ),
    ] = None,
    connections: Annotated[
        int, typer.Option("--connections", min=1, max=10_000, metavar="N", help="To each server.")
    ] = 1,
    processes: Annotated[
        int,
        typer.Option(
            *("--processes", "-p"),
            min=1,
            max=256,
            metavar="N",
            help="Share the load among processes, each with connections of its own.",
        ),
    ] = 1,
    interface: Annotated[
        str | None,
        typer.Option(
            "--interface",
            metavar="MODULE:CLASS",
            help="Call through typed stubs of this interface, so that its messages are built and read.",
        ),
    ] = None,
    args: ArgsOption = None,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Put load on a method, and report latencies, rates and errors.

    The method and its arguments are given as for rpcfw call, and are the same in
    every call. A streamed reply is read to its end. If neither --timeout nor the
    interface limits it, it is cut off 10 s after the end of --seconds. Failed calls
    are not retried.

    --in-flight N is a closed loop: N calls are always in progress, which shows how
    much a server can do at most. --rate R is an open loop: calls start on schedule
    however slow the replies are, and latency counts from the scheduled time, which
    shows what clients experience at that rate. Calls that cannot start, because too
    many are in flight, are reported.

    Ctrl-C ends the load and reports what was measured so far. The exit code is 1 if
    no call succeeded, and 4 if the server refuses the first call for a reason that
    applies to all.

    Examples:
      rpcfw bench shop.Orders.get order_id=7
      rpcfw bench shop.Orders/get '[7]' --seconds 30 --in-flight 256
      rpcfw bench shop.Orders.get order_id=7 --rate 2000 -e zeroconf://
      rpcfw bench shop.Orders.get order_id=7 --calls 10000 --json
      rpcfw bench shop.Orders.get order_id=7 --interface shop.contract:Orders
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli.bench.command import BenchOptions
        from rpcfw._cli.bench.command import bench as put_load
        from rpcfw._cli.bench.load import Plan

        url, (name, *pairs) = method_at(place, method, *(arguments or ()))
        default_s = DEFAULT_SECONDS if calls is None else None
        default_warm_up_s = DEFAULT_WARM_UP_S if calls is None else 0.0
        put_load(
            BenchOptions(
                server.access(url),
                name,
                Plan(
                    in_flight or (DEFAULT_IN_FLIGHT if rate is None else DEFAULT_BOUND),
                    rate,
                    default_s if seconds is None else seconds,
                    calls,
                ),
                pairs=pairs,
                arguments=args,
                warm_up_s=default_warm_up_s if warm_up is None else warm_up,
                timeout_s=timeout,
                connections=connections,
                processes=processes,
                interface=interface,
                as_json=json,
            )
        )
