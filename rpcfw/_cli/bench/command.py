"""`rpcfw bench`: load tests a method and reports latency, throughput and errors.

The method is resolved as in `rpcfw call`. A single load generator runs in this process; multiple generators run in
separate processes.
"""

import asyncio
import dataclasses
import gc
import signal
from collections.abc import Callable, Sequence

from rpcfw._cli.access import Access
from rpcfw._cli.bench.generator import BenchTarget, Generator, interface_of, typed_arguments
from rpcfw._cli.bench.generator_processes import GeneratorProcesses
from rpcfw._cli.bench.load import LoadPlan
from rpcfw._cli.bench.report import BenchReport, time_in_words
from rpcfw._cli.bench.results import Results
from rpcfw._cli.call.arguments import read_arguments, with_messages
from rpcfw._cli.call.show import callable_method, method_name
from rpcfw._cli.output import CommandError, Exit, as_usage_error, put_rendered, to_json
from rpcfw._cli.progress import ProgressLine
from rpcfw._cli.serve.run import loop_factory
from rpcfw._cli.serve.signals import on_signals
from rpcfw._cli.targets import TargetServers
from rpcfw._cli.values import ValueProblem
from rpcfw._core.interface import CallKind, Schema, service_schema

PROGRESS_INTERVAL_S = 1.0
"""Interval between progress updates in a terminal. Each update takes about 1 ms and delays the calls in flight."""


@dataclasses.dataclass(frozen=True, slots=True)
class BenchOptions:
    """The options of `rpcfw bench`.

    Attributes:
        access: The server or registry, and the metadata to send.
        method: The method to call. `method`, `pairs` and `arguments` have the same meaning as in `CallOptions`.
        plan: The number and timing of calls.
        warm_up_s: Warm-up time in seconds, which is not measured.
        timeout_s: Timeout for each call, or None to use the interface's timeout.
        connections: Number of connections from each process to each server.
        processes: Number of load generators.
        interface: The ``module:Class`` of an interface, to call through typed stubs.
    """

    access: Access
    method: str
    plan: LoadPlan
    pairs: Sequence[str] = ()
    arguments: str | None = None
    warm_up_s: float = 0.0
    timeout_s: float | None = None
    connections: int = 1
    processes: int = 1
    interface: str | None = None
    as_json: bool = False


def bench(options: BenchOptions) -> None:
    """Run the load test and print a report. Exits with `Exit.FAILED` if no call succeeded, or 130 after Ctrl-C."""
    _check(options)
    target = asyncio.run(_resolved(options))
    progress = ProgressLine(PROGRESS_INTERVAL_S)

    def on_progress(results: Results) -> None:
        progress.show(_progress_line(results))

    try:
        if options.processes == 1:
            # `loop_factory(None)` selects uvloop if it is installed.
            with asyncio.Runner(loop_factory=loop_factory(None)) as runner:
                results, interrupted = runner.run(_generate(target, options, on_progress, progress.every_s))
        else:
            with GeneratorProcesses(target, options.plan, options.warm_up_s, options.processes) as generators:
                results = generators.run(on_progress, progress.every_s)
                interrupted = generators.interrupted
    finally:
        progress.clear()
    report = BenchReport(target, options.plan, options.processes, options.warm_up_s, results, interrupted)
    put_rendered(to_json(report.as_data()) if options.as_json else report.as_text())
    if interrupted:
        raise KeyboardInterrupt
    if not results.latencies.count:
        raise SystemExit(Exit.FAILED)


async def _generate(
    target: BenchTarget, options: BenchOptions, on_progress: Callable[[Results], None], every_s: float
) -> tuple[Results, bool]:
    """Run one load generator in this process."""
    gc.collect()
    gc.freeze()  # exclude startup objects from garbage collection during the measurement
    async with Generator(target, options.plan) as generator:
        with on_signals(generator.stop, signal.SIGINT):
            await generator.warm_up(options.warm_up_s)
            return await generator.measure(on_progress, every_s), generator.stopped


async def _resolved(options: BenchOptions) -> BenchTarget:
    """Fetch the schema of the method to benchmark, validate the arguments against it, and return a `BenchTarget`."""
    async with TargetServers(options.access, show_notices=not options.as_json) as servers:
        service, name = await servers.split(options.method)
        schema = await _schema(servers, service, options.interface)
    name = method_name(service, name, schema)
    method = callable_method(schema, name)
    _check_method_supported(schema, method)
    with as_usage_error(ValueProblem):
        typed = with_messages(schema)
        arguments = read_arguments(
            typed["methods"][name], typed["definitions"], options.pairs, document=options.arguments
        )
    if options.interface is not None:
        _, spec = interface_of(options.interface)
        # Report invalid arguments once instead of in each process.
        typed_arguments(spec.methods[name], arguments)
    return BenchTarget(
        options.access.url,
        schema,
        name,
        arguments,
        options.access.metadata,
        options.timeout_s,
        options.interface,
        options.connections,
        options.access.tls,
    )


async def _schema(servers: TargetServers, service: str, interface: str | None) -> Schema:
    if interface is None:
        return await servers.schema(service)
    _, spec = interface_of(interface)
    if spec.name != service:
        message = (
            f"--interface {interface} declares {spec.name}, but the method belongs to {service}; specify the "
            f"interface of {service}"
        )
        raise CommandError(message, Exit.USAGE)
    return service_schema(spec)


def _check_method_supported(schema: Schema, method: Schema) -> None:
    path = f"{schema['service']}/{method['name']}"
    if CallKind(method["kind"]).streams_in:
        problem = f"{path} takes a stream, which rpcfw bench does not support"
    elif method["oneway"]:
        problem = f"cannot measure the latency of {path} because it is a one-way method"
    else:
        return
    others = [
        name
        for name, other in schema["methods"].items()
        if not CallKind(other["kind"]).streams_in and not other["oneway"]
    ]
    raise CommandError(f"{problem}; supported methods: {', '.join(others) or 'none'}", Exit.USAGE)


def _check(options: BenchOptions) -> None:
    plan, processes = options.plan, options.processes
    for option, number in (("--in-flight", plan.in_flight), ("--calls", plan.calls)):
        if number is not None and number < processes:
            message = f"--processes ({processes}) must not be greater than {option} ({number})"
            raise CommandError(message, Exit.USAGE)
    if plan.rate is not None and not plan.scheduled:
        raise CommandError(
            f"--rate {plan.rate:g} with --seconds {plan.seconds:g} would not make any calls; increase the rate or "
            "the duration",
            Exit.USAGE,
        )


def _progress_line(results: Results) -> str:
    rate = results.calls / results.elapsed_s if results.elapsed_s else 0.0
    p99 = time_in_words(results.latencies.percentile(99)) if results.latencies.count else "-"
    return f"{results.elapsed_s:.0f} s: {results.calls:,} calls, {rate:,.0f}/s, p99 {p99}, errors {results.failed:,}"
