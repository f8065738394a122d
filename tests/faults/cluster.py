"""`make faults-cluster`: real processes that are restarted, killed and stopped under load, and a ledger of what ran.

    python -m tests.faults.cluster [--rounds 20] [--kills 50] [--rate 2000] [--only "hung server"] [--json]

A rolling restart must fail no call. Other faults must fail no retryable call, and no order may run twice. If a
process is only paused, fewer than 20 calls may wait for over a second.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import uvloop

import rpcfw
from tests.faults.load import Load, Outcome
from tests.faults.office import Office
from tests.faults.pauses import computing_client, hung_server, stopped_client
from tests.faults.processes import Server, running
from tests.faults.report import judge, print_report, show

ROLLING, KILLED = 5, 3
PAUSES = {"hung server": hung_server, "stopped client": stopped_client, "computing client": computing_client}
FAULTS = ("rolling restart", "kill -9", *PAUSES)


@asynccontextmanager
async def registry_running() -> AsyncIterator[str]:
    """Run rpcfw's registry in a subprocess and yield its URL."""
    server = Server(["-m", "rpcfw", "registry", "--listen", "tcp://127.0.0.1:0"], ready="serving")
    async with running([server]):
        address = next(word for word in server.ready_line.split() if word.startswith("tcp://"))
        yield address.replace("tcp://", "rpcfw://")


def offices(count: int, registry: str, folder: Path) -> list[Server]:
    """Server processes that share one ledger."""
    ledger = folder / "ledger"
    command = ["-m", "tests.faults.office", "--registry", registry, "--ledger", str(ledger)]
    return [Server(command, ready="serving at") for _ in range(count)]


async def under_load(
    registry: str,
    servers: Sequence[Server],
    rate: int,
    *,
    orders: bool,
    course: Callable[[Callable[[str], None]], Awaitable[None]],
) -> Outcome:
    """Make calls at a steady rate while the scenario runs."""
    async with running(servers), rpcfw.connect(registry) as client:
        office = client.stub(Office)
        await office.length("warm")
        load = Load(office, rate, orders=orders)
        calling = asyncio.create_task(load.run())
        await asyncio.sleep(1.0)
        try:
            await course(
                lambda what: show(f"{what}, {load.outcome.calls:,} calls, {load.outcome.failed} failed")
            )
            await asyncio.sleep(1.0)
        finally:
            load.stop()
            await calling
        for server in servers:
            server.check()
        return load.outcome


async def rolling_restart(registry: str, folder: Path, rounds: int, rate: int) -> Outcome:
    """Gracefully restart five servers one at a time, for several rounds."""
    servers = offices(ROLLING, registry, folder)

    async def course(tell: Callable[[str], None]) -> None:
        for number in range(1, rounds + 1):
            for server in servers:
                code = await server.leave()
                assert code == 0, f"a server ended with {code} after SIGTERM, not 0"
                await server.start()
            tell(f"round {number} of {rounds}")

    return await under_load(registry, servers, rate, orders=True, course=course)


async def kill_at_random(registry: str, folder: Path, kills: int, rate: int, rng: random.Random) -> Outcome:
    """Repeatedly kill and restart one of three servers."""
    servers = offices(KILLED, registry, folder)

    async def course(tell: Callable[[str], None]) -> None:
        for number in range(1, kills + 1):
            server = rng.choice(servers)
            await asyncio.sleep(rng.uniform(0.0, 0.3))
            await server.kill()
            await server.start()
            if number % 5 == 0 or number == kills:
                tell(f"kill {number} of {kills}")

    return await under_load(registry, servers, rate, orders=True, course=course)


async def main() -> int:
    """Inject each fault. Return 0 if no retryable call failed and no call ran twice."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults.cluster")
    parser.add_argument(
        "--rounds", type=int, default=20, help="of the rolling restart (default: %(default)s)"
    )
    parser.add_argument("--kills", type=int, default=50, help="with SIGKILL (default: %(default)s)")
    parser.add_argument("--rate", type=int, default=2000, help="calls a second (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=None, help="of whom is killed when")
    parser.add_argument("--registry", help="URL of another registry than rpcfw's own")
    parser.add_argument("--only", choices=FAULTS, action="append", help="of the faults; may be given again")
    parser.add_argument("--json", action="store_true", help="print the report as JSON")
    options = parser.parse_args()
    seed = options.seed if options.seed is not None else random.SystemRandom().randrange(1 << 32)
    show(f"seed {seed}")
    results = []
    with tempfile.TemporaryDirectory(prefix="rpcfw-faults-") as name:
        folder = Path(name)

        async def play(registry: str) -> None:
            for fault in options.only or FAULTS:
                show(f"{fault} ...")
                if fault == "rolling restart":
                    outcome = await rolling_restart(registry, folder, options.rounds, options.rate)
                elif fault == "kill -9":
                    rng = random.Random(seed)
                    outcome = await kill_at_random(registry, folder, options.kills, options.rate, rng)
                else:
                    outcome = await PAUSES[fault](registry, offices(KILLED, registry, folder))
                result = judge(
                    fault,
                    outcome,
                    folder / "ledger",
                    unknown=fault in ("kill -9", "hung server"),  # elsewhere each server answers in the end
                    slow=fault not in PAUSES,
                )
                results.append(result)

        if options.registry:
            await play(options.registry)
        else:
            async with registry_running() as registry:
                await play(registry)
    print_report(results, as_json=options.json, seed=seed)
    return 0 if all(result.is_good for result in results) else 1


if __name__ == "__main__":
    sys.exit(uvloop.run(main()))
