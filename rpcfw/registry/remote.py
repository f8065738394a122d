"""Code shared by the network registries: errors, tasks, backoff, URL options and entry parsing.

This module does no I/O. Entries are untrusted and are parsed with `from_network`. Invalid entries are skipped and
logged once.
"""

import asyncio
import contextvars
import random
import re
import traceback
import weakref
from collections.abc import Awaitable, Callable, Hashable, Iterable
from urllib.parse import SplitResult, parse_qsl, urlsplit

from rpcfw._core.endpoint import without_password
from rpcfw._core.runtime.backoff import Backoff
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.logs import get_logger, related_errors
from rpcfw.registry.registration import Registration, from_network

log = get_logger("rpcfw.registry")

LEASE_S = 10.0
"""Default time that a registration remains in the store after its server dies."""
TIMEOUT_S = 5.0
"""Default timeout for registry requests."""
LONGEST_PAUSE_S = 2.0
_FIRST_PAUSE_S = 0.05
_MAX_LOGGED = 1000
_CANCEL_AGAIN_S = 1.0
_RECOVERED_S = 60.0
"""An unexpected error counts as new again after it has not occurred for this long."""
_UNEXPECTED = "unexpected error in the task"
_UNSPECIFIED = frozenset({"0.0.0.0", "::"})


class StoreUnavailable(Exception):
    """Raised when a registry backend, such as etcd or Redis, is unreachable or a request to it fails."""


def store_backoff(rng: random.Random) -> Backoff:
    """Return a backoff from 50 ms to 2 s. Each delay is reduced by a random jitter of up to 50%."""
    return Backoff(_FIRST_PAUSE_S, LONGEST_PAUSE_S, rng=rng)


class Problems:
    """Tracks the current error message of each background task in a registry.

    Args:
        on_change: Called with the oldest unresolved error whenever it changes, or with an empty string once all errors
            are resolved.
    """

    def __init__(self, on_change: Callable[[str], None]) -> None:
        self._on_change = on_change
        self._reported: dict[str, str] = {}

    def report(self, task: str, problem: str) -> None:
        """Set a task's error message. Pass an empty string if the task has recovered or finished."""
        before = self.first
        if problem:
            if task not in self._reported and not problem.startswith(_UNEXPECTED):  # see `UnexpectedErrors`
                log.warning("%s", problem)
            self._reported[task] = problem
        elif self._reported.pop(task, None) is not None and not self._reported:
            log.info("the registry is available again")
        if self.first != before:
            self._on_change(self.first)

    @property
    def first(self) -> str:
        """The oldest unresolved error message, or an empty string if there are no errors."""
        return next(iter(self._reported.values()), "")


class UnexpectedErrors:
    """Logs the unexpected exceptions of a task. One that keeps recurring is only logged the first time."""

    def __init__(self) -> None:
        self._seen_at: dict[Hashable, float] = {}

    def record(self, error: BaseException) -> str:
        """Log an exception of the current task with its traceback if it is new, and return a one-line description."""
        task, now = asyncio.current_task(), asyncio.get_running_loop().time()
        assert task is not None
        # Not repr(), which can include a request's headers. Unlike str(), this function never raises an error.
        summary = traceback.format_exception_only(error)[0].strip()
        problem = f"{_UNEXPECTED} {task.get_name()!r}: {summary}"
        lines = frozenset((frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__))
        key = (lines, *map(type, related_errors(error)))
        self._seen_at = {each: at for each, at in self._seen_at.items() if now - at < _RECOVERED_S}
        if key not in self._seen_at:
            log.error("%s", problem, exc_info=error)
        self._seen_at[key] = now
        return problem


async def keep_running(
    work: Callable[[], Awaitable[None]],
    report: Callable[[str], None] = lambda problem: None,
    is_fatal: Callable[[BaseException], bool] = lambda error: False,
) -> None:
    """Run a background task's work until it returns. After an exception, log it and start again with backoff.

    Args:
        work: The function to run. It must handle expected errors, such as an outage, itself.
        report: Called with a description of each exception. `work` must clear that problem when it succeeds.
        is_fatal: Returns whether to raise an exception instead.
    """
    task, loop = asyncio.current_task(), asyncio.get_running_loop()
    assert task is not None
    errors, failures = UnexpectedErrors(), 0
    while True:
        started_at = loop.time()
        try:
            return await work()
        except (Exception, asyncio.CancelledError) as error:
            # A library can raise `CancelledError` although this task was not cancelled.
            if is_fatal(error) or (task.cancelling() and isinstance(error, asyncio.CancelledError)):
                raise
            problem = errors.record(error)
            if task.cancelling():  # an error in cleanup code has replaced the cancellation
                raise asyncio.CancelledError from error
        report(problem)
        if loop.time() - started_at > _RECOVERED_S:
            failures = 0
        await asyncio.sleep(store_backoff(new_rng()).delay_s(failures))
        failures += 1


