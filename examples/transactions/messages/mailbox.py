"""A service's mailbox, which sends messages as part of a local transaction and processes each message once.

There are two ways to send. `send` writes the message to an outbox table within the transaction, and a background task
publishes it. `transact_with` stores a half message on the broker before the transaction and settles it afterwards. That
needs no outbox but takes one more call. As in RocketMQ, the broker checks on unsettled messages.
"""

import asyncio
import contextlib
import functools
import logging
import random
from collections.abc import Callable
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Self

import msgspec

import rpcfw
from examples.transactions import guard
from examples.transactions.database import Database, Tables
from examples.transactions.guard import Closed, Guard
from examples.transactions.messages import contract
from examples.transactions.messages.contract import LONGEST_BODY, MOST_AT_ONCE, Broker, Envelope
from examples.transactions.messenger import AWAY
from rpcfw.crash_points import crash_point

_logger = logging.getLogger("examples.transactions")


TABLES = (
    guard.TABLE,
    "CREATE TABLE IF NOT EXISTS outbox (id VARCHAR(100) PRIMARY KEY, topic VARCHAR(100) NOT NULL, body TEXT NOT NULL)",
)
"""The tables that a service's database must contain."""
PAUSE_S = 0.5
"""Delay between attempts to reach the broker."""
LOOK_S = 5.0
"""Interval for polling the outbox, in case another worker crashed before publishing its messages."""
_loop: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("loop", default=None)
"""The loop that started the local transaction. A simulated loop provides seeded generators for message IDs."""


def _envelope(message: msgspec.Struct) -> Envelope:
    body = msgspec.json.encode(message).decode()
    if len(body) > LONGEST_BODY:
        raise ValueError(
            f"a {type(message).__name__} of {len(body)} characters is too long: at most {LONGEST_BODY}; "
            "keep the data in a table, and send its key"
        )
    rng: random.Random = getattr(_loop.get(), "new_rng", random.SystemRandom)()
    return Envelope(rng.randbytes(8).hex(), type(message).__name__, body)


def send(tables: Tables, message: msgspec.Struct) -> None:
    """Send a message if the local transaction is committed. Its topic is the name of its class."""
    envelope = _envelope(message)
    tables.add("outbox", id=envelope.id, topic=envelope.topic, body=envelope.body)


class Mailbox(contract.Mailbox):
    """Sends and receives a service's messages. Serve it with the service and enter it: ``async with mailbox: ...``.

    Args:
        name: the name by which the broker knows this service.
        database: the service's database. It must contain `TABLES`.
        broker: a stub for the shared broker.
    """

    def __init__(self, name: str, database: Database, broker: Broker) -> None:
        self._name = name
        self._database = database
        self._broker = broker
        self._handlers: dict[str, tuple[type, Callable[[Tables, Any], None], Callable[[Any], None]]] = {}
        self._has_sent = asyncio.Event()
        self._relaying: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        """Start publishing the outbox, including messages from earlier runs."""
        self._relaying = asyncio.create_task(self._relay())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop publishing. Unsent messages stay in the outbox."""
        if self._relaying is not None:
            self._relaying.cancel()
            await asyncio.gather(self._relaying, return_exceptions=True)

    def receive[M: msgspec.Struct](
        self,
        kind: type[M],
        handle: Callable[[Tables, M], None],
        then: Callable[[M], None] = lambda _: None,
    ) -> None:
        """Register a handler for a message class. It runs in a local transaction and may send other messages.

        Args:
            kind: the message class.
            handle: a blocking function that runs in the transaction. If it raises, the delivery is retried.
            then: a callback that runs on the event loop after the commit. It may run twice, or not at all after a
                crash.
        """
        self._handlers[kind.__name__] = kind, handle, then

    async def transact[T](self, work: Callable[[Tables], T]) -> T:
        """Call a function in a local transaction, then publish the messages that it passed to `send`."""
        _loop.set(asyncio.get_running_loop())
        try:
            return await self._database.transact(work)
        finally:
            self._has_sent.set()

    async def transact_with[T](self, message: msgspec.Struct, work: Callable[[Tables], T]) -> T:
        """Call a function in a local transaction, and send a half message if it commits. The outbox is not used.

        The function's result must be JSON-serializable. If the broker is unreachable, this raises RpcError without
        calling the function.
        """
        _loop.set(asyncio.get_running_loop())
        envelope = _envelope(message)
        await self._broker.prepare(envelope, self._name)
        crash_point("half a message is sent")

        def guarded(tables: Tables) -> Any:
            return Guard(tables, envelope.id, "message").once("send", work)

        try:
            result: T = await self._database.transact(guarded)
        except Closed:
            message_ = "the transaction took too long: the broker has already discarded its half message"
            raise rpcfw.RpcError(rpcfw.Code.ABORTED, message_) from None
        except Exception:
            await self._settle(envelope.id, await self.check(envelope.id))
            raise
        await self._settle(envelope.id, True)
        return result

    async def _settle(self, id: str, commit: bool) -> None:
        crash_point("half a message is to be settled")
        with contextlib.suppress(rpcfw.RpcError):  # the broker will check later
            await self._broker.settle(id, commit)

    async def deliver(self, message: Envelope) -> None:
        """See the contract."""
        if message.topic not in self._handlers:
            raise rpcfw.RpcError(rpcfw.Code.UNIMPLEMENTED, f"{self._name} does not receive {message.topic}")
        kind, handle, then = self._handlers[message.topic]
        content: Any = msgspec.json.decode(message.body, type=kind)

        def guarded(tables: Tables) -> None:
            Guard(tables, message.id, "message").once("deliver", lambda tables: handle(tables, content))

        crash_point("message is to be handled")
        await self.transact(guarded)
        crash_point("message is handled")
        then(content)

    async def check(self, id: str) -> bool:
        """See the contract."""
        done = await self._database.transact(lambda tables: Guard(tables, id, "message").close("send"))
        return done is not None

    async def _relay(self) -> None:
        """Publish the outbox to the broker. After a crash, some messages may be published twice."""
        while True:
            self._has_sent.clear()
            try:
                is_empty = not await self._publish()
            except Exception as error:
                if not (isinstance(error, rpcfw.RpcError) and error.code in AWAY):
                    _logger.exception("the outbox of %s cannot be published", self._name)
                await asyncio.sleep(PAUSE_S)
            else:
                if is_empty:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(LOOK_S):
                            await self._has_sent.wait()

    async def _publish(self) -> bool:
        query = f"SELECT id, topic, body FROM outbox LIMIT {MOST_AT_ONCE}"
        rows = await self._database.transact(lambda tables: tables.rows(query))
        if rows:
            messages = [Envelope(*row) for row in rows]
            await self._broker.publish(messages)
            crash_point("messages are published")
            await self._database.transact(functools.partial(_remove, messages))
        return bool(rows)


def _remove(messages: list[Envelope], tables: Tables) -> None:
    for message in messages:
        tables.run("DELETE FROM outbox WHERE id = ?", message.id)
