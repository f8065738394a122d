"""The interface shared by all databases: functions that run in a local transaction.

Statements use portable SQL with `?` placeholders. Always pass strings as parameters, never as literals.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

Value = str | int | float | bytes | None


class Tables(Protocol):
    """A database within a local transaction. Its methods block."""

    def run(self, statement: str, *values: Value) -> int:
        """Run a statement that changes rows, and return how many it changed."""
        ...

    def rows(self, query: str, *values: Value) -> list[tuple[Any, ...]]:
        """Run a query and return its rows."""
        ...

    def add(self, table: str, **columns: Value) -> bool:
        """Insert a row unless its primary key already exists. Return whether it did. Other conflicts raise errors."""
        ...


class Held(Protocol):
    """A local transaction that stays open, with all its locks, until it is committed or rolled back."""

    async def run[T](self, work: Callable[[Tables], T]) -> T:
        """Call a blocking function in this transaction."""
        ...

    async def commit(self) -> None:
        """Commit the transaction."""

    async def rollback(self) -> None:
        """Roll back the transaction."""


class Database(Protocol):
    """An async interface to a database."""

    async def transact[T](self, work: Callable[[Tables], T]) -> T:
        """Call a blocking function in a transaction. Commit if it returns, and roll back if it raises.

        Transactions are serializable, so the function may be rolled back and called again. It runs to completion even
        if the caller is cancelled.
        """
        ...

    async def hold(self) -> Held:
        """Begin a transaction that outlives the current call. The caller must commit it or roll it back."""
        ...

    async def close(self) -> None:
        """Wait for running transactions, then close all connections."""


class Xid(NamedTuple):
    """An X/Open transaction branch ID. Each field has at most 64 ASCII characters."""

    gid: str
    branch: str


class ResourceManager(Protocol):
    """An X/Open resource manager: a database whose prepared transactions survive a crash until they are finished."""

    async def prepare[T](self, xid: Xid, work: Callable[[Tables], T]) -> T:
        """Call a blocking function in a transaction, and keep its changes and locks until `finish`.

        If the function raises, its changes are discarded. It may be rolled back and called again.
        """
        ...

    async def finish(self, xid: Xid, *, commit: bool) -> bool:
        """Commit or roll back a prepared transaction. Return False if it does not exist or has already finished."""
        ...

    async def prepared(self) -> set[Xid]:
        """Return the prepared transactions. Those of other databases and schemas are not included."""
        ...
