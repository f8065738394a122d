"""SQLite access for the services. The workers of a service share one file. Calls block, so run them in threads."""

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def opened(path: Path) -> Iterator[sqlite3.Connection]:
    """Open a connection for one transaction. Commit when the block exits, or roll back if it raises."""
    with contextlib.closing(sqlite3.connect(path, isolation_level="IMMEDIATE")) as database, database:
        yield database
