"""Delivers the messages of the outbox in order for each key, and takes turns between topics."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import inspect
from collections import Counter
from collections.abc import AsyncGenerator, Collection
from typing import Any, NamedTuple

from msgspec import msgpack

from rpcfw._core.codec import plan_of
from rpcfw._core.runtime.backoff import Backoff
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw._protocols.calls.reply_stream import ReplyStream
from rpcfw.crash_points import crash_point
from rpcfw.transactions._context import Context, current_context, delivery_calls, in_trace, setting
from rpcfw.transactions._outbox import MAY_DROP, Notes, Outbox, Route, save_notes
from rpcfw.transactions._store import (
    Connection,
    Reserved,
    check_format,
    describe,
    fetch,
    listed,
    new_id,
    now_ms,
    transact,
)
from rpcfw.transactions._versions import TypeVersion

_BATCH = 100
_TIMEOUT_S = 60.0
_TURN_S = _MAX_REST_S = 1.0
_MIN_POLL_S, _MAX_POLL_S = 0.005, 0.5
_DUE = """SELECT due.*, notes.state, notes.metadata FROM (
    SELECT number, id, message_key, topic, format, CASE WHEN length(body) <= 65536 THEN body END AS body,
    sent_at, due_at, error FROM rpcfw_outbox AS own
    WHERE application = :application AND NOT ({skips}) AND NOT EXISTS (
        SELECT 1 FROM rpcfw_outbox AS other
        WHERE other.message_key = own.message_key AND other.application = own.application AND other.due_at > :now
    ) ORDER BY number LIMIT {limit}
) AS due LEFT JOIN rpcfw_steps AS notes ON notes.id = due.id ORDER BY number"""
_logger = get_logger("rpcfw.transactions")

_Lane = tuple[str, int]
"""A topic, with 1 for its retries only, or 0 for all its messages."""


class _Row(NamedTuple):
    number: int
    id: str
    key: str
    topic: str
    format: int
    body: bytes | None  # a large one is read separately, so that a batch arrives within its timeout
    sent_at: int
    due_at: int
    error: str
    state: str | None
    notes: bytes | None


@dataclasses.dataclass(slots=True)
class _Term:
    """A period in which no other instance relays. The times are Unix timestamps in milliseconds."""

    since: int
    until: int = 0
    has_unreadable: bool = False


class Relay:
    """The relay of one instance. It only delivers messages while it has a `term`."""

    def __init__(self, outbox: Outbox, store: Reserved) -> None:
        self.term: _Term | None = None
        self.is_paused = False
        self._outbox, self._store, self._id = outbox, store, new_id()
        self._wake = outbox.has_sent = asyncio.Event()
        outbox.relay_loop = asyncio.get_running_loop()
        self._recording, self._reading = asyncio.Lock(), asyncio.Lock()
        self._versions: dict[Route, TypeVersion] = {}
        self._sending: dict[str, tuple[_Row, int]] = {}
        self._results: list[tuple[_Row, Notes, str]] = []

    async def end_term(self, timeout_s: float) -> bool:
        """Start no more sinks, and hide the keys of the running ones. Return False if that could not be stored."""
        self.term = None
        self._sending.update({key: (row, 0) for key, (row, _) in self._sending.items()})
        with contextlib.suppress(Exception):
            await asyncio.wait_for(self.record(), timeout_s)
            return True
        return False

    def extend(self, until: int) -> None:
        """Start or extend the term."""
        if self.term is None:
            self.term = _Term(now_ms())
            self._wake.set()
        self.term.until = until

    async def register_types(self) -> None:
        """Record the types of new routes."""
        for route in [route for routes in self._outbox.routes.values() for route in routes]:
            await self._version_of(route)

    async def _version_of(self, route: Route) -> TypeVersion:
        if route not in self._versions:
            version = TypeVersion(self._store, self._outbox.application, route.topic)
            await version.register()
            self._versions[route] = version
        return self._versions[route]

    async def run(self) -> None:
        """Deliver messages until cancelled."""
        backoff, now = Backoff(2 * _MIN_POLL_S, _MAX_POLL_S), asyncio.get_running_loop().time
        turns: dict[_Lane, asyncio.Task[Any]] = {}
        skipped, search_at, search_s = set[_Lane](), 0.0, 0.0
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._wake.clear()
                start, term, groups, lanes = now(), self.term, dict[str, list[_Row]](), Counter[_Lane]()
                try:
                    groups, lanes = await self._next_batch(skipped)
                except Exception as error:
                    counting_repeats(_logger, self._outbox.application, error).error(
                        "the outbox cannot be read: %s", describe(error)
                    )
                    await asyncio.sleep(1.0)
                search_s += (now() - start) * bool(skipped)
                for lane, _ in lanes.most_common(1):
                    skipped.add(lane)
                    if groups:  # a slow key continues in the background
                        self._sending.update(
                            (key, (rows[0], now_ms(_TURN_S))) for key, rows in groups.items()
                        )
                        batch = [tasks.create_task(self._deliver(rows, term)) for rows in groups.values()]
                        turns[lane] = tasks.create_task(asyncio.wait(batch, timeout=_TURN_S))
                if lanes.total() == _BATCH and now() >= search_at:
                    continue
                if search_s and now() >= search_at:  # a search reads a whole backlog, so limit its share
                    search_at = now() + min(4 * search_s, _MAX_REST_S)
                search_s = 0.0
                if turns:
                    await asyncio.wait(
                        turns.values(), timeout=_MAX_POLL_S / 2, return_when=asyncio.FIRST_COMPLETED
                    )
                    backoff.reset()
                else:
                    scan_s = min(now() - start, _MAX_REST_S)  # scanning a blocked backlog takes time
                    await asyncio.sleep(max(_MIN_POLL_S, scan_s))
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(backoff.next_s()):
                            await self._wake.wait()
                        backoff.reset()
                turns = {lane: turn for lane, turn in turns.items() if not turn.done()}
                skipped = {*turns}

    async def record(self) -> None:
        """Store the results so far, and hide the keys with slow sinks from the next queries."""
        async with self._recording:
            await self._record(_TURN_S if self.term else _TIMEOUT_S)

    async def _record(self, hidden_s: float) -> None:
        results, this = self._results[:], "WHERE number = :number AND id = :id"
        delivered = [row for row, _, error in results if not error]
        postponed = [
            (row, hidden_s, row.error) for row, slow_at in self._sending.values() if slow_at <= now_ms()
        ]
        postponed += [(row, _pause_s(row), error) for row, _, error in results if error]
        changes: dict[str, list[Any]] = {
            f"DELETE FROM rpcfw_outbox {this}": [{"number": row.number, "id": row.id} for row in delivered],
            f"UPDATE rpcfw_outbox SET due_at = :due_at, error = :error {this}": [
                {"number": row.number, "id": row.id, "due_at": now_ms(pause_s), "error": _storable(error)}
                for row, pause_s, error in postponed
            ],
            "DELETE FROM rpcfw_steps WHERE id = :id": [{"id": row.id} for row in delivered if row.state],
        }
        for key, (row, slow_at) in self._sending.items():
            self._sending[key] = row, slow_at if slow_at > now_ms() else now_ms(_TURN_S / 2)

        async def record(connection: Connection) -> None:
            for statement, rows in changes.items():
                if rows:
                    await connection.execute(statement, [*rows])
            for row, notes, error in results:
                if error and notes.delivered and (data := msgpack.encode(notes)) != row.notes:
                    await save_notes(self._store, connection, row.id, metadata=data, delete_at=None)

        if delivered or postponed:
            await transact(self._store, record)
            del self._results[: len(results)]

    async def _next_batch(self, skipped: Collection[_Lane]) -> tuple[dict[str, list[_Row]], Counter[_Lane]]:
        """Return the oldest due messages by key, and their number in each lane."""
        busy = {*self._sending}
        await self.record()
        groups, lanes = dict[str, list[_Row]](), Counter[_Lane]()
        if not self._may_deliver(self.term):
            return groups, lanes
        values = {f"topic{at}": topic for at, (topic, _) in enumerate(skipped)}
        values["application"] = self._outbox.application
        skips = " OR ".join(f"topic = :topic{at} AND due_at >= {due}" for at, (_, due) in enumerate(skipped))
        query = _DUE.format(skips=skips or "1 = 0", limit=_BATCH)
        for row in map(_Row._make, await fetch(self._store, query, now=now_ms(), **values)):
            (group := groups.setdefault(row.key, [])).append(row)
            lanes[group[0].topic, min(group[0].due_at, 1)] += 1
        if skipped and groups:  # a skipped message also delays the rest of its key
            names, keys = listed(groups)
            query = f"""SELECT message_key, MIN(number) FROM rpcfw_outbox
                WHERE application = :application AND message_key IN ({names}) AND ({skips}) GROUP BY message_key"""
            for key, head in await fetch(self._store, query, **values, **keys):
                groups[key] = [row for row in groups[key] if row.number < head]
        return {key: group for key, group in groups.items() if group and key not in busy}, lanes

    def _may_deliver(self, term: _Term | None) -> bool:
        return term is not None and term is self.term and now_ms() < term.until and not self.is_paused

    async def _deliver(self, rows: list[_Row], term: _Term | None) -> None:
        key, row, notes = rows[0].key, rows[0], Notes()
        try:
            for row in rows:
                self._sending[key] = row, self._sending[key][1]
                notes = msgpack.decode(row.notes, type=Notes) if row.notes else Notes()
                with (
                    setting(current_context, Context(row.id, row.id, message_key=key)),
                    setting(delivery_calls, called := set[str]()),
                    in_trace(notes.trace),
                ):
                    async with asyncio.timeout(_TIMEOUT_S):
                        for name, sink, message in await self._calls_for(row):
                            if not self._may_deliver(term):  # after a pause, another relay may be far ahead
                                self._results.append((row, notes, row.error or "the relay has changed"))
                                return
                            if name not in notes.delivered:
                                before = {*called}
                                await _finish(sink(message))
                                notes.delivered[name] = sorted(called - before)
                            called.update(notes.delivered[name])
                crash_point("message is delivered")
                self._results.append((row, notes, ""))
        except (Exception, asyncio.CancelledError) as error:  # a sink may await a task that was cancelled
            if term is not self.term and isinstance(error, asyncio.CancelledError):
                raise
            counting_repeats(_logger, row.topic, error).warning(
                "the message %s of %r will be retried: %s", row.id, row.topic, describe(error)
            )
            self._results.append((row, notes, describe(error)))
        finally:
            del self._sending[key]

    async def _calls_for(self, row: _Row) -> list[tuple[str, Any, Any]]:
        """Return the name, function and argument of each sink. Raises an error if this instance cannot read a row."""
        if (body := row.body) is None:
            query = "SELECT body FROM rpcfw_outbox WHERE number = :number AND id = :id"
            async with self._reading:
                rows = await fetch(self._store, query, number=row.number, id=row.id)
            if not rows:  # it has been discarded
                return []
            body = bytes(rows[0][0])
        try:
            check_format(row.format)
            if not (routes := [*self._outbox.routes.get(row.topic, ())]):
                raise LookupError(f"the topic {row.topic!r} has no route; call transactions.route(...)")
            messages = [plan_of(route.topic.type).decode_stored(body) for route in routes]
            versions = [await self._version_of(route) for route in routes]
            unknown = set.intersection(*[await each.unknown_fields(body, row.sent_at) for each in versions])
            if unknown and row.state != MAY_DROP:
                raise ValueError(
                    f"the topic's type lacks the fields {sorted(unknown)}; deploy a version that has them, or run "
                    f"`rpcfw transactions outbox retry {row.id} --drop-unknown-fields`"
                )
        except Exception:
            if self.term is not None:
                self.term.has_unreadable = True
            raise
        # The position of a sink may differ in another process, so only a unique name identifies it there.
        names = [route.name for route in routes]
        names = [
            name if name and names.count(name) == 1 else f"{self._id} {at}" for at, name in enumerate(names)
        ]
        return [*zip(names, (route.sink for route in routes), messages, strict=True)]


async def _finish(result: Any) -> None:
    """Run the coroutine or stream that a sink has returned."""
    if inspect.isawaitable(result) and not isinstance(result, ReplyStream):
        result = await result
    while inspect.iscoroutine(result):
        result = await result
    if isinstance(result, ReplyStream | AsyncGenerator):
        async for _ in result:
            pass
    for _ in result if inspect.isgenerator(result) else ():
        pass


def _storable(error: str) -> str:
    """Escape the characters that a database's encoding may lack, because a failed write would stop the relay."""
    return error.encode("ascii", "backslashreplace").decode()


def _pause_s(row: _Row) -> float:
    return min(max((now_ms() - row.sent_at) / 4000, 0.1), 60.0)
