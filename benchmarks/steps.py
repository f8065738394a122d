"""Counting the Python bytecodes of a call by function, on both sides.

The numbers do not depend on the load of the machine, so they show small changes that times do not. C code is not
included.

    python -m benchmarks.steps [--nodes 1] [--calls 500]
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import sys
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import rpcfw
from benchmarks.orders import OrderBook, Orders

IN_FLIGHT = 64
_WARM_UP = 1000
_FEWEST = 1.0
"""Functions with fewer bytecodes per call are left out."""


async def count(nodes: int, calls: int) -> Counter[CodeType]:
    """Count the bytecodes by function, for calls of one client to several servers, all on this loop."""
    steps: Counter[CodeType] = Counter()

    def step(frame: FrameType, event: str, _: Any) -> Any:
        steps[frame.f_code] += event == "opcode"
        return step

    def enter(frame: FrameType, event: str, _: Any) -> Any:
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return step

    async with contextlib.AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(rpcfw.serve(OrderBook())) for _ in range(nodes)]
        client = await stack.enter_async_context(rpcfw.connect(*(server.endpoint for server in servers)))
        orders = client.stub(Orders)

        async def call(times: int) -> None:
            for _ in range(times):
                await orders.get_order(7)

        await asyncio.gather(*(call(_WARM_UP // IN_FLIGHT) for _ in range(IN_FLIGHT)))
        before = sys.gettrace()
        sys._getframe().f_trace_opcodes = True  # Python 3.12 counts bytecodes only if a frame enables it
        sys.settrace(enter)
        try:
            await asyncio.gather(*(call(calls // IN_FLIGHT) for _ in range(IN_FLIGHT)))
        finally:
            sys.settrace(before)
    return steps


def table(steps: Counter[CodeType], calls: int) -> str:
    """Format the functions as Markdown, those with most bytecodes first."""
    lines = ["| bytecodes a call | function |", "| --: | --- |"]
    for code, number in steps.most_common():
        if number / calls >= _FEWEST:
            name = getattr(code, "co_qualname", code.co_name)
            lines.append(f"| {number / calls:.1f} | {name}, {Path(code.co_filename).name} |")
    return "\n".join([*lines, f"| {steps.total() / calls:.1f} | all |"])


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=1, help="servers; the client balances over several")
    parser.add_argument("--calls", type=int, default=512)
    chosen = parser.parse_args()
    # counting blocks the loop, which the watchdog would report
    logging.getLogger("rpcfw").setLevel(logging.ERROR)
    calls = max(chosen.calls // IN_FLIGHT, 1) * IN_FLIGHT
    print(table(asyncio.run(count(chosen.nodes, calls)), calls))


if __name__ == "__main__":
    main()
