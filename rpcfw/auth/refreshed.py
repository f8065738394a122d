"""Fetches tokens and keys with timeouts and retries. Concurrent calls share a single fetch."""

import asyncio
import logging
import math
import os
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from rpcfw._core.call import Call, outside_call
from rpcfw._core.failures.public import PublicView, with_view
from rpcfw._core.interface import is_async
from rpcfw._core.runtime.backoff import Backoff
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw.auth")

ATTEMPTS: Final = 3
ATTEMPT_S: Final = 10.0
"""The timeout, in seconds, for one attempt to fetch a token or keys."""
_FIRST_WAIT_S = 0.2
_current: ContextVar[Refreshed[Any] | None] = ContextVar("rpcfw_refreshed", default=None)


class _Failure(NamedTuple):
    """A failed attempt to fetch a token or keys. `reason` contains no secrets, so it is safe to log or send."""

    error: Exception
    reason: str


class Refreshed[T]:
    """Fetches a token or verification keys on demand. Concurrent callers share a single fetch.

    Args:
        fetch: Returns the value. An async function runs on the event loop, a sync function in a thread.
        take: Receives each fetched value. If it raises ValueError, the message is shown and must not contain secrets.
        what: Describes the value in error messages.
    """

    def __init__(self, fetch: Callable[[], Any], take: Callable[[Any], None], what: str) -> None:
        self._fetch = fetch
        self._take = take
        self._what = what
        self._task: asyncio.Task[_Failure | None] | None = None
        self.has_failed = False  # whether the latest completed fetch failed

    @property
    def is_fetching_here(self) -> bool:
        """Whether the current code was called from the function that fetches the token or keys.

        Such code must not wait for the fetch to finish, because that would deadlock.
        """
        return _current.get() is self

    @property
    def is_fetching(self) -> bool:
        """Whether the token or keys are currently being fetched on the running event loop."""
        task = self._task
        return task is not None and not task.done() and task.get_loop() is asyncio.get_running_loop()

    def begin(self) -> asyncio.Task[_Failure | None]:
        """Start fetching the token or keys, unless a fetch is already running.

        Returns the task that performs the fetch. The task returns None on success, or its last error on failure.
        """
        if self._task is None or not self.is_fetching:
            with outside_call():  # the fetch is shared, so it must not inherit this call's deadline
                self._task = asyncio.get_running_loop().create_task(self._run(), name=f"fetch {self._what}")
        return self._task

    async def wait(self, call: Call) -> None:
        """Wait for a fetch to finish. Raises RpcError if it fails or the call's deadline passes first.

        After a timeout the fetch continues in the background, so that later calls can use its result.
        """
        task = self.begin()
        try:
            async with asyncio.timeout_at(None if call.deadline == math.inf else call.deadline):
                failure = await asyncio.shield(task)
        except TimeoutError:
            raise RpcError(
                Code.DEADLINE_EXCEEDED, f"the deadline expired while fetching {self._what}", executed=False
            ) from None
        if failure is not None:
            failed = f"failed to fetch {self._what} after {ATTEMPTS} attempts"
            error = RpcError(Code.UNAVAILABLE, f"{failed}: {failure.reason}", executed=False)
            raise with_view(error, PublicView(failed, logging.INFO)) from failure.error

    async def _run(self) -> _Failure | None:
        _current.set(self)
        backoff = Backoff(_FIRST_WAIT_S, factor=4, rng=new_rng())
        for attempt in range(1, ATTEMPTS + 1):
            failure = await self._attempt()
            if failure is None:
                break
            failed = f"attempt {attempt} of {ATTEMPTS} failed: {failure.reason}"
            logger.warning("%s could not be fetched: %s", self._what, failed)
            logger.debug("%s: %s", self._what, failed, exc_info=failure.error)  # may contain credentials
            if attempt == ATTEMPTS:
                self.has_failed = True
                return failure
            await asyncio.sleep(backoff.next_s())
        self.has_failed = False
        return None

    async def _attempt(self) -> _Failure | None:
        timeout = asyncio.timeout(ATTEMPT_S)
        try:
            async with timeout:
                value = await self._value()
        except Exception as error:
            detail = f"no result within {ATTEMPT_S:g} s" if timeout.expired() else _safe_detail(error)
            return _Failure(error, f"{type(error).__name__}: {detail}")
        try:
            self._take(value)
        except ValueError as error:
            return _Failure(error, f"invalid result: {error}")
        return None

    async def _value(self) -> Any:
        fetch = self._fetch
        value = fetch() if is_async(fetch) else await asyncio.to_thread(fetch)
        return await value if isinstance(value, Awaitable) else value


def _safe_detail(error: Exception) -> str:
    """Describe an exception raised by the fetch function. Its message is omitted, as it may contain credentials."""
    if isinstance(error, RpcError):
        return error.code.name
    # Other subclasses of OSError, such as `ssl.SSLError`, have their own numbers, which `strerror` would misreport.
    if type(error).__module__ == "builtins" and isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno)
    return "its message is logged to 'rpcfw.auth' at DEBUG level"
