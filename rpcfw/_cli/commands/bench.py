"""Defines the arguments, options and help text of `rpcfw bench`."""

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
"""Default limit on concurrent calls when ``--rate`` is used. At this limit, the calls use about 50 MB of memory."""


@asks_server()
def bench(  # noqa: PLR0913  # one parameter per option
    place: Annotated[
        str | None,
        typer.Argument(metavar="[URL]", help="The server to call. Same as --endpoint."),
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
            "--in-flight",
            "-n",
            min=1,
            metavar="N",
            help=f"Number of concurrent calls, or their upper limit with --rate. Default: {DEFAULT_IN_FLIGHT}, "
            f"with --rate {DEFAULT_BOUND:,}",
        ),
    ] = None,
    rate: Annotated[
        float | None,
        typer.Option(
            "--rate",
            "-r",
            min=0.001,
            max=1e7,
            metavar="R",
            help="Start this many calls per second, regardless of latency.",
        ),
    ] = None,
    seconds: Annotated[
        float | None,
        typer.Option(
            "--seconds",
            "-s",
            min=0.001,
            max=1e6,
            metavar="S",
            help=f"Duration of the test. Default: {DEFAULT_SECONDS:g}, or unlimited with --calls",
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
            help=f"Warm-up time, which is not measured. Default: {DEFAULT_WARM_UP_S:g}, or 0 with --calls",
        ),
    ] = None,
    # The maximum is a round number below the wire format's `MAX_TIMEOUT_S`.
    timeout: Annotated[
        float | None,
        typer.Option(
            "--timeout", "-t", min=0.001, max=40_000, metavar="SECONDS", help="Timeout for each call."
        ),
    ] = None,
    connections: Annotated[
        int, typer.Option("--connections", min=1, max=10_000, metavar="N", help="Connections per server.")
    ] = 1,
    processes: Annotated[
        int,
        typer.Option(
            "--processes",
            "-p",
            min=1,
            max=256,
            metavar="N",
            help="Number of client processes, each with its own connections.",
        ),
    ] = 1,
    interface: Annotated[
        str | None,
        typer.Option(
            "--interface",
            metavar="MODULE:CLASS",
            help="Call through typed stubs of this interface, to include the cost of building its message objects.",
        ),
    ] = None,
    args: ArgsOption = None,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Load test a method and report latency, throughput and errors.

    Specify the method and its arguments as for rpcfw call. Every call uses the same
    arguments, and failed calls are not retried. Streamed replies are read to the end. A
    stream without a timeout, from --timeout or the interface, is cancelled 10 s after
    --seconds has elapsed.

    Use --in-flight N to measure maximum throughput. It keeps N calls in progress at all
    times (a closed loop). Use --rate R to measure latency at a given load. It starts
    calls on a fixed schedule and measures latency from the scheduled time (an open
    loop). Calls that are skipped because too many are in flight are reported.

    Press Ctrl-C to stop early and print the results so far. The exit code is 1 if no
    call succeeded, or 4 if the server rejects the first call with an error that would
    affect every call.

    Examples:
      rpcfw bench shop.Orders.get order_id=7
      rpcfw bench shop.Orders/get '[7]' --seconds 30 --in-flight 256
      rpcfw bench shop.Orders.get order_id=7 --rate 2000 -e zeroconf://
      rpcfw bench shop.Orders.get order_id=7 --calls 10000 --json
      rpcfw bench shop.Orders.get order_id=7 --interface shop.contract:Orders
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli.bench.command import BenchOptions
        from rpcfw._cli.bench.command import bench as run_bench
        from rpcfw._cli.bench.load import LoadPlan

        url, (name, *pairs) = method_at(place, method, *(arguments or ()))
        default_s = DEFAULT_SECONDS if calls is None else None
        default_warm_up_s = DEFAULT_WARM_UP_S if calls is None else 0.0
        run_bench(
            BenchOptions(
                server.access(url),
                name,
                LoadPlan(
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
