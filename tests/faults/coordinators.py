"""`make faults-coordinators`: three coordinators of the shop, whose leader is killed or stopped 100 times under load.

    python -m tests.faults.coordinators [--failovers 100] [--scheme xa]

Customers keep buying. At the end, the databases must agree with each other and with the responses to customers, and
no participant may have obeyed a coordinator after its successor. The schemes share the failovers, and a scheme that
gets none fails.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
import time
from pathlib import Path

import rpcfw
from examples.transactions import fence
from examples.transactions.contract import Coordinator, Epoch, EpochOver
from examples.transactions.database import Tables
from examples.transactions.shop import coordinators, servers
from rpcfw.storage import FileStorage
from tests.faults import transactions
from tests.faults.transactions import free_urls

SCHEMES = [*servers.COORDINATED]
STOPPED_S = 1.5
"""Long enough for another one to be elected."""
OBEYED = "CREATE TABLE IF NOT EXISTS obeyed (number INTEGER PRIMARY KEY, epoch INTEGER NOT NULL)"


async def serve(name: str, folder: Path, urls: dict[str, str]) -> None:
    """Run one server in this subprocess. A coordinator's name is its URL."""
    if "://" not in name:
        _note_epochs(name, folder)
        await transactions.serve(name, folder, urls)
        return
    storage = FileStorage(folder / name.rpartition(":")[2])
    async with coordinators.serving(name, urls, storage) as server:
        print("ready", flush=True)
        await server.wait_closed()


def _note_epochs(name: str, folder: Path) -> None:
    """Make a participant record each accepted epoch together with its action, and each rejected one."""
    check = fence.check

    def note(tables: Tables, epoch: Epoch) -> None:
        try:
            check(tables, epoch)
        except EpochOver:
            with (folder / "refused").open("a") as file:
                file.write(f"{name} refuses epoch {epoch.number}\n")
            raise
        tables.run("INSERT INTO obeyed (epoch) VALUES (?)", epoch.number)

    fence.check = note
    servers.TABLES[name] = (*servers.TABLES[name], OBEYED)


class Run(transactions.Run):
    """Three coordinators and the rest of the shop."""

    module = "tests.faults.coordinators"
    pauses = 0

    def _new_urls(self) -> dict[str, str]:
        urls = free_urls(["1", "2", "3", *servers.PARTICIPANTS])
        return {"coordinator": ",".join(urls.pop(name) for name in "123"), **urls}

    def _coordinators(self) -> list[str]:
        return self._urls["coordinator"].split(",")

    async def _disturb(self, rounds: int) -> None:
        """Kill or temporarily suspend the leader under load. Every fourth failover is a pause, from the second on."""
        for number in range(rounds):
            await self._go_on()
            await asyncio.sleep(self._rng.uniform(0.0, 0.2))
            leader = self._servers[await self._leader()]
            if number % 4 == 1:
                leader.stop()
                await asyncio.sleep(STOPPED_S)
                await self._go_on()
                leader.go_on()
                self.pauses += 1
            else:
                await leader.kill()
                await asyncio.gather(self._go_on(), leader.start())
                self.kills += 1

    async def _leader(self) -> str:
        urls = self._coordinators()
        while True:
            url = self._rng.choice(urls)
            async with rpcfw.connect(url, retry=None, timeout_s=2.0) as client:
                try:
                    await client.stub(Coordinator).unfinished()
                except rpcfw.Redirect as error:
                    if error.to in urls:
                        return error.to
                except rpcfw.RpcError:
                    pass
                else:
                    return url

    def epochs(self) -> list[str]:
        """Return the fencing violations in the participants' records."""
        wrong = []
        for name in servers.PARTICIPANTS:
            obeyed = [epoch for (epoch,) in self._read(name, "SELECT epoch FROM obeyed ORDER BY number")]
            if obeyed != sorted(obeyed):
                wrong.append(f"{name} has obeyed a coordinator after a later one")
        return wrong


async def play(schemes: list[str], failovers: int, seed: int) -> int:
    """Play some failovers in each of these schemes. Returns 1 if something is wrong."""
    rng = random.Random(seed)
    failed = 0
    for index, scheme in enumerate(schemes):
        with tempfile.TemporaryDirectory(prefix="rpcfw-coordinators-") as folder:
            run = Run(scheme, Path(folder), rng)
            began = time.monotonic()
            wrong = await run.play(
                failovers * (index + 1) // len(schemes) - failovers * index // len(schemes)
            )
            wrong += run.epochs()
            if not run.kills + run.pauses:
                wrong.append(f"no failover was tested; pass --failovers {len(schemes)} or more")
            refused = Path(folder, "refused")
            late = len(refused.read_text().splitlines()) if refused.exists() else 0
            told = run.told
            print(
                f"{scheme}: {run.kills} kills and {run.pauses} pauses in {time.monotonic() - began:.0f} s, "
                f"{len(told.bought)} orders bought, {told.failed} failed, {len(told.unknown)} unknown; "
                f"{late} late commands refused; {'; '.join(wrong) or 'all adds up'}",
                flush=True,
            )
            failed |= bool(wrong)
    return failed


def main() -> int:
    """Read the command line, and play or serve."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults.coordinators")
    parser.add_argument("--failovers", type=int, default=100, help="in all schemes together")
    parser.add_argument("--scheme", action="append", choices=SCHEMES, help="default: all of them")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--serve", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.serve:
        return asyncio.run(play(options.scheme or SCHEMES, options.failovers, options.seed))
    name, folder, *urls = options.serve
    asyncio.run(serve(name, Path(folder), dict(url.split("=") for url in urls)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
