"""Run the shop locally and take a guided tour: ``python -m examples.shop [--stay]``."""

import argparse
import asyncio
import signal
import sys
import tempfile
from pathlib import Path

from rich.console import Console

from examples import piped
from examples.shop.launch import PASSWORDS, launched
from examples.shop.metrics import read_metrics
from examples.shop.programs import ProgramEnded
from examples.shop.report import print_metrics, print_steps, print_trace
from examples.shop.tour import tour


async def show(folder: Path, console: Console, *, stay: bool) -> bool:
    """Start the shop, run the tour and print the results. Return True if every step succeeded."""
    console.print("starting a registry, three services with two workers each, and the web application ...")
    async with launched(folder) as shop:
        steps, trace = await tour(shop)
        print_steps(console, steps)
        console.print("\nTrace of the payment:")
        print_trace(console, trace)
        console.print("\nPrometheus metrics:")
        print_metrics(console, await read_metrics(shop.metrics))
        if stay:
            console.print(f"\nThe shop is running at {shop.url}/docs  (press Ctrl-C to stop)")
            console.print("Log in as", " or ".join(f"{name} / {word}" for name, word in PASSWORDS.items()))
            console.print("To call the services directly, use the token from /login:")
            for name, url in shop.apis.items():
                console.print(f"  {name}: {url}/docs")
            console.print(f"  curl '{shop.apis['catalog']}/products?text=teapot&limit=2'", soft_wrap=True)
            console.print("Metrics:", *shop.metrics)
            console.print(f"List the services: rpcfw services --registry {shop.registry}")
            await told_to_stop()
    return all(step.is_right for step in steps)


async def told_to_stop() -> None:
    """Wait for Ctrl-C or SIGTERM."""
    told = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, told.set)
    await told.wait()


async def run(*, stay: bool) -> bool:
    """Run the shop in a temporary directory. SIGTERM stops it and all its processes, like Ctrl-C."""
    this = asyncio.current_task()
    assert this is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, this.cancel)
    with tempfile.TemporaryDirectory(prefix="rpcfw-shop-") as folder:
        return await show(Path(folder), Console(highlight=False), stay=stay)


def main() -> int:
    """Parse the command line and run the tour. Return 0 if every step succeeded."""
    parser = argparse.ArgumentParser(prog="python -m examples.shop", description=__doc__)
    parser.add_argument("--stay", action="store_true", help="keep the shop running after the tour")
    options = parser.parse_args()
    try:
        return 0 if asyncio.run(run(stay=options.stay)) else 1
    except ProgramEnded as error:
        print(error, file=sys.stderr)
        return 1
    except KeyboardInterrupt, asyncio.CancelledError:
        print("interrupted; all processes have been stopped", file=sys.stderr)
        return 130


if __name__ == "__main__":
    piped.run(main)
