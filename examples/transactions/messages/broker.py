"""A small durable broker. It stores messages on disk and retries each until every subscriber has accepted it."""

import asyncio
import logging
import random
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping, Sequence
from types import TracebackType
from typing import Any, Self

import rpcfw
from examples.transactions.database import Database, Tables
from examples.transactions.messages import contract
from examples.transactions.messages.contract import Envelope, Mailbox, Undelivered
from examples.transactions.messenger import AWAY, FIRST_PAUSE_S, LONGEST_PAUSE_S, MOST_MESSAGES
from rpcfw.crash_points import crash_point

_logger = logging.getLogger("examples.transactions")

TABLES = (
    """CREATE TABLE IF NOT EXISTS messages (
        id VARCHAR(100) PRIMARY KEY, topic VARCHAR(100) NOT NULL, body TEXT NOT NULL
    )""",
    """CREATE TABLE IF NOT EXISTS deliveries (
        id VARCHAR(100) NOT NULL, service VARCHAR(100) NOT NULL, is_half INTEGER NOT NULL, trouble TEXT NOT NULL,
        PRIMARY KEY (id, service)
    )""",
)
FIRST_CHECK_S, CHECK_S, MOST_CHECKS = 6.0, 30.0, 15
"""The delay before the first check of a half message, the interval between checks and the maximum number of checks."""
MOST_FAILURES = round(3600 / LONGEST_PAUSE_S)
"""Number of handler failures (about an hour of retries) until a message is stuck. Codes in `AWAY` do not count."""
SWEEP_S = 10.0
Delivery = tuple[Envelope, str, bool]
"""A message, a service name and whether it is a half message. For a half message, the service is the sender."""
_WAITING = """SELECT messages.id, topic, service, trouble, body, is_half
    FROM messages JOIN deliveries ON deliveries.id = messages.id"""


