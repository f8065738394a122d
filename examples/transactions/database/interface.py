"""What all databases have in common: functions that run in a local transaction.

Statements have `?` where a value goes, and keep to the SQL that all databases know. Texts are never a part of them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol, TypeVar

Value = str | int | float | bytes | None
T = TypeVar("T")


class Tables(Protocol):
    """A database within a local transaction. Its methods block."""

    def run(self, statement: str, *values: Value) -> int:
        """Run a statement that changes rows, and return how many it changed."""
        ...

    def rows(self, query: str, *values: Value) -> list[tuple[Any, ...]]:
        """What a query finds."""
        ...

    def add(self, table: str, **columns: Value) -> bool:
        """Insert a row, unless there is one with this primary key. Returns whether there was none."""
        ...


class Held(Protocol):
    """A local transaction that stays open, with all its locks, until it is committed or rolled back."""

    async def run(self, work: Callable[[Tables], T]) -> T:
        """Call a blocking function in it."""
        ...

    async def commit(self) -> None:
        """Keep what it has changed."""

    async def rollback(self) -> None:
        """Undo what it has changed."""


class Database(Protocol):
    """A database, for code on the event loop."""

    async def transact(self, work: Callable[[Tables], T]) -> T:
        """Call a blocking function in a transaction: committed when it returns, rolled back when it raises.

        Transactions have the effect that they would have one after the other. For that the function may be called
        again, after its changes were undone. It runs to its end even if the caller is cancelled.
        """
        ...

    async def hold(self) -> Held:
        """Begin a transaction that outlasts the call being served. The caller has to end it."""
        ...

    async def close(self) -> None:
        """Wait for what is running, and close all connections."""


class Xid(NamedTuple):
    """What X/Open calls a branch of a global transaction. Each has 64 characters of ASCII at most."""

    gid: str
    branch: str


class ResourceManager(Protocol):
    """What X/Open's model wants of a database: transactions that survive its crash, and end when they are told to."""

    async def prepare(self, xid: Xid, work: Callable[[Tables], T]) -> T:
        """Call a blocking function in a transaction, and keep its changes and locks until `finish`.

        Where the function raises, nothing is kept. It may be called again, after its changes were undone.
        """
        ...

    async def finish(self, xid: Xid, *, commit: bool) -> bool:
        """Commit a prepared transaction, or roll it back. Returns False if there is none, as after the first time."""
        ...

    async def prepared(self) -> set[Xid]:
        """Those that wait for their end, perhaps with some of other databases on the same server."""
        ...
