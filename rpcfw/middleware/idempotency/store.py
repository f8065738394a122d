"""Where the outcomes of calls are kept by their keys: the protocol, and the store in memory."""

from __future__ import annotations

import asyncio
import random
from typing import NamedTuple, Protocol

import msgspec

from rpcfw._core.interface import MethodSpec
from rpcfw._core.runtime.rng import new_rng
from rpcfw.middleware.idempotency.outcome import Outcome, unknown

MARGIN_S = 30.0
"""How long a message may be on its way: a connection that is silent for longer is given up by its keepalive."""
_ENTRY_BYTES = 450
"""What an entry takes beside its result."""


class IdempotencyStore(Protocol):
    """Remembers calls by key. One that outlives its server lets a call be repeated at the server's next run.

    Attributes:
        memory: names what is remembered here, for as long as it is: a store that is lost with its process has another
            name in the next one, all servers that share a store have the same.
    """

    @property
    def memory(self) -> str:
        """See above."""
        ...

    async def begin(self, key: bytes, method: MethodSpec, since: float | None) -> Outcome | None:
        """A call is about to run: None to let it, or its outcome if it is known. In one step: of two, one gets None.

        Args:
            key: names the call.
            method: what it calls; errors are its declared ones, or RpcErrors.
            since: None where it comes for the first time. Else no attempt came before this time of the loop's clock: if
                anything that came later may have been forgotten, an unknown key must get `unknown` as its outcome.

        Raises RpcError, with ``executed=False``, when the store cannot be reached.
        """
        ...

    async def finish(self, key: bytes, method: MethodSpec, outcome: Outcome) -> None:
        """The call that `begin` let run has ended so. What it raises is logged, and the outcome is not remembered."""
        ...


class MemoryIdempotencyStore:
    """The store in memory, which ends with its process.

    The first message of a call may be slow, and arrive after the second one has been run. So outcomes of calls that
    came again are kept for `keep_s` in any case. They have half of the room; where it is full, such calls do not run.

    Args:
        keep_s: an outcome is remembered this long, at least 30 s.
        max_entries: outcomes remembered at a time, at least 2; beyond it the oldest is forgotten. Half of them are for
            calls that came again.
        max_bytes: the same for their size.
        rng: names the memory.
    """

    def __init__(
        self,
        keep_s: float = 600.0,
        *,
        max_entries: int = 10_000,
        max_bytes: int = 64 * 1024 * 1024,
        rng: random.Random | None = None,
    ) -> None:
        if not keep_s >= MARGIN_S:
            raise ValueError(f"keep_s={keep_s!r} must be at least {MARGIN_S:g}: a message may be slow")
        if max_entries < 2 or max_bytes < 2 * _ENTRY_BYTES:
            raise ValueError(f"{max_entries=} must be at least 2, {max_bytes=} at least {2 * _ENTRY_BYTES}")
        self.memory = f"{(rng or new_rng()).getrandbits(64):016x}"
        self._keep_s = keep_s
        self._running: dict[
            bytes, tuple[float, bool]
        ] = {}  # when the call came, and whether it had come before
        self._running_repeats = 0
        self._ended = _Outcomes(max_entries - max_entries // 2, max_bytes - max_bytes // 2)
        self._ended_repeats = _Outcomes(max_entries // 2, max_bytes // 2)
        self._forgotten_at: float | None = None  # when the latest call came that is remembered no more

    def __len__(self) -> int:
        return len(self._ended.entries) + len(self._ended_repeats.entries)

    async def begin(self, key: bytes, method: MethodSpec, since: float | None) -> Outcome | None:
        """See `IdempotencyStore`."""
        now = asyncio.get_running_loop().time()
        repeats = self._ended_repeats
        for outcomes in (self._ended, repeats):
            while (oldest := outcomes.oldest()) is not None and oldest.ended_at + self._keep_s <= now:
                self._forget_oldest(outcomes)
        known = self._ended.entries.get(key) or repeats.entries.get(key)
        if known is not None:
            return known.outcome
        if key in self._running:
            return unknown(method, "it runs elsewhere")
        if since is not None:
            if self._forgotten_at is not None and since <= self._forgotten_at:
                return unknown(
                    method, "outcomes of that time have been forgotten; raise max_entries or keep_s"
                )
            if len(repeats.entries) + self._running_repeats >= repeats.max_entries:
                return unknown(method, "too many calls came again lately; raise max_entries")
            self._running_repeats += 1
        self._running[key] = (now, since is not None)
        return None

    async def finish(self, key: bytes, method: MethodSpec, outcome: Outcome) -> None:
        """See `IdempotencyStore`."""
        now = asyncio.get_running_loop().time()
        begun_at, is_repeat = self._running.pop(key, (now, False))
        self._running_repeats -= is_repeat
        outcomes = self._ended_repeats if is_repeat else self._ended
        size = _ENTRY_BYTES + len(outcome.result)
        if size > (outcomes.max_bytes - outcomes.bytes if is_repeat else outcomes.max_bytes):
            why = f"it ran, but its result of {len(outcome.result):,} bytes was not kept"
            outcome = msgspec.structs.replace(unknown(method, why), digest=outcome.digest)
            size = _ENTRY_BYTES
        outcomes.add(key, _Entry(now, begun_at, size, outcome))
        while not is_repeat and outcomes.is_over:
            self._forget_oldest(outcomes)

    async def forget(self, key: bytes, method: MethodSpec) -> None:
        """The call that `begin` let run has done nothing."""
        _, is_repeat = self._running.pop(key, (0.0, False))
        self._running_repeats -= is_repeat

    def _forget_oldest(self, outcomes: _Outcomes) -> None:
        begun_at = outcomes.pop_oldest().begun_at
        self._forgotten_at = begun_at if self._forgotten_at is None else max(self._forgotten_at, begun_at)


class _Entry(NamedTuple):
    ended_at: float
    begun_at: float
    size: int
    outcome: Outcome


class _Outcomes:
    """Outcomes by key, the oldest first, and the room for them."""

    __slots__ = ("bytes", "entries", "max_bytes", "max_entries")

    def __init__(self, max_entries: int, max_bytes: int) -> None:
        self.max_entries = max_entries
        self.max_bytes = max_bytes
        self.entries: dict[bytes, _Entry] = {}
        self.bytes = 0

    @property
    def is_over(self) -> bool:
        return len(self.entries) > self.max_entries or self.bytes > self.max_bytes

    def oldest(self) -> _Entry | None:
        return next(iter(self.entries.values()), None)

    def add(self, key: bytes, entry: _Entry) -> None:
        self.entries[key] = entry
        self.bytes += entry.size

    def pop_oldest(self) -> _Entry:
        entry = self.entries.pop(next(iter(self.entries)))
        self.bytes -= entry.size
        return entry


DedupeStore = IdempotencyStore  # the older name
DedupeMemory = MemoryIdempotencyStore  # the older name
