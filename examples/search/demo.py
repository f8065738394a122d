"""Run four search servers behind a registry and disrupt them without losing a call.

    python -m examples.search.demo [--registry URL] [--seconds 4] [--callers 8] [--files N] [--stay]

This module connects the other parts: `discovery` selects the registry, `cluster` runs the processes, `traffic` sends
the calls, `course` runs the scenario, `screen` draws the live table, `report` prints the results,
`web_console` runs `rpcfw console` and `demo_http` calls the service with curl.
"""

import argparse
import asyncio
import contextlib
import dataclasses
import os
import random
import shlex
import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console

import rpcfw
from examples import piped
from examples.processes import ServerFailed
from examples.search import report
from examples.search.cluster import SearchProcess, SharedOptions, running, start_all
from examples.search.contract import Search
from examples.search.course import Course, DemoContext, PartFailed, SwitchableBalancer
from examples.search.demo_http import show_http
from examples.search.discovery import OWN, FoundRegistry, meeting_place
from examples.search.fleet import Fleet
from examples.search.progress import bars
from examples.search.screen import screen
from examples.search.stubs import SearchStub
from examples.search.timeline import Timeline
from examples.search.traffic import Attempts, Traffic
from examples.search.web_console import keep_calling, web_console
from examples.search.workload import questions_about
from rpcfw.breaker import FailureRatio, Recovery
from rpcfw.config import TrafficRules
from rpcfw.middleware import Retry

WEIGHTS = {"a": 300, "b": 100, "c": 100, "d": 100}
"""The names and load balancing weights of the servers."""
HEARTBEAT_S = 1.0
MAX_MISSED_HEARTBEATS = 2
OPEN_S = 2.0
"""How long a circuit breaker stays open. Heartbeats and breakers use short intervals to keep the demo brief."""
FOUND_WITHIN_S = 60.0


@dataclasses.dataclass(frozen=True, slots=True)
class DemoOptions:
    """The demo's command-line options.

    Attributes:
        registry: URL of the registry, or None to select one automatically.
        seconds: how long to run each balancer.
        callers: number of concurrent callers.
        max_files: maximum number of files to index, or None to index all of them.
        stay: whether to keep the servers, the web console and an HTTP server running at the end.
    """

    registry: str | None
    seconds: float
    callers: int
    max_files: int | None
    stay: bool = False


async def demonstrate(options: DemoOptions, console: Console) -> bool:
    """Run the demo and print its results. Return True if no call failed."""
    async with contextlib.AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rpcfw-demo-")))
        cluster = await stack.enter_async_context(contextlib.AsyncExitStack())
        found = await cluster.enter_async_context(meeting_place(options.registry))
        report.print_part(console, "[1/4]", f"Service registry: {found.url}")
        console.print(f"  {found.why}", markup=False, soft_wrap=True)
        web = await cluster.enter_async_context(web_console(found.url, folder))
        setting = SharedOptions(found.url, folder / "index", options.max_files, web.statistics_token_file)
        servers = await cluster.enter_async_context(running(WEIGHTS, setting))
        await start(servers, console)
        address = f"Web console: {await web.url()}"
        console.print(f"\n{address}", markup=False, soft_wrap=True)
        if not await ask(options, found.url, servers, console, web.rules_file):
            return False
        if not options.stay:
            await cluster.aclose()
        report.print_commands(console, commands_to_try(registry_to_try(found)))
        async with asyncio.TaskGroup() as tasks:
            if options.stay:
                console.print(f"\n{address}", markup=False, soft_wrap=True)
                tasks.create_task(keep_calling(found.url, web.rules_file))
            await show_http(setting.index_file, console, rpcfw_command(), stay=options.stay)
    return True


async def start(servers: list[SearchProcess], console: Console) -> None:
    """Start the servers and wait until each has loaded the index and registered."""
    report.print_part(
        console,
        "[2/4]",
        f"Starting {len(servers)} server processes on free ports. The first indexes the source "
        "of Python's standard library, and the others load its index.",
    )
    async with bars(console, {f"server {server.node}": server.look for server in servers}):
        await start_all(servers)


async def ask(
    options: DemoOptions, url: str, servers: list[SearchProcess], console: Console, rules: Path
) -> bool:
    """Run the scenario under load and print the results. Return True if no call failed."""
    attempts, switch, timeline = Attempts(), SwitchableBalancer(), Timeline()
    fleet = Fleet(servers, timeline)
    async with rpcfw.connect(
        url,
        balancer=switch,
        middleware=[Retry(), attempts],
        cluster=cluster_options(fleet),
        rules=TrafficRules(rules),
    ) as client:
        fleet.watch(client)
        await find_all(client, fleet, servers)
        stub = SearchStub(client)
        report.print_holding(console, await stub.status())
        questions = await questions_about(stub)
        attempts.by_method.clear()
        traffic = Traffic(stub, questions, options.callers)
        report.print_part(
            console,
            "[3/4]",
            f"{options.callers} callers repeat {len(questions)} unary and streaming requests. The client "
            "discovers the servers through the registry.",
        )
        console.print(
            f"  to watch from another shell: {rpcfw_command()} services --watch --registry {shlex.quote(url)}",
            markup=False,
            soft_wrap=True,
        )
        timeline.restart()
        course = Course(
            DemoContext(servers, traffic, fleet, timeline, switch), options.seconds, random.Random()
        )
        async with screen(console, timeline, fleet, traffic):
            await course.run()
    for server in servers:
        await server.check()
    report.print_part(console, "[4/4]", "Results")
    report.print_timeline(console, timeline.entries)
    report.print_shares(console, course.turns, servers)
    report.print_calls(console, traffic, attempts.by_method)
    report.print_result(console, traffic)
    return traffic.failed == 0


