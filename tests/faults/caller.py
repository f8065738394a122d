"""A client of the fault runs in a process of its own, which can be stopped, or compute on its loop for a while.

    python -m tests.faults.caller --registry URL --rate 500 [--computes 12]

It makes calls until SIGTERM, then prints their outcomes on its last line.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import signal
import time

import uvloop

import rpcfw
from tests.faults.load import Load
from tests.faults.office import Office

USUAL_S = 2.0


async def call(registry: str, rate: int, computes_s: float) -> None:
    """Call at a steady rate, and compute amid the calls if that is asked for."""
    async with rpcfw.connect(registry) as client:
        await client.ready(Office, nodes=3)
        load = Load(client.stub(Office), rate, orders=True)
        calling = asyncio.create_task(load.run())
        stopped = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
        print("calling", flush=True)
        if computes_s:
            await asyncio.sleep(USUAL_S)
            time.sleep(computes_s)  # noqa: ASYNC251, TID251  # as a computation on the loop does
        await stopped.wait()
        load.stop()
        await calling
    print(json.dumps(load.outcome.to_json()), flush=True)


def main() -> None:
    """Read the command line and call."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults.caller")
    parser.add_argument("--registry", required=True)
    parser.add_argument("--rate", type=int, default=500)
    parser.add_argument("--computes", type=float, default=0.0, help="seconds")
    options = parser.parse_args()
    uvloop.run(call(options.registry, options.rate, options.computes))


if __name__ == "__main__":
    main()
