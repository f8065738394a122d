"""Makes the transactions of InnoDB, the storage engine of MariaDB, as safe as those of PostgreSQL.

After some errors, InnoDB rolls back the whole transaction, with all its savepoints, and silently begins another one.
An application that catches such an error would commit only its later statements, such as a message without its change.
"""

import contextlib
import copy
import weakref
from typing import NamedTuple

from sqlalchemy import Connection, Engine, Transaction, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError, OperationalError

from rpcfw.transactions._store import WITHOUT_WARNINGS

_DIALECTS = ("mysql", "mariadb")
_ALWAYS_ROLL_BACK = (1020, 1206, 1213)  # row changed since the snapshot, too many locks, deadlock
_LOCK_WAIT_TIMEOUT = 1205
_NO_SUCH_SAVEPOINT = 1305
_HAS_SNAPSHOT_ISOLATION = "rpcfw_has_snapshot_isolation"


class _Rollback(NamedTuple):
    statement: str | None
    cause: BaseException


_rollbacks = weakref.WeakKeyDictionary[Transaction, _Rollback]()
"""The transactions that the server has rolled back, but that SQLAlchemy still considers open."""
_guarded = weakref.WeakSet[Connection]()
"""The connections that the library uses. All others behave as they would without it."""


def guard_commits(connection: Connection) -> None:
    """Make a connection's commit fail if the server has rolled back its transaction, even before this call."""
    if connection.dialect.name in _DIALECTS:
        _guarded.add(connection)


def check_not_rolled_back(connection: Connection) -> None:
    """Raise the error after which the server has rolled back a guarded connection's transaction, if there is one."""
    transaction = connection.get_transaction()
    if transaction is None or transaction not in _rollbacks or connection not in _guarded:
        return
    statement, cause = _rollbacks[transaction]
    error = OperationalError(statement, None, cause)
    error.add_detail("the database rolled back the whole transaction; roll back and run it again")
    raise error


def has_snapshot_isolation(connection: Connection) -> bool:
    """Return whether `innodb_snapshot_isolation` is on, both for a connection and for its server."""
    if connection.dialect.name not in _DIALECTS:
        return False
    if _HAS_SNAPSHOT_ISOLATION not in connection.info:
        # Unlike SELECT, SHOW also works on a server without the variable. The global value matters because
        # SET STATEMENT may restore that one instead of the connection's own.
        show = "SHOW {} VARIABLES LIKE 'innodb_snapshot_isolation'"
        found = [connection.exec_driver_sql(show.format(scope)).first() for scope in ("SESSION", "GLOBAL")]
        connection.info[_HAS_SNAPSHOT_ISOLATION] = all(row is not None and row[1] == "ON" for row in found)
    return bool(connection.info[_HAS_SNAPSHOT_ISOLATION])


def without_snapshot_isolation(sql: str) -> str:
    """Return a statement that may lock a row that has changed since its transaction's snapshot.

    Otherwise, two transactions would conflict merely because they use the same outbox key or message ID.
    """
    # MariaDB ignores the outer one of two SET STATEMENT clauses, so merge them.
    plain = sql.removeprefix(WITHOUT_WARNINGS)
    return f"SET STATEMENT innodb_snapshot_isolation = OFF, max_error_count = 0 FOR {plain}"


# This listens to all engines, because a session may catch the error before it first calls the library.
@event.listens_for(Engine, "handle_error")
def _note_rollback(context: ExceptionContext) -> None:
    connection = context.connection
    is_from_server = isinstance(context.sqlalchemy_exception, DBAPIError) and not context.is_disconnect
    if context.dialect.name not in _DIALECTS or connection is None or not is_from_server:
        return
    cause = context.original_exception
    # MariaDB's own driver only has the number in `errno`.
    code = getattr(cause, "errno", None) or next(iter(cause.args), None)
    if code == _NO_SUCH_SAVEPOINT:  # leaving `begin_nested()` would hide the error that removed the savepoint
        check_not_rolled_back(connection)
    transaction = connection.get_transaction()
    if transaction is None or transaction in _rollbacks:
        return
    if code in _ALWAYS_ROLL_BACK or (code == _LOCK_WAIT_TIMEOUT and _rolls_back_on_timeout(connection)):
        # A copy has no traceback, which would keep the transaction alive.
        _rollbacks[transaction] = _Rollback(context.statement, copy.copy(cause))
        event.listen(connection, "commit", _reject_commit)


def _rolls_back_on_timeout(connection: Connection) -> bool:
    """Ask the server. This uses the driver's cursor, because SQLAlchemy is still handling the timeout."""
    with contextlib.closing(connection.connection.cursor()) as cursor:
        cursor.execute("SELECT @@innodb_rollback_on_timeout")
        [(is_on,)] = cursor.fetchall()
    return bool(is_on)


def _reject_commit(connection: Connection) -> None:
    try:
        check_not_rolled_back(connection)
    except DBAPIError:
        # SQLAlchemy assumes that a failed commit has ended the transaction, and would return it to the pool.
        connection.connection.rollback()
        raise
