"""Keeps a new worker from taking connections until it is ready.

The kernel distributes connections among all workers that listen on a port, so a new worker waits before it listens.
"""

import asyncio
import contextlib
import os
from collections.abc import Sequence

from rpcfw._cli.output import say
from rpcfw.health import Health

REMINDER_S = 60.0
"""Seconds between the warnings of a worker that is not ready."""


async def until_ready(health: Health, disabled: Sequence[str], worker: int) -> None:
    """Wait until all readiness checks pass and only `disabled` services are NOT_SERVING, or the server shuts down."""
    while problem := _problem(health, disabled):
        say(
            f"warning: the new worker {worker} (pid {os.getpid()}) is not ready: {problem}; "
            "it takes no calls until it is; to try another release, send SIGHUP to the supervisor; "
            "to deploy this one anyway, restart the command"
        )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REMINDER_S):
                while _problem(health, disabled) == problem:
                    await health.changed()


def _problem(health: Health, disabled: Sequence[str]) -> str:
    if health.ended:
        return ""
    problems = [f"the readiness check {name} fails" for name in health._failing.values()]
    problems += [f"{name} is NOT_SERVING" for name in health.unhealthy() if name not in disabled]
    return ", ".join(problems)