class Broker(contract.Broker):
    """The message broker. Serve it and enter it: ``async with broker: ...``.

    Args:
        database: a database that contains `TABLES`.
        mailboxes: the mailbox stub of each service, by name.
        subscribers: the names of the subscribed services, by topic. Messages with other topics are kept as stuck.
    """

    def __init__(
        self, database: Database, mailboxes: Mapping[str, Mailbox], subscribers: Mapping[str, Sequence[str]]
    ) -> None:
        self._database = database
        self._mailboxes = mailboxes
        self._subscribers = subscribers
        self._under_way = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(MOST_MESSAGES))
        self._tasks: set[asyncio.Task[None]] = set()
        self._running: set[tuple[str, str, bool]] = set()

    async def __aenter__(self) -> Self:
        """Resume all pending deliveries, including messages whose topic was unknown."""
        await self._change(lambda tables: _deliveries(tables, "trouble = '' OR service = ''"))
        self._sweeping = asyncio.create_task(self._sweep())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop. Pending deliveries resume on the next start."""
        for task in (self._sweeping, *self._tasks):
            task.cancel()
        await asyncio.gather(self._sweeping, *self._tasks, return_exceptions=True)

    async def publish(self, messages: list[Envelope]) -> None:
        """See the contract."""

        def keep(tables: Tables) -> list[Delivery]:
            return [each for one in messages if _keep(tables, one) for each in self._address(tables, one)]

        await self._change(keep)

    async def prepare(self, message: Envelope, sender: str) -> None:
        """See the contract."""
        if sender not in self._mailboxes:
            known = ", ".join(self._mailboxes)
            raise rpcfw.RpcError(
                rpcfw.Code.INVALID_ARGUMENT, f"sender={sender!r} has no mailbox; known senders: {known}"
            )

        def keep(tables: Tables) -> list[Delivery]:
            if _keep(tables, message):
                tables.add("deliveries", id=message.id, service=sender, is_half=1, trouble="")
                return [(message, sender, True)]
            return []

        await self._change(keep)

    async def settle(self, id: str, commit: bool) -> None:
        """See the contract."""

        def settle(tables: Tables) -> list[Delivery]:
            if not tables.run("DELETE FROM deliveries WHERE id = ? AND is_half = 1", id):
                return []  # already settled
            [(topic, body)] = tables.rows("SELECT topic, body FROM messages WHERE id = ?", id)
            return self._address(tables, Envelope(id, topic, body), commit)

        await self._change(settle)

    async def undelivered(self) -> list[Undelivered]:
        """See the contract."""
        query = f"{_WAITING} ORDER BY trouble DESC LIMIT 1000"
        rows = await self._database.transact(lambda tables: tables.rows(query))
        return [Undelivered(*row[:4]) for row in rows]

    async def resume(self, id: str) -> None:
        """See the contract."""

        def resume(tables: Tables) -> list[Delivery]:
            deliveries = _deliveries(tables, "trouble != '' AND messages.id = ?", id)
            tables.run("UPDATE deliveries SET trouble = '' WHERE id = ?", id)
            return deliveries

        await self._change(resume)

    async def abandon(self, id: str) -> None:
        """See the contract."""
        await self._database.transact(lambda tables: _remove(tables, id, "trouble != ''"))

    def _address(self, tables: Tables, message: Envelope, commit: bool = True) -> list[Delivery]:
        services = self._subscribers.get(message.topic, [""]) if commit else []  # "" keeps an unknown topic
        if not services:
            tables.run("DELETE FROM messages WHERE id = ?", message.id)
        for service in services:
            tables.add("deliveries", id=message.id, service=service, is_half=0, trouble="")
        return [(message, service, False) for service in services]

    async def _change(self, work: Callable[[Tables], list[Delivery]]) -> None:
        """Run a transaction and start the resulting deliveries, even if the caller is cancelled."""

        async def change() -> None:
            for message, service, is_half in await self._database.transact(work):
                if (message.id, service, is_half) not in self._running:
                    self._running.add((message.id, service, is_half))
                    self._run(self._process(message, service, is_half))

        await asyncio.shield(self._run(change()))

    def _run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _sweep(self) -> None:
        """Start pending deliveries that have no task, because it failed or a commit was not acknowledged."""
        while True:
            await asyncio.sleep(SWEEP_S)
            try:
                await self._change(lambda tables: _deliveries(tables, "trouble = ''"))
            except Exception as error:
                _logger.warning("the broker cannot read its database: %s", error)

    async def _process(self, message: Envelope, service: str, is_half: bool) -> None:
        try:
            await (self._check if is_half else self._deliver)(message, service)
        except Exception as error:
            _logger.warning("message %s was interrupted and will be resumed: %s", message.id, error)
        finally:
            self._running.discard((message.id, service, is_half))

    # Outgoing calls.

    async def _deliver(self, message: Envelope, service: str) -> None:
        if not service and message.topic in self._subscribers:  # the topic was unknown when it arrived
            delete = "DELETE FROM deliveries WHERE id = ? AND service = ''", message.id
            await self._change(lambda tables: self._address(tables, message) if tables.run(*delete) else [])
            return
        if service not in self._mailboxes:
            missing = f"mailbox for {service}" if service else f"subscribers for {message.topic}"
            await self._give_up(message.id, service, f"the broker has no {missing}")
            return
        failures, pause_s = 0, FIRST_PAUSE_S
        while True:
            try:
                async with self._under_way[service]:
                    await self._mailboxes[service].deliver(message)
            except Exception as error:
                is_away = isinstance(error, rpcfw.RpcError) and error.code in AWAY
                if not is_away and (failures := failures + 1) == 1:
                    _logger.warning("%s failed to handle message %s: %r", service, message.id, error)
                if failures == MOST_FAILURES:
                    await self._give_up(message.id, service, str(error) or repr(error))
                    return
            else:
                crash_point("message is delivered")
                await self._database.transact(
                    lambda tables: _remove(tables, message.id, "service = ?", service)
                )
                return
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.5))
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    async def _check(self, message: Envelope, sender: str) -> None:
        await asyncio.sleep(FIRST_CHECK_S)
        trouble = ""
        query = "SELECT id FROM deliveries WHERE id = ? AND is_half = 1"
        for _ in range(MOST_CHECKS):
            if not await self._database.transact(lambda tables: tables.rows(query, message.id)):
                return  # the sender has settled it
            try:
                await self.settle(message.id, await self._mailboxes[sender].check(message.id))
            except Exception as error:
                trouble = f"{sender} did not confirm the half message: {error}"
            else:
                return
            await asyncio.sleep(CHECK_S)
        await self._give_up(message.id, sender, trouble)

    async def _give_up(self, id: str, service: str, trouble: str) -> None:
        _logger.error("message %s is stuck: %s", id, trouble)
        update = "UPDATE deliveries SET trouble = ? WHERE id = ? AND service = ?"
        await self._database.transact(lambda tables: tables.run(update, trouble, id, service))


def _keep(tables: Tables, message: Envelope) -> bool:
    return tables.add("messages", id=message.id, topic=message.topic, body=message.body)


def _deliveries(tables: Tables, condition: str, *values: str) -> list[Delivery]:
    rows = tables.rows(f"{_WAITING} WHERE {condition}", *values)
    return [
        (Envelope(id, topic, body), service, bool(is_half)) for id, topic, service, _, body, is_half in rows
    ]


def _remove(tables: Tables, id: str, condition: str, *values: str) -> None:
    tables.run(f"DELETE FROM deliveries WHERE id = ? AND {condition}", id, *values)
    if not tables.rows("SELECT service FROM deliveries WHERE id = ?", id):
        tables.run("DELETE FROM messages WHERE id = ?", id)
