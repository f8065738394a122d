"""Support for the SQLAlchemy sessions and connections that an application opens itself."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from sqlalchemy import CursorResult, TextClause, event
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from rpcfw.transactions._awaiting import ExpectedCall, NeverAwaited, check_awaited
from rpcfw.transactions._store import Values

_EXPECTED = "rpcfw_expected_calls"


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
    """Make a session's commit raise NeverAwaited if the application has not awaited `call` by then.

    `call` is a call of the outbox's `send()` or the inbox's `is_new()`. Without this check, a forgotten `await` would
    commit the application's changes without the message's row.
    """
    if not isinstance(session, AsyncSession | Session | scoped_session):
        return  # the call itself rejects it
    sync_session_of(session).info.setdefault(_EXPECTED, []).append(call)


# These listeners are registered once for all sessions. Adding them on demand would fail if `send` is called from
# another listener, because SQLAlchemy does not allow changing the listeners of an event while it runs.
@event.listens_for(Session, "after_transaction_end")
def _forget_calls(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:  # neither a savepoint nor a flush
        session.info.pop(_EXPECTED, None)


@event.listens_for(Session, "before_commit")
def _check_calls(session: Session) -> None:
    if session.in_nested_transaction() or _EXPECTED not in session.info:
        return
    try:
        check_awaited(session.info[_EXPECTED])
    except NeverAwaited as error:
        raise NeverAwaited(f"{error} (to send from sync code, use send_sync)") from None
