"""How a coordinator tells branches what to do: again and again, until each has answered.

What they are to be told follows from the states in `active_transactions`.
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
"""How often a branch may fail at an action before it is in trouble. Being out of reach does not count."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.05, 5.0
MOST_MESSAGES = 64
"""How many messages are under way to the branches of a service. The others wait, and their deadlines do not run yet."""
AWAY = {
    rpcfw.Code.CANCELLED,
    rpcfw.Code.DEADLINE_EXCEEDED,
    rpcfw.Code.RESOURCE_EXHAUSTED,
    rpcfw.Code.UNAVAILABLE,
}
"""What a call fails with where the other side may be back later."""


class Messenger:
    """Reaches the branches of all services.

    Args:
        participants: where the branches of each service are, by the service's name.
    """

    def __init__(self, participants: Mapping[str, Branches]) -> None:
        self._participants = participants
        self._under_way = {service: asyncio.Semaphore(MOST_MESSAGES) for service in participants}

    def check(self, service: str) -> None:
        """Raise RpcError if branches of a service cannot be reached."""
        if service not in self._participants:
            known = ", ".join(self._participants) or "none"
            raise rpcfw.RpcError(
                rpcfw.Code.FAILED_PRECONDITION,
                f"the coordinator has no participant for {service}: add it to its `participants`, which are {known}",
            )

    async def tell(self, message: Message, active: ActiveTransactions) -> None:
        """Tell a branch what to do, until it has answered and that is written, or the message is outdated."""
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
                with contextlib.suppress(rpcfw.RpcError):  # not written: it is told again
                    await active.post(message.gid, Answer(message.branch, message.action, refusal))
                    return
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.5))
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
            if not active.is_pending(message):
                return

    async def _act(self, message: Message, active: ActiveTransactions) -> str:
        """One attempt. Returns why a branch refuses, empty where it has done it."""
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
