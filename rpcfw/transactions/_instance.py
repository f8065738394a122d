"""The background work of one process: its coordinator, its lease, adoption and statistics."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Awaitable, Callable

from rpcfw._core.text.logs import get_logger
from rpcfw.transactions._block import Scheme
from rpcfw.transactions._enlisting import Place
from rpcfw.transactions._log import Pools, SqlLog
from rpcfw.transactions._outbox import PARKED, Outbox
from rpcfw.transactions._relay import Relay
from rpcfw.transactions._store import Reserved, Store, describe, end_stalled, fetch, now_ms
from rpcfw.transactions.coordinator.active import ActiveTransactions, Superseded
from rpcfw.transactions.coordinator.delivery import deliver
from rpcfw.transactions.coordinator.machine import Decide, Message

_logger = get_logger("rpcfw.transactions")
_FIRST_TIMEOUT_S = 30.0
_TERM_S = 5.0


class Instance:
    """Runs a coordinator, and starts a new one if it loses its lease.

    Attributes:
        gauges: The name, unit, description and latest value of each metric.
    """

    active: ActiveTransactions
    log: SqlLog
    pools: Pools
    _relay: Relay

    def __init__(
        self,
        store: Store,
        outbox: Outbox,
        send: Callable[[Message, Place, float], Awaitable[str]],
        *,
        retry_s: float,
        keep_s: float,
        lease_s: float,
    ) -> None:
        self.outbox, self._handovers = outbox, 0
        self.gauges: list[tuple[str, str, str, float]] = []
        self._store, self._name, self._send = store, outbox.application, send
        self._retry_s, self._keep_s, self._lease_s = retry_s, keep_s, lease_s

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the background work until the block ends."""
        self.pools = Pools(*(Reserved(self._store, self._lease_s, count) for count in (1, 1, 3, 3)))
        self._relay = Relay(self.outbox, self.pools.other)
        async with contextlib.AsyncExitStack() as stack:
            for pool in self.pools:
                stack.push_async_callback(pool.aclose)
            await self._relay.register_types()
            await self._start()
            stack.push_async_callback(self._stop)
            if self.outbox.routes and await self.log.has_older_release():
                await asyncio.sleep(min(self._lease_s / 3, 1.5))  # until it notices this instance
            async with self._working():
                yield

    @contextlib.asynccontextmanager
    async def _working(self) -> AsyncIterator[None]:
        interval_s = min(self._lease_s / 5, 1.0)
        jobs: list[tuple[Callable[[], Awaitable[None]], float]]
        jobs = [(self._renew, interval_s), (self._adopt, interval_s), (self._measure, 5 * interval_s)]
        jobs.append((lambda: end_stalled(self.pools.other), 5 * interval_s))
        tasks = [
            asyncio.create_task(each) for each in (self._relay.run(), *(self._repeat(*job) for job in jobs))
        ]
        try:
            yield
        finally:
            self._relay.term = None
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def pause(self) -> None:
        """Start no more sinks and follow-ups, so that the server can wait for the running ones."""
        if hasattr(self, "_relay"):
            self._relay.is_paused = True

    async def _stop(self) -> None:
        await self.active.__aexit__(None, None, None)
        with contextlib.suppress(Exception):  # the lease will expire
            async with asyncio.timeout(2.0):
                await self._relay.record()
                await self.log.release()

    async def _start(self) -> None:
        log = SqlLog(self.pools, self._name, self._lease_s, self._keep_s, bool(self.outbox.routes))
        active = ActiveTransactions(log, lambda _: Scheme, functools.partial(self._tell, log), self._keep_s)
        self.active, self.log = await active.__aenter__(), log

    async def _tell(self, log: SqlLog, message: Message, active: ActiveTransactions) -> None:
        async def report(error: str) -> None:
            with contextlib.suppress(Exception):  # it is also in the log
                await log.report(message.gid, error)

        if self._relay.is_paused:
            await asyncio.Future()
        steps = active.states[message.gid].branches if message.gid in active.states else ()
        rows = next((step.rows for step in steps if step.name == message.branch), ())
        send = functools.partial(self._send, message, Place(*rows[: len(Place._fields)]))
        await deliver(message, active, send, timeout_s=_FIRST_TIMEOUT_S, retry_s=self._retry_s, report=report)

    async def _repeat(self, job: Callable[[], Awaitable[None]], interval_s: float) -> None:
        logged = ""
        while True:
            try:
                await job()
                logged = ""
            except Superseded:
                pass  # `_renew` starts a new coordinator
            except Exception as error:
                if describe(error) != logged:
                    _logger.error(
                        "the database of %r is unavailable: %s", self._name, logged := describe(error)
                    )
            await asyncio.sleep(interval_s)

    async def _renew(self) -> None:
        relay = self._relay
        if self.active.has_stopped:
            relay.term = None
            await self._start()
        until, term = now_ms(0.8 * self._lease_s), relay.term  # the margin allows for clocks that differ
        # Another instance may have a newer type or route for a message. If none has, try less and less often.
        hands_over, wait_s = False, _TERM_S * 2 ** min(self._handovers, 4)
        if term and term.has_unreadable and self.log.has_peers and term.since < now_ms(-wait_s):
            self._handovers += 1
            hands_over = await relay.end_term(self._lease_s / 5)
        try:
            if await self.log.renew(hands_over=hands_over):
                relay.extend(until)
            else:
                relay.term = None
        except Superseded:
            relay.term = None
            self.active.give_up()

    async def _adopt(self) -> None:
        active, log = self.active, self.log
        for orphan in [] if active.has_stopped else await log.orphans():
            try:
                adopted = await log.adopt(orphan)
            finally:
                active.reload()
            for id in adopted:  # the block of an open transaction can no longer commit it
                active.post(id, Decide(False))
        for id, event in [] if active.has_stopped else await log.take_requests():
            await active.post(id, event)

    async def _measure(self) -> None:
        own = "WHERE application = :name"
        [(unfinished, failing, started_at)] = await fetch(
            self.pools.other,
            f"SELECT COUNT(*), COUNT(NULLIF(error, '')), MIN(started_at) FROM rpcfw_transactions {own} "
            "AND delete_at IS NULL",
            name=self._name,
        )
        [(waiting, sent_at)] = await fetch(
            self.pools.other, f"SELECT COUNT(*), MIN(sent_at) FROM rpcfw_outbox {own}", name=self._name
        )
        query = f"SELECT COUNT(*) FROM rpcfw_outbox {own}"
        [(parked,)] = await fetch(self.pools.other, query, name=PARKED + self._name)
        now = now_ms()
        self.gauges = [
            ("transactions.unfinished", "", "Transactions that have not finished.", unfinished),
            ("transactions.failing", "", "Unfinished transactions with an error.", failing),
            (
                "transactions.oldest_age",
                "s",
                "Age of the oldest unfinished one.",
                (now - (started_at or now)) / 1000,
            ),
            ("outbox.messages", "", "Messages that have not been delivered.", waiting),
            ("outbox.parked", "", "Messages that an operator has parked.", parked),
            (
                "outbox.oldest_age",
                "s",
                "Age of the oldest undelivered message.",
                (now - (sent_at or now)) / 1000,
            ),
        ]
