"""A private PostgreSQL server in a temporary folder, which listens only on a Unix socket."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import psycopg

from benchmarks.processes import SubjectFailed
from benchmarks.sagas import ROWS

_START_S = 60.0


class Postgresql:
    """A running server."""

    def __init__(self, folder: Path, pid: int) -> None:
        self.folder, self._pid = folder, pid

    def url(self, database: str) -> str:
        """Return the URL of a database."""
        return f"postgresql+psycopg://bench@/{database}?host={quote(str(self.folder), safe='')}"

    def query(self, database: str, statement: Any) -> tuple[Any, ...]:
        """Run a statement and return its first row, if it has one."""
        with psycopg.connect(host=str(self.folder), user="bench", dbname=database, autocommit=True) as link:
            cursor = link.execute(statement)
            return (cursor.description and cursor.fetchone()) or ()

    def create(self, database: str) -> str:
        """Create a database with the table `counters`, and return its URL."""
        self.query("postgres", f"CREATE DATABASE {database}")
        self.query(database, "CREATE TABLE counters (id integer PRIMARY KEY, value integer NOT NULL)")
        self.query(database, f"INSERT INTO counters SELECT generate_series(0, {ROWS - 1}), 0")
        return self.url(database)

    def check(self, database: str, committed: int) -> None:
        """Raise SubjectFailed unless exactly the steps of the committed sagas have taken effect."""
        (total,) = self.query(database, "SELECT SUM(value) FROM counters")
        if total != 3 * committed:
            raise SubjectFailed(
                f"{database}: {committed} sagas committed, but the counters add up to {total}"
            )

    def cpu_s(self) -> float:
        """Return the CPU time of all the server's processes, including those that have exited. Requires Linux."""
        ticks = 0
        for pid in [self._pid, *Path(f"/proc/{self._pid}/task/{self._pid}/children").read_text().split()]:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                ticks += sum(
                    map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15])
                )
        return ticks / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def running(**settings: object) -> Iterator[Postgresql]:
    """Run a server with these settings, and PostgreSQL's defaults otherwise. Raises SubjectFailed."""
    places = [os.environ["PATH"], *map(str, Path("/usr/lib/postgresql").glob("*/bin"))]
    if (initdb := shutil.which("initdb", path=os.pathsep.join(places))) is None:
        raise SubjectFailed("PostgreSQL is not installed; run `make servers`")
    with tempfile.TemporaryDirectory(prefix="rpcfw-sagas-") as name, Path(name, "log").open("w") as log:
        folder = Path(name)
        options: dict[str, Any] = {"cwd": folder, "stdout": log, "stderr": log}
        if os.getuid() == 0:  # PostgreSQL does not run as root
            shutil.chown(folder, "nobody", "nogroup")
            options |= {"user": "nobody", "group": "nogroup", "extra_groups": []}
        create = [initdb, "-D", "data", "-U", "bench", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync"]
        if subprocess.call(create, **options):
            raise SubjectFailed(f"initdb failed: {(folder / 'log').read_text()}")
        settings |= {"listen_addresses": "", "unix_socket_directories": folder}
        serve = [
            Path(initdb).with_name("postgres"),
            "-D",
            "data",
            *(f"--{k}={v}" for k, v in settings.items()),
        ]
        with subprocess.Popen(serve, **options) as process:
            try:
                yield _started(process, folder)
            finally:
                process.send_signal(signal.SIGQUIT)  # immediate shutdown


def _started(process: subprocess.Popen[bytes], folder: Path) -> Postgresql:
    server, deadline = Postgresql(folder, process.pid), time.monotonic() + _START_S
    while process.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(psycopg.OperationalError):
            server.query("postgres", "SELECT 1")
            return server
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(0.05)
    raise SubjectFailed(f"PostgreSQL did not start: {(folder / 'log').read_text()}")
