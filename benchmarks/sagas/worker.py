"""The process of one configuration. It runs a round for each line of JSON on its standard input."""

import asyncio
import gc
import json
import pkgutil
import sys
import time

import uvloop


async def main(subject: str, url: str, in_flight: str) -> None:
    """Run rounds until the standard input is closed."""
    async with pkgutil.resolve_name(f"benchmarks.sagas.{subject}")(url, int(in_flight)) as run:
        gc.freeze()
        while line := await asyncio.to_thread(sys.stdin.readline):
            start, cpu_s = time.monotonic(), time.process_time()
            count = await run(start + json.loads(line)["seconds"])
            elapsed_s, cpu_s = time.monotonic() - start, time.process_time() - cpu_s
            print(json.dumps({"count": count, "elapsed_s": elapsed_s, "cpu_s": cpu_s}), flush=True)


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
