"""A replicated service with private attributes, and a removed attribute that shares an object with the others.

Its snapshot has field lists, the origins of private attributes, `has_sources` and a retained correction. Its log has
the notes `:m` and `:f=`. `python -m tests.released.lending FOLDER` records its folder with the imported rpcfw.
`test_lending.py` restarts from it.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import sys
import tempfile
from decimal import Decimal
from pathlib import Path
from typing import Any

import pydantic

import rpcfw
import rpcfw.raft
from tests.released.archive import member
from tests.released.state import copy_files


@dataclasses.dataclass
class Loan:
    title: str
    reader: str
    days: int = 14


class Book(pydantic.BaseModel):
    """A snapshot stores `_first_loan` as its declared type, `_sequel` as a shared object, and the others as data."""

    title: str
    _readers: list[str] = pydantic.PrivateAttr(default_factory=list)
    _fees: Decimal = Decimal(0)
    _first_loan: Loan | None = None
    _sequel: Book | None = None


@rpcfw.raft.replicated
@rpcfw.service("shop.Lending")
class Lending:
    """The origins of `last_loan` do not name the fields inside its tuple, so only the field lists do."""

    books: list[Book]
    last_loan: tuple[int, Loan] | None = None
    branches: list[str]

    async def add(self, title: str) -> None:
        book = Book(title=title)
        if self.books:
            self.books[-1]._sequel = book
        self.books.append(book)

    async def reverse(self) -> None:
        self.books.reverse()

    async def lend(self, loan: Loan) -> None:
        book = next(book for book in self.books if book.title == loan.title)
        book._readers.append(loan.reader)
        book._fees += Decimal("0.50")
        book._first_loan = book._first_loan or dataclasses.replace(loan)
        self.last_loan = len(book._readers), loan

    async def note_branch(self) -> None:
        """Fail after the first change if the entry has the note `:m`."""
        self.branches.append("started")
        self.branches.append(rpcfw.current_call().metadata.get("branch", "unknown"))

    @rpcfw.raft.reads
    async def contents(self) -> dict[str, Any]:
        return {
            "books": [[book.title, book._readers, repr(book._fees)] for book in self.books],
            "is_sequel_shared": self.books[1]._sequel is self.books[0],
            "first_loan": repr(self.books[1]._first_loan),
            "last_loan": repr(self.last_loan),
            "branches": self.branches,
        }


@rpcfw.raft.replicated
@rpcfw.service("shop.Lending")
class EarlierLending(Lending):
    """Has an attribute that `Lending` lacks, and whose book `Lending` moves and changes."""

    featured: Book | None = None

    async def feature_first(self) -> None:
        self.featured = self.books[0]

    @rpcfw.raft.reads
    async def featured_positions(self) -> list[int]:
        return [at for at, book in enumerate(self.books) if book is self.featured]


async def record(work: Path, target: Path) -> None:
    """Record a member's folder after a graceful stop, and again after two more commands and a crash."""
    async with member(work, EarlierLending) as client:
        earlier = client.stub(EarlierLending)
        await earlier.add("Emma")
        await earlier.add("Persuasion")
        await earlier.feature_first()
    async with member(work, Lending) as client:
        await client.stub(Lending).reverse()
        await client.stub(Lending).lend(Loan("Emma", "ada", 7))
    copy_files(work, target / "stopped")
    async with member(work, Lending) as client:
        await client.stub(Lending).lend(Loan("Emma", "bob", 21))
        with contextlib.suppress(rpcfw.RpcError):
            await client.stub(Lending).note_branch()
        await asyncio.sleep(1)  # the leader logs checksums and compares the state in the background
        copy_files(work, target / "crashed")


if __name__ == "__main__":
    from tests.released import lending  # the tests import the classes from this module, not from `__main__`

    with tempfile.TemporaryDirectory() as name:
        asyncio.run(lending.record(Path(name), Path(sys.argv[1], "lending")))
