"""Retries a coordinator's message until the branch replies."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from rpcfw._core.runtime.backoff import Backoff
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.crash_points import crash_point
from rpcfw.errors import Code, RpcError
from rpcfw.transactions.coordinator.active import ActiveTransactions
from rpcfw.transactions.coordinator.machine import Answer, Message

RETRY_S = 86_400.0
"""The default time for which a failing action is retried before its branch is marked as stuck."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.05, 5.0
_MAX_TIMEOUT_S = 3600.0
_logger = get_logger("rpcfw.transactions")


async def deliver(
    message: Message,
    active: ActiveTransactions,
    send: Callable[[float], Awaitable[str]],
    *,
    timeout_s: float,
    retry_s: float,
    report: Callable[[str], Awaitable[None]] | None = None,
) -> None:
    """Send a message until the branch's reply is in the transaction log, or the message is obsolete.

    Args:
        message: The message.
        active: The coordinator's transactions.
        send: Makes one attempt with the given timeout. It returns "" on success, returns the reason for a permanent
            failure, or raises any exception.
        timeout_s: The timeout of the first attempt. It doubles whenever it expires, so a slow action can finish.
        retry_s: How long to retry.
        report: Called with the error of each failed attempt.
    """
    now = asyncio.get_running_loop().time
    rng = new_rng()
    start = now()
    backoff = Backoff(FIRST_PAUSE_S, rng=rng, jitter=(0.5, 1.5))
    # The error text of the latest warning, so that the same warning is not repeated.
    logged = ""
    while True:
        try:
            error = await send(timeout_s)
            # A `send` that returns None by mistake has not reported success, so retry.
            is_final = error is not None
        except (Exception, asyncio.CancelledError) as failure:
            # Only stop if this task itself is being cancelled. If `send` awaited something that was cancelled, retry.
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            error = failure.message if isinstance(failure, RpcError) else ""
            error = error or f"{type(failure).__name__}: {failure}"
            is_final = now() - start >= retry_s
            if isinstance(failure, RpcError) and failure.code is Code.DEADLINE_EXCEEDED:
                timeout_s = min(2 * timeout_s, _MAX_TIMEOUT_S)
            if not is_final and error != logged:
                counting_repeats(_logger, (message.action, message.method), failure).warning(
                    "%r: %s of %s will be retried: %r", message.gid, message.action, message.method, error
                )
                logged = error
        if is_final:
            if error:
                # An operator must resolve each stuck branch, so these records are not rate-limited.
                _logger.error("%r: %s of %s is stuck: %r", message.gid, message.action, message.method, error)
            crash_point("branch has answered")
            with contextlib.suppress(RpcError):  # resend if the reply could not be logged
                await active.post(message.gid, Answer(message.branch, message.action, error))
                return
        elif report is not None:
            await report(f"{message.method}: {error}")
        await asyncio.sleep(backoff.next_s())
        # The longer the failure lasts, the longer the pauses may get, up to a minute.
        backoff.max_s = min(max(LONGEST_PAUSE_S, (now() - start) / 20), 60.0)
        if not active.is_pending(message):
            return
