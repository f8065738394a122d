"""Deliver the coordinator's messages to the branches, retrying until each one replies.

The messages are derived from the states in `active_transactions`.
"""

import asyncio
import functools
from collections.abc import Mapping

import rpcfw
from examples.transactions.active_transactions import ActiveTransactions, taken_over
from examples.transactions.contract import Branches, EpochOver, Refused
from examples.transactions.machine import Message
from rpcfw.transactions.coordinator import delivery

FIRST_PAUSE_S, LONGEST_PAUSE_S = delivery.FIRST_PAUSE_S, delivery.LONGEST_PAUSE_S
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
        retry_s: how long to retry a failing action before its branch is stuck. The default is one day.
    """

    def __init__(self, participants: Mapping[str, Branches], retry_s: float | None = None) -> None:
        self._retry_s = delivery.RETRY_S if retry_s is None else retry_s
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
        send = functools.partial(self._act, message, active)
        await delivery.deliver(message, active, send, timeout_s=5.0, retry_s=self._retry_s)

    async def _act(self, message: Message, active: ActiveTransactions, timeout_s: float) -> str:
        """Make one attempt. Return the branch's reason for rejecting the action, or "" on success."""
        service, epoch = message.method.partition("/")[0], active.epoch
        if service not in self._participants:
            return f"the coordinator has no participant for {service}"
        branches = self._participants[service]
        if hasattr(branches, "with_options"):
            branches = rpcfw.with_options(branches, timeout_s=timeout_s)
        try:
            async with self._under_way[service]:
                await branches.act(message.gid, message.branch, message.method, message.action, epoch)
        except Refused as error:
            return error.why or "refused"
        except EpochOver:
            if epoch == active.epoch:
                active.give_up()
            raise taken_over() from None
        return ""
