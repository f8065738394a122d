"""What registries on a server of their own (etcd, Redis) share: an error, backoff, options of URLs, reading of entries.

Nothing here does I/O. Anybody with access to the store may have written an entry, so entries are read with
`from_network`. An invalid one is skipped and logged once.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import Callable, Iterable
from urllib.parse import SplitResult, parse_qsl, urlsplit

from rpcfw._core.endpoint import without_password
from rpcfw._core.text.logs import get_logger
from rpcfw.registry.registration import Registration, from_network

log = get_logger("rpcfw.registry")

LEASE_S = 10.0
"""How long a registration remains in a store after its server has died, by default."""
TIMEOUT_S = 5.0
"""How long a registry may take to answer, by default."""
LONGEST_PAUSE_S = 2.0
_FIRST_PAUSE_S = 0.05
_MAX_LOGGED = 1000
_CANCEL_AGAIN_S = 1.0
_UNSPECIFIED = frozenset({"0.0.0.0", "::"})


class StoreUnavailable(Exception):
    """The store cannot be reached, or fails to do what it is asked. The message says which store and why."""


class Backoff:
    """The pause before the next attempt: it doubles from 50 ms to 2 s, and a random part of up to half is taken off."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._next_s = _FIRST_PAUSE_S

    def next_s(self) -> float:
        """The pause before the next attempt, in seconds."""
        pause_s = self._next_s * self._rng.uniform(0.5, 1.0)
        self._next_s = min(self._next_s * 2, LONGEST_PAUSE_S)
        return pause_s

    def reset(self) -> None:
        """An attempt has succeeded: start again with the shortest pause."""
        self._next_s = _FIRST_PAUSE_S


class Problems:
    """Combines the problems that several tasks report into one: that of the first task which has any.

    Args:
        tell: called with the combined problem whenever it changes; with an empty text when there is none.
    """

    def __init__(self, tell: Callable[[str], None]) -> None:
        self._tell = tell
        self._reported: dict[str, str] = {}

    def report(self, task: str, problem: str) -> None:
        """Set the problem of a task; an empty text when it has none or has ended."""
        before = self.first
        if problem:
            if task not in self._reported:
                log.warning("%s", problem)
            self._reported[task] = problem
        elif self._reported.pop(task, None) is not None and not self._reported:
            log.info("the registry is back")
        if self.first != before:
            self._tell(self.first)

    @property
    def first(self) -> str:
        """The combined problem; empty when there is none."""
        return next(iter(self._reported.values()), "")


class EntryReader:
    """Reads the entries of one store, and logs each invalid one once."""

    def __init__(self, store: str) -> None:
        self._store = store
        self._logged: set[str] = set()

    def read(self, service: str, key: str, value: bytes) -> Registration | None:
        """The registration stored under a key; None when the entry is invalid or belongs to another service or key."""
        try:
            registration = from_network(value)
            if registration.service != service or registration.key != key:
                raise ValueError(f"it says that it is {registration.key}")
        except ValueError as error:
            self._log_once(key, str(error))
            return None
        self._logged.discard(key)
        return registration

    def _log_once(self, key: str, why: str) -> None:
        if key in self._logged or len(self._logged) >= _MAX_LOGGED:
            return
        self._logged.add(key)
        log.warning("%s: the entry %.200r is skipped: %.300s", self._store, key, why)
        if len(self._logged) == _MAX_LOGGED:
            log.warning(
                "%s: that is invalid entry number %d; further ones are not logged", self._store, _MAX_LOGGED
            )


def bytes_of(registration: Registration) -> bytes:
    """A registration in its stored form. Raises ValueError, with the fix, for one that readers would reject."""
    host = registration.endpoint.host
    if host in _UNSPECIFIED:
        raise ValueError(
            f"{registration.endpoint.address} is an address to listen on, not to connect to: "
            "register an address of its host"
        )
    data = registration.to_json()
    from_network(data)
    return data


async def end_all(tasks: Iterable[asyncio.Task[None]]) -> None:
    """Cancel tasks and wait for their end. Cancels again after 1 s, as a library may swallow the cancellation."""
    left = {task for task in tasks if not task.done()}
    while left:
        for task in left:
            task.cancel()
        _, left = await asyncio.wait(left, timeout=_CANCEL_AGAIN_S)


def split_url(url: str) -> SplitResult:
    """As `urlsplit`, but also for several hosts: newer Pythons refuse them where one is an IPv6 address."""
    head, slashes, rest = url.partition("://")
    hosts = re.match("[^/?#]*", rest)
    assert hosts is not None
    return urlsplit(head + slashes + rest[hosts.end() :])._replace(netloc=hosts[0])


def split_options(url: str, scheme: str, allowed: frozenset[str]) -> tuple[SplitResult, dict[str, str]]:
    """Split a registry's URL into its parts and the options in its query. Raises ValueError that says what is wrong."""
    parts = split_url(url)
    if parts.scheme != scheme:
        raise ValueError(f"{without_password(url)!r} does not begin with {scheme}://")
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    if unknown := sorted(options.keys() - allowed):
        known = ", ".join(sorted(allowed)) or "none"
        raise ValueError(
            f"{without_password(url)!r} has the unknown option {', '.join(unknown)}; there are: {known}"
        )
    return parts, options


def seconds(url: str, name: str, text: str) -> float:
    """Parse an option of a URL as a duration in seconds. Raises ValueError unless it is over 0 and at most a day."""
    try:
        value = float(text)
    except ValueError:
        value = 0.0
    if not 0 < value <= 86_400:
        raise ValueError(
            f"{without_password(url)!r}: {name}={text!r} must be a number of seconds, over 0 and at most 86400"
        )
    return value
