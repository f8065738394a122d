"""A load generator: a client that repeats one call, using reflection or typed stubs.

The call is described by plain data, so that it can be sent to another process. Calls are scheduled by
`rpcfw._cli.bench.load`.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import rpcfw
from rpcfw._cli.bench.load import Clock, Load, LoadPlan
from rpcfw._cli.bench.results import Results
from rpcfw._cli.output import CommandError, Exit
from rpcfw._cli.serve.app_loader import load as load_target
from rpcfw._cli.targets import transports_of
from rpcfw._client.client import DEFAULT_TIMEOUT_S, Client
from rpcfw._client.cluster.node import Node
from rpcfw._core.codec import encode_value, plan_of_arguments
from rpcfw._core.interface import REQUIRED, MethodSpec, Schema, ServiceSpec, spec_of
from rpcfw._protocols.calls.stub import Stub, bind_arguments, make_stub
from rpcfw._protocols.native.busy_poller import DEFAULT_TURNS
from rpcfw._protocols.native.client.options import ConnectionOptions
from rpcfw.errors import InterfaceError
from rpcfw.generic import GenericStub, service_from_schema

BUSY_POLL_BELOW = 32
"""The number of concurrent calls at which the benchmark client disables busy polling.

Under this much load, busy polling does not reduce latency and only inflates the measured CPU time.
"""
GRACE_S = DEFAULT_TIMEOUT_S
"""Seconds to wait for a streaming call without a timeout to finish after the load test ends."""
_MARGIN_S = 1.0
"""Extra seconds to wait for unfinished calls, so that they can time out and be counted as errors."""

_TOKEN_INTERVAL_S = 1.0


@dataclasses.dataclass(frozen=True, slots=True)
class BenchTarget:
    """The call to benchmark and its connection settings.

    Attributes:
        url: The URL of a server or registry.
        schema: The service's schema.
        method: The method's name in the schema.
        arguments: The arguments by name, as values ready for serialization.
        metadata: Sent with each call.
        timeout_s: Timeout for each call, or None for the interface's or the client's default.
        interface: ``module:Class`` to use typed stubs, or None to use plain values.
        connections: Number of connections to each server.
        tls: The CA, certificate and key files. None means that the setting in the URL applies.
    """

    url: str
    schema: Schema
    method: str
    arguments: Mapping[str, Any]
    metadata: Mapping[str, str] = dataclasses.field(repr=False)
    timeout_s: float | None = None
    interface: str | None = None
    connections: int = 1
    tls: tuple[Path | None, Path | None, Path | None] = (None, None, None)


def interface_of(name: str) -> tuple[type, ServiceSpec]:
    """Import ``module:Class`` and return the class and its spec. Raises CommandError if it is not an interface."""
    found = load_target(name) if ":" in name else None
    try:
        if isinstance(found, type):
            return found, spec_of(found)
    except InterfaceError:
        pass
    raise CommandError(
        f"--interface {name!r} is not a class decorated with @rpcfw.service; expected MODULE:CLASS, for example "
        "shop.contract:Orders",
        Exit.USAGE,
    )


def typed_arguments(method: MethodSpec, given: Mapping[str, Any]) -> tuple[Any, ...]:
    """Convert call arguments to the Python types that the method declares. Raises CommandError if one is invalid."""
    fields = [(parameter.name, parameter.type, parameter.default) for parameter in method.parameters]
    plan = plan_of_arguments(f"{method.name}_arguments", fields, REQUIRED)
    data = encode_value(dict(given))
    try:
        arguments: tuple[Any, ...] = plan.decode(data)
    except Exception as error:
        raise CommandError(f"{method.path}: {plan.decoding_error(error, data)}", Exit.USAGE) from error
    return arguments


class Generator:
    """A client that calls one method repeatedly and measures its latency.

    Use it as an async context manager, and call `warm_up` before `measure`.

    Args:
        target: The call to make.
        plan: The number and timing of calls.
        clock: The clock to use. Defaults to the system clock.

    Raises:
        CommandError: If the interface, the TLS files or the arguments are invalid.
    """

    def __init__(self, target: BenchTarget, plan: LoadPlan, clock: Clock | None = None) -> None:
        self._plan = plan
        self._clock = clock
        self.stopped = False
        # With a fixed rate, `in_flight` is only an upper limit, so it does not indicate the actual load.
        self._client = _connect(target, busy_polls=plan.rate is not None or plan.in_flight < BUSY_POLL_BELOW)
        self._metadata = target.metadata
        self._stub, method, arguments = _prepared(target, self._client)
        self._call = _call_function(self, method, arguments)
        self._grace_s = _grace_s(target.timeout_s or method.timeout_s, method)
        self._load: Load | None = None

    async def __aenter__(self) -> Self:
        self._renew_token()
        return self

    def _renew_token(self) -> None:
        """Copy the metadata into the stub periodically, because a token file may be rotated during a long test."""
        # `_metadata` can be a live view of token files (see `_cli/metadata.py`), while a stub keeps fixed values.
        self._stub = rpcfw.with_options(self._stub, metadata=self._metadata)
        self._renewal = asyncio.get_running_loop().call_later(_TOKEN_INTERVAL_S, self._renew_token)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._renewal.cancel()
        await self._client.close()

    async def warm_up(self, seconds: float) -> None:
        """Call the method for `seconds` without recording results, then cancel any calls still in progress.

        Raises RpcError if the server rejects the call.
        """
        if seconds and not self.stopped:
            plan = dataclasses.replace(self._plan, seconds=seconds, calls=None)
            self._load = Load(self._call, plan, self._clock, grace_s=0.0)
            await self._load.run()

    async def measure(self, on_progress: Callable[[Results], None], every_s: float) -> Results:
        """Run the load test and report progress periodically. Raises RpcError if the server rejects the call."""
        if self.stopped:
            return Results()
        before = {node: _completed(node) for node in self._nodes()}
        self._load = Load(self._call, self._plan, self._clock, grace_s=self._grace_s)
        reporter = asyncio.get_running_loop().create_task(
            _report_periodically(self._load, on_progress, every_s)
        )
        try:
            await self._load.run()
        finally:
            reporter.cancel()
        shares = self._load.results.nodes
        for node in dict.fromkeys([*before, *self._nodes()]):
            shares[node.address] = shares.get(node.address, 0) + _completed(node) - before.get(node, 0)
        return self._load.results

    def stop(self) -> None:
        """Stop making new calls and cancel those in progress."""
        self.stopped = True
        if self._load is not None:
            self._load.stop()

    def _nodes(self) -> list[Node]:
        # A client of a single server lists its channel instead of a `Node`, and needs no counts per server.
        return [node for node in self._client.nodes if isinstance(node, Node)]


def _completed(node: Node) -> int:
    return node.statistics.successes + node.statistics.failures


def _connect(target: BenchTarget, *, busy_polls: bool) -> Client:
    """Create a client without retries, so that each call is exactly one request."""
    return rpcfw.connect(
        target.url,
        middleware=(),
        options=ConnectionOptions(
            pool_size=target.connections, busy_poll_turns=DEFAULT_TURNS if busy_polls else 0
        ),
        transports=transports_of(*target.tls, target.url),
    )


def _prepared(target: BenchTarget, client: Client) -> tuple[Stub, MethodSpec, tuple[Any, ...]]:
    stub: Any
    if target.interface is None:
        spec = service_from_schema(target.schema)
        method = spec.methods[target.method]
        arguments = bind_arguments(method, (), dict(target.arguments))
        stub = GenericStub(client, spec)
    else:
        interface, spec = interface_of(target.interface)
        method = spec.methods[target.method]
        arguments = typed_arguments(method, target.arguments)
        stub = make_stub(interface, client)
    return stub.with_options(timeout_s=target.timeout_s, metadata=target.metadata), method, arguments


def _grace_s(timeout_s: float | None, method: MethodSpec) -> float:
    """Return how many seconds to wait for unfinished calls when the test ends."""
    if timeout_s is None and method.kind.streams_out:
        return GRACE_S
    return (timeout_s or DEFAULT_TIMEOUT_S) + _MARGIN_S


def _call_function(
    generator: Generator, method: MethodSpec, arguments: tuple[Any, ...]
) -> Callable[[Results], Awaitable[object]]:
    """Return a function that makes one call. It looks up the stub each time, because `_renew_token` replaces it."""
    if not method.kind.streams_out:
        return lambda _: generator._stub._call(method, arguments)

    async def read(results: Results) -> None:
        items: Any = generator._stub._stream(method, arguments)
        async with contextlib.aclosing(items):
            async for _ in items:
                results.items += 1

    return read


async def _report_periodically(load: Load, on_progress: Callable[[Results], None], every_s: float) -> None:
    while True:
        await asyncio.sleep(every_s)
        on_progress(load.measure())
