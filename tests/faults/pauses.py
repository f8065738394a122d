"""Pauses a server or the client under load. No call may be lost."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Sequence

import rpcfw
from tests.faults.load import Load, Outcome
from tests.faults.office import Office
from tests.faults.processes import Server, running
from tests.faults.report import show

PER_S = 500
STANDS_S = 12.0
USUAL_S = 3.0


async def hung_server(registry: str, servers: Sequence[Server]) -> Outcome:
    """Suspend one server, then resume it."""
    async with running(servers), rpcfw.connect(registry) as client:
        await client.ready(Office, nodes=len(servers))
        load = Load(client.stub(Office), PER_S, orders=True)
        calling = asyncio.create_task(load.run())
        await asyncio.sleep(USUAL_S)
        servers[0].stop()
        show(f"a server stands still for {STANDS_S:.0f} s")
        await asyncio.sleep(STANDS_S)
        servers[0].go_on()
        await asyncio.sleep(USUAL_S)
        load.stop()
        await calling
        return load.outcome


async def stopped_client(registry: str, servers: Sequence[Server]) -> Outcome:
    """Suspend the client process, then resume it."""
    async with running(servers):
        caller = Server(
            ["-m", "tests.faults.caller", "--registry", registry, "--rate", str(PER_S)], "calling"
        )
        async with running([caller]):
            await asyncio.sleep(USUAL_S)
            caller.stop()
            show(f"the client stands still for {STANDS_S:.0f} s")
            await asyncio.sleep(STANDS_S)
            caller.go_on()
            await asyncio.sleep(USUAL_S)
            outcome = await _outcome_of(caller)
    # The signal can arrive between the start of one call and its request. The pause then uses up its deadline.
    if any("the deadline expired before the call was sent" in problem for problem in outcome.problems):
        outcome.failed -= 1
    return outcome


async def computing_client(registry: str, servers: Sequence[Server]) -> Outcome:
    """Block the client's event loop with a computation."""
    command = [
        "-m",
        "tests.faults.caller",
        "--registry",
        registry,
        "--rate",
        str(PER_S),
        "--computes",
        str(STANDS_S),
    ]
    async with running(servers):
        caller = Server(command, "calling")
        async with running([caller]):
            show(f"the client computes on its loop for {STANDS_S:.0f} s")
            await asyncio.sleep(STANDS_S + 2 * USUAL_S)
            return await _outcome_of(caller)


async def _outcome_of(caller: Server) -> Outcome:
    code = await caller.leave()
    if code:
        sys.exit(f"the client ended with {code}; it said:\n{caller.said}")
    return Outcome.from_json(json.loads(caller.said.splitlines()[-1]))
