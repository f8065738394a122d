"""`make soak`: real processes under mixed load, whose memory must not grow.

    python -m tests.faults.soak [--minutes 10]

It runs a registry, a client and three servers, one of which restarts continually. The first half of the run is a
warm-up. After it, the other processes may grow by at most `MOST`.
"""

from __future__ import annotations

import argparse
import asyncio
import sys

import uvloop

from tests.faults.memory import EVERY_S, Memory, growth
from tests.faults.processes import Server, running
from tests.faults.report import show

RESTART_EVERY_S = 5.0
MOST = Memory(blocks=2_000, resident_kib=2_048)
"""What a process may grow by in a quarter of the time."""


def measured(*command: str, ready: str = "ready") -> Server:
    """Return a server process that reports its memory use."""
    return Server(["-m", "tests.faults.memory", *command], ready)


async def restart(server: Server) -> None:
    """End a server and start it again, until cancelled; every other time it is killed."""
    while True:
        await asyncio.sleep(RESTART_EVERY_S)
        await server.leave()
        await server.start()
        await asyncio.sleep(RESTART_EVERY_S)
        await server.kill()
        await server.start()


async def soak(minutes: float) -> dict[str, list[Memory]]:
    """The memory of each process, over time."""
    registry = measured("rpcfw", "registry", "--listen", "tcp://127.0.0.1:0", ready="serving")
    async with running([registry]):
        address = next(word for word in registry.ready_line.split() if word.startswith("tcp://"))
        url = address.replace("tcp://", "rpcfw://")
        servers = [measured("tests.faults.soaked", "server", "--registry", url) for _ in range(3)]
        client = measured("tests.faults.soaked", "client", "--registry", url)
        lasting = {"registry": registry, "client": client, "server 1": servers[0], "server 2": servers[1]}
        samples: dict[str, list[Memory]] = {name: [] for name in lasting}
        async with running(servers), running([client]):
            restarting = asyncio.create_task(restart(servers[2]))
            for number in range(1, int(minutes * 60 / EVERY_S) + 1):
                await asyncio.sleep(EVERY_S)
                for name, process in lasting.items():
                    process.check()
                    if memory := Memory.told(process.said):
                        samples[name].append(memory)
                if number % (10 / EVERY_S) == 0:
                    now = (
                        f"{name} {told[-1].blocks:,} {told[-1].resident_kib:,}"
                        for name, told in samples.items()
                        if told
                    )
                    show(f"{number * EVERY_S:.0f} s, blocks and KiB: " + ", ".join(now))
                if restarting.done():
                    restarting.result()
            restarting.cancel()
            assert await client.leave() == 0
            print(next(line for line in client.said.splitlines() if " calls: " in line))
    return samples


def main() -> int:
    """Run the soak test and print each process's memory growth."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults.soak")
    parser.add_argument("--minutes", type=float, default=10.0, help="(default: %(default)g)")
    options = parser.parse_args()
    if options.minutes < 0.5:
        parser.error("--minutes: at least 0.5, or too little is measured")
    is_flat = True
    for name, samples in uvloop.run(soak(options.minutes)).items():
        grown = growth(samples)
        flat = grown.blocks <= MOST.blocks and grown.resident_kib <= MOST.resident_kib
        is_flat &= flat
        print(
            f"{name:10} {grown.blocks:+8,} blocks {grown.resident_kib:+8,} KiB  {'flat' if flat else 'GROWS'}"
        )
    return 0 if is_flat else 1


if __name__ == "__main__":
    sys.exit(main())
