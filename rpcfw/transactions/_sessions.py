"""Support for the SQLAlchemy sessions and connections that an application opens itself."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any

from sqlalchemy import CursorResult, PoolProxiedConnection, TextClause, event
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from rpcfw.transactions._awaiting import ExpectedCall, NeverAwaited, check_awaited
from rpcfw.transactions._store import Values

_EXPECTED = "rpcfw_expected_calls"
_checkouts = ContextVar[tuple[weakref.ref[PoolProxiedConnection], ...]]("rpcfw_checkouts", default=())


class SyncConnection:
    """The transaction of a sync `Session`.

    Its async methods block, like the session's own. If they yielded to the event loop, another task could block the
    loop forever by waiting for a lock of this session.
    """

    def __init__(
        self, session: Session, prefix: str | None, statement: Callable[[str, str | None], TextClause]
    ) -> None:
        self.session = session
        self.prefix = prefix
        self._statement = statement
        self._sync = session.connection()
        if self._sync._is_autocommit_isolation():
            raise ValueError("the session does not roll back; use an engine without AUTOCOMMIT")

    def run(self, sql: str, values: Values | list[Values]) -> CursorResult[Any]:
        """Run a statement in the current thread."""
        return self._sync.execute(self._statement(sql, self.prefix), values)

    async def execute(self, statement: str, values: Values | list[Values]) -> int:
        """Run a statement, and return the number of rows that it matched."""
        return self.run(statement, values).rowcount

    async def fetch(self, query: str, values: Values) -> Sequence[Sequence[Any]]:
        """Run a query and return its rows."""
        return self.run(query, values).all()


def note_checkout(_driver: object, _record: object, connection: PoolProxiedConnection) -> None:
    """Remember that the current task has taken a connection. This listens to a pool's `checkout` event."""
    _checkouts.set(tuple(weakref.ref(each) for each in (*held_connections(), connection)))


def held_connections() -> list[PoolProxiedConnection]:
    """Return the connections that the current task, or one that started it, has not yet returned to their pool."""
    connections = (reference() for reference in _checkouts.get())
    return [each for each in connections if each is not None and each.is_valid]


def sync_session_of(session: object) -> Session:
    """Return the `Session` behind any kind of session. Raises TypeError for another object."""
    if isinstance(session, AsyncSession):
        return session.sync_session
    if isinstance(session, scoped_session):
        session = session()
    if not isinstance(session, Session):
        raise TypeError(f"expected an AsyncSession or a Session, got {type(session).__name__}")
    return session


def expect_before_commit(session: object, call: ExpectedCall) -> None:
    """Make a session's commit raise NeverAwaited unless a call has started by then."""
    if not isinstance(session, AsyncSession | Session | scoped_session):
        return  # the call itself rejects it
    sync = sync_session_of(session)
    if _EXPECTED not in sync.info:
        sync.info[_EXPECTED] = []
        event.listen(sync, "before_commit", _check_calls)
        event.listen(sync, "after_transaction_end", _forget_calls)
    sync.info[_EXPECTED].append(call)


def _forget_calls(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:  # neither a savepoint nor a flush
        session.info[_EXPECTED] = []


def _check_calls(session: Session) -> None:
    if session.in_nested_transaction() or _EXPECTED not in session.info:
        return
    try:
        check_awaited(session.info[_EXPECTED])
    except NeverAwaited as error:
        raise NeverAwaited(f"{error} (to send from sync code, use send_sync)") from None