class EntryReader:
    """Parses the registrations in a store. An unchanged entry is parsed once, and an invalid one is logged once."""

    def __init__(self, store: str) -> None:
        self._store = store
        self._logged: set[str] = set()
        self._parsed = weakref.WeakValueDictionary[tuple[str, bytes], Registration]()

    def read(self, service: str, key: str, value: bytes) -> Registration | None:
        """Parse a stored registration. Return `None` if it is invalid or is stored under the wrong service or key."""
        if (known := self._parsed.get((key, value))) is not None:
            return known
        try:
            registration = from_network(value)
            if registration.service != service or registration.key != key:
                raise ValueError(f"the registration for {registration.key} is stored under the wrong key")
        except ValueError as error:
            self._log_once(key, str(error))
            return None
        self._logged.discard(key)
        self._parsed[key, value] = registration
        return registration

    def _log_once(self, key: str, why: str) -> None:
        if key in self._logged or len(self._logged) >= _MAX_LOGGED:
            return
        self._logged.add(key)
        log.warning("%s: skipping invalid entry %.200r: %.300s", self._store, key, why)
        if len(self._logged) == _MAX_LOGGED:
            log.warning("%s: found %d invalid entries; further ones are not logged", self._store, _MAX_LOGGED)


def bytes_of(registration: Registration) -> bytes:
    """Serialize a registration for storage, or raise `ValueError` if clients would reject it as invalid."""
    host = registration.endpoint.host
    if host in _UNSPECIFIED:
        raise ValueError(
            f"cannot register {registration.endpoint.address} because clients cannot connect to a wildcard address; "
            "register a specific IP address or the host name instead"
        )
    data = registration.to_json()
    from_network(data)  # raises the error that a client would get when it reads the entry
    return data


async def end_all(tasks: Iterable[asyncio.Task[None]]) -> None:
    """Cancel the tasks and wait for them to finish.

    Tasks that are still running are cancelled again every second, because a library may suppress `CancelledError`.
    """
    left = {task for task in tasks if not task.done()}
    while left:
        for task in left:
            task.cancel()
        _, left = await asyncio.wait(left, timeout=_CANCEL_AGAIN_S)


class Tasks:
    """Background tasks by key. A task that was stopped is tracked until it has finished."""

    def __init__(self) -> None:
        self._running: dict[Hashable, asyncio.Task[None]] = {}
        self._unfinished: set[asyncio.Task[None]] = set()

    def __contains__(self, key: Hashable) -> bool:
        return key in self._running

    def start(
        self,
        key: Hashable,
        work: Callable[[], Awaitable[None]],
        name: str,
        report: Callable[[str], None] = lambda problem: None,
        context: contextvars.Context | None = None,
    ) -> None:
        """Start a task with `keep_running`, and cancel any earlier one with the same key."""
        self.stop(key)
        task = self._running[key] = asyncio.create_task(
            keep_running(work, report), name=name, context=context
        )
        self._unfinished.add(task)
        task.add_done_callback(self._unfinished.discard)

    def stop(self, key: Hashable) -> None:
        """Cancel the task with this key, if there is one."""
        if (task := self._running.pop(key, None)) is not None:
            task.cancel()

    async def close(self, *others: asyncio.Task[None]) -> None:
        """Cancel all tasks, together with `others`, and wait for them to finish."""
        self._running.clear()
        await end_all([*self._unfinished, *others])


def split_url(url: str) -> SplitResult:
    """Split a URL like `urlsplit`, but allow host lists with IPv6 addresses, which newer Python versions reject."""
    head, slashes, rest = url.partition("://")
    hosts = re.match("[^/?#]*", rest)
    assert hosts is not None
    return urlsplit(head + slashes + rest[hosts.end() :])._replace(netloc=hosts[0])


def split_options(url: str, scheme: str, allowed: frozenset[str]) -> tuple[SplitResult, dict[str, str]]:
    """Split a registry URL into its components and query options, or raise `ValueError` if it is invalid."""
    parts = split_url(url)
    if parts.scheme != scheme:
        raise ValueError(f"expected a URL that starts with {scheme}://, got {without_password(url)!r}")
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    if unknown := sorted(options.keys() - allowed):
        known = ", ".join(sorted(allowed)) or "none"
        raise ValueError(
            f"unknown option {', '.join(unknown)} in {without_password(url)!r}; valid options: {known}"
        )
    return parts, options


def seconds(url: str, name: str, text: str) -> float:
    """Parse a URL option as seconds, or raise `ValueError` unless it is positive and at most one day."""
    try:
        value = float(text)
    except ValueError:
        # The range check below rejects this value with the same message as other invalid values.
        value = 0.0
    if not 0 < value <= 86_400:
        raise ValueError(
            f"{without_password(url)!r}: {name} must be a positive number of at most 86400 seconds, got {text!r}"
        )
    return value
