"""An application whose `rpcfw_*` tables have the records that format 1 keeps in the rows of others.

`python -m tests.released.billing FOLDER` writes `billing.sql` with the imported rpcfw. The dump is the database after a
crash. `test_billing.py` restarts from it.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from opentelemetry import trace
from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
from rpcfw import transactions as tx
from rpcfw.auth import BearerToken, Login, StaticTokens
from rpcfw.middleware import only_for
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.released.invoices import Invoice, describe, invoice
from tests.released.sagas import KEEP_S, SESSION, dump, write_dump
from tests.released.state import query, until

TRACE_ID = 0x0123456789ABCDEF0123456789ABCDEF


@dataclasses.dataclass
class EarlierIssued:
    invoice: Invoice


@dataclasses.dataclass
class Issued:
    invoice: Invoice
    channel: str = "post"


def _trace_id() -> int:
    return trace.get_current_span().get_span_context().trace_id


@rpcfw.service("shop.Billing")
class Billing:
    """Follow-ups add their arguments to `effects`."""

    def __init__(self) -> None:
        self.effects: list[tuple[Any, ...]] = []
        self.is_charging = asyncio.Event()

    @tx.step()
    async def issue(self, draft: Invoice, db: AsyncSession = SESSION) -> Invoice:
        return invoice("1.10")

    @tx.compensate(issue)
    async def void(self, draft: Invoice, result: Invoice, db: AsyncSession = SESSION) -> None:
        self.effects.append(("void", describe(draft), describe(result)))

    @tx.step(external=True, timeout_s=600)
    async def charge(self, cents: int) -> str:
        self.is_charging.set()
        return await asyncio.Future()

    @tx.compensate(charge)
    async def refund(self, cents: int, result: str | None) -> None:
        self.effects.append(("refund", cents, result))


@rpcfw.service("shop.Complaints")
class Complaints:
    @tx.inbox()
    async def add(self, text: str, db: AsyncSession = SESSION) -> str:
        return text.upper()


class Application:
    """Each message goes to two sinks, which add it to `delivered`. The second fails while `is_down` is set."""

    def __init__(self, database: Path, message_type: type = Issued) -> None:
        self.transactions = tx.Transactions(
            "billing", SqlAlchemyStore(f"sqlite:///{database}"), keep_s=KEEP_S
        )
        self.service, self.follow_up_traces = Billing(), set[int]()
        self.billing = self.transactions.stub(Billing, middleware=[self._note_trace])
        self.topic, self.is_down = tx.Topic("shop.issued", message_type), False
        self.delivered: list[tuple[str, str, int]] = []
        self.transactions.route(self.topic, self._print)
        self.transactions.route(self.topic, self._mail)
        login = Login(StaticTokens({name: rpcfw.Principal(name) for name in ("ada", "bob")}))
        self.server = self.transactions.serve(
            self.service, Complaints(), middleware=[only_for(Complaints, login)]
        )

    async def complain(self, user: str, text: str) -> str:
        """Call the inbox method as a user, always with the same message ID."""
        async with rpcfw.connect(self.server.endpoint, middleware=[BearerToken(user)]) as client:
            return await rpcfw.with_options(client.stub(Complaints), metadata={"message-id": "first"}).add(
                text
            )

    def _note_trace(self, handler: rpcfw.Handler) -> rpcfw.Handler:
        async def noting(call: rpcfw.Call) -> Any:
            if call.method.name == "act":
                self.follow_up_traces.add(_trace_id())
            return await handler(call)

        return noting

    async def _print(self, message: Any) -> None:
        self.delivered.append(("print", describe(message), _trace_id()))

    async def _mail(self, message: Any) -> None:
        if self.is_down:
            raise ConnectionError("the mail server is unavailable")
        self.delivered.append(("mail", describe(message), _trace_id()))


async def change_outbox(database: Path, action: str, id: str) -> None:
    """Park or retry a message."""
    command = [
        sys.executable,
        "-m",
        "rpcfw",
        "transactions",
        "outbox",
        action,
        id,
        "-d",
        f"sqlite:///{database}",
    ]
    await asyncio.to_thread(subprocess.run, command, check=True)


@contextlib.asynccontextmanager
async def _traced() -> AsyncIterator[None]:
    """Run a block in the trace `TRACE_ID`."""
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(TRACE_ID, 1, False))):
        yield


async def record(database: Path) -> str:
    """Return a dump with two types of a topic, an inbox message, a waiting and a parked message, and an open saga."""
    async with Application(database, EarlierIssued).server:
        pass
    app = Application(database)
    app.is_down = True
    async with app.server, _traced():
        await app.complain("ada", "late")
        async with app.transactions.begin() as db:
            await app.transactions.send(db, app.topic, Issued(invoice(), "waiting"))
            parked = await app.transactions.send(db, app.topic, Issued(invoice(), "parked"))
            await app.transactions.is_new(db, b"from a broker", consumer="reports")
        await until(lambda: len(query(database, "SELECT * FROM rpcfw_outbox WHERE error <> ''")) == 2)
        await change_outbox(database, "park", parked)
        with contextlib.suppress(tx.Aborted):
            async with app.transactions.saga(id="open", timeout_s=3600):
                await app.billing.issue(invoice())
                charging = asyncio.ensure_future(app.billing.charge(325))
                await app.service.is_charging.wait()
                text = await asyncio.to_thread(dump, database)
                charging.cancel()
                await asyncio.wait([charging])
    return text


if __name__ == "__main__":
    from tests.released import billing  # the tables name each sink by its module

    write_dump(billing.record, Path(sys.argv[1], "billing.sql"))