def cluster_options(fleet: Fleet) -> rpcfw.ClusterOptions:
    """Return cluster options that detect failures quickly and report all events to `fleet`."""
    recovery = Recovery(open_s=OPEN_S, max_open_s=OPEN_S)
    return rpcfw.ClusterOptions(
        heartbeat_s=HEARTBEAT_S,
        max_missed_heartbeats=MAX_MISSED_HEARTBEATS,
        breaker=lambda: FailureRatio(last=20, recovery=recovery),
        outlier=None,  # outlier ejection would hide the effect of the circuit breakers
        on_event=fleet.heard,
    )


async def find_all(client: rpcfw.Client, fleet: Fleet, servers: Sequence[SearchProcess]) -> None:
    """Wait until the client has discovered all servers. Raises PartFailed on timeout."""
    found = [fleet.expect(rpcfw.EventKind.UP, server.node) for server in servers]
    client.watch(Search)
    try:
        async with asyncio.timeout(FOUND_WITHIN_S):
            await asyncio.gather(*found)
    except TimeoutError:
        missing = ", ".join(
            server.node for server, up in zip(servers, found, strict=True) if up.cancelled() or not up.done()
        )
        raise PartFailed(f"servers not discovered within {FOUND_WITHIN_S:g} s: {missing}") from None


def commands_to_try(registry: str) -> list[tuple[str, list[str]]]:
    """Return commands for the user to try, as one (heading, commands) pair per shell."""
    command, where = rpcfw_command(), shlex.quote(registry)
    serve = f"run examples.search.server:make --register {where} --listen tcp://127.0.0.1:0"
    calls = (
        f"services --registry {where}",
        f"call search.Search.count query=asyncio --endpoint {where}",
        f"call search.Search.find query='\"async def\"' limit=5 --endpoint {where}",
        f"describe search.Search --endpoint {where}",
    )
    shells = [
        ("start one or more servers, one per shell (indexing takes a few seconds)", [serve]),
        ("call them from another shell", list(calls)),
    ]
    if registry.startswith(OWN):
        listen = f"registry --listen tcp://{registry.removeprefix(OWN)}"
        shells.insert(0, ("start a registry in its own shell", [listen]))
    return [(what, [f"{command} {line}" for line in lines]) for what, lines in shells]


def rpcfw_command() -> str:
    """Return the command that runs ``rpcfw`` from the current directory."""
    beside = Path(sys.executable).parent / "rpcfw"
    if not beside.exists():
        return f"{sys.executable} -m rpcfw"
    if shutil.which("rpcfw") == str(beside):
        return "rpcfw"
    return os.path.relpath(beside) if beside.is_relative_to(Path.cwd()) else str(beside)


def registry_to_try(found: FoundRegistry) -> str:
    """Return a registry URL that is usable after the demo's own registry or mDNS group is gone."""
    if found.url.startswith(OWN):
        return f"{OWN}127.0.0.1:7400"
    return "zeroconf://" if found.url.startswith("zeroconf://127.0.0.1?") else found.url


async def main_task(options: DemoOptions, console: Console) -> bool:
    """Run the demo. SIGTERM and SIGHUP stop it and its servers in the same way as Ctrl-C."""
    this = asyncio.current_task()
    assert this is not None
    for number in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, this.cancel)
    return await demonstrate(options, console)


def main() -> int:
    """Parse the command line and run the demo. Return 0 if no call failed."""
    parser = argparse.ArgumentParser(
        prog="python -m examples.search.demo",
        description="Run four search servers behind a registry, then pause, restart and kill them under load.",
    )
    parser.add_argument(
        "--registry",
        metavar="URL",
        help=f"registry URL; {OWN} starts the built-in registry (default: zeroconf:// on loopback, or {OWN} if "
        "multicast does not work)",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=4.0,
        metavar="S",
        help="how long to run each balancer (default: %(default)s)",
    )
    parser.add_argument(
        "--callers",
        type=int,
        default=8,
        metavar="N",
        help="number of concurrent callers (default: %(default)s)",
    )
    parser.add_argument(
        "--files", type=int, metavar="N", help="index only the first N files, for a faster start"
    )
    parser.add_argument(
        "--stay", action="store_true", help="keep the web console and an HTTP server running at the end"
    )
    given = parser.parse_args()
    if min(given.seconds, given.callers, given.files or 1) <= 0:
        parser.error("--seconds, --callers and --files must be greater than 0")
    console, code = Console(highlight=False), 0
    options = DemoOptions(given.registry, given.seconds, given.callers, given.files, given.stay)
    try:
        code = 0 if asyncio.run(main_task(options, console)) else 1
    except* KeyboardInterrupt:
        code = 128 + signal.SIGINT
    except* asyncio.CancelledError:
        code = 128 + signal.SIGTERM
    except* (ServerFailed, PartFailed, rpcfw.RpcError, ValueError) as failed:
        print(*_leaves(failed), sep="\n", file=sys.stderr)
        code = 1
    if code > 1:
        print("interrupted; all servers have been stopped", file=sys.stderr)
    return code


def _leaves(group: BaseExceptionGroup[Exception]) -> list[str]:
    messages: list[str] = []
    for error in group.exceptions:
        messages += _leaves(error) if isinstance(error, BaseExceptionGroup) else [str(error)]
    return messages


if __name__ == "__main__":
    piped.run(main)
