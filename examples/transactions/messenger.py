"""Deliver the coordinator's messages to the branches, retrying until each one replies.

The messages are derived from the states in `active_transactions`.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Mapping

import rpcfw
from examples.transactions.active_transactions import ActiveTransactions, taken_over
from examples.transactions.contract import Branches, EpochOver, Refused
from examples.transactions.machine import Answer, Message
from rpcfw.crash_points import crash_point

PATIENCE = 5
"""Number of failures after which a branch is marked as stuck. Failures with a code in `AWAY` do not count."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.05, 5.0
MOST_MESSAGES = 64
"""Maximum number of concurrent messages per service. Other messages wait, and their deadlines start when sent."""
AWAY = {
    rpcfw.Code.CANCELLED,
    rpcfw.Code.DEADLINE_EXCEEDED,
    rpcfw.Code.RESOURCE_EXHAUSTED,
    rpcfw.Code.UNAVAILABLE,
}
"""Error codes that indicate a temporarily unavailable participant."""


class Messenger:
    """Sends messages to the branches of all services.

    Args:
        participants: the `Branches` stub of each service, by service name.
    """

    def __init__(self, participants: Mapping[str, Branches]) -> None:
        self._participants = participants
        self._under_way = {service: asyncio.Semaphore(MOST_MESSAGES) for service in participants}

    def check(self, service: str) -> None:
        """Raise RpcError if no participant is configured for the service."""
        if service not in self._participants:
            known = ", ".join(self._participants) or "none"
            raise rpcfw.RpcError(
                rpcfw.Code.FAILED_PRECONDITION,
                f"the coordinator has no participant for {service}: add it to its `participants`, which are {known}",
            )

    async def tell(self, message: Message, active: ActiveTransactions) -> None:
        """Send a message until the branch's reply has been logged or the message is obsolete."""
        failures, pause_s = 0, FIRST_PAUSE_S
        while True:
            refusal: str | None
            try:
                refusal = await self._act(message, active)
            except rpcfw.RpcError as error:
                failures += error.code not in AWAY
                refusal = str(error) if failures == PATIENCE else None
            if refusal is not None:
                crash_point("branch has answered")
                with contextlib.suppress(rpcfw.RpcError):  # resend if the reply could not be logged
                    await active.post(message.gid, Answer(message.branch, message.action, refusal))
                    return
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.5))
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
            if not active.is_pending(message):
                return

    async def _act(self, message: Message, active: ActiveTransactions) -> str:
        """Make one attempt. Return the branch's reason for rejecting the action, or "" on success."""
        service, epoch = message.method.partition("/")[0], active.epoch
        if service not in self._participants:
            return f"the coordinator has no participant for {service}"
        try:
            async with self._under_way[service]:
                await self._participants[service].act(
                    message.gid, message.branch, message.method, message.action, epoch
                )
        except Refused as error:
            return error.why or "refused"
        except EpochOver:
            if epoch == active.epoch:
                active.give_up()
            raise taken_over() from None
        return ""
