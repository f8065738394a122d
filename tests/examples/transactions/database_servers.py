"""Private database servers for tests: on a Unix socket in a folder of their own, as a user without privileges."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.parse import quote

import psycopg
import pymysql
import pytest

from tests.registry.servers import RealServer

_NAMES = itertools.count(1)
_PLACES = os.pathsep.join(
    [os.environ["PATH"], "/usr/sbin", *map(str, Path("/usr/lib/postgresql").glob("*/bin"))]
)


def stand_still(pid: int) -> None:
    """Suspend a process and wait for all of its threads, which can run briefly after the signal."""
    _signal_and_wait(pid, signal.SIGSTOP, "TZ")


def _signal_and_wait(pid: int, number: int, states: str) -> None:
    """Send a signal, and wait until all threads of the process are in one of these states."""
    os.kill(pid, number)
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            while (thread / "stat").read_text().rpartition(")")[2].split()[0] not in states:
                os.sched_yield()


def program(name: str) -> str:
    """The path of a server's program."""
    found = shutil.which(name, path=_PLACES)
    assert found, f"{name} is not installed: `make servers` does that, or says how"
    return found


class DatabaseServer(RealServer):
    """A server of databases, whose processes are killed and stopped together."""

    def __init__(self, *options: str) -> None:
        super().__init__()
        self._options = options
        if os.getuid() == 0:
            shutil.chown(self.folder, "nobody", "nogroup")

    def _popen(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        """Run a program as an unprivileged user."""
        who = {"user": "nobody", "group": "nogroup", "extra_groups": []} if os.getuid() == 0 else {}
        with (self.folder / "log").open("ab") as log:
            return subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.folder, **who
            )  # fmt: skip

    def _spawn(self) -> None:
        if self._process is None:
            self._process = self._popen(self.command())

    def kill(self) -> None:
        if self._process is not None and self._process.poll() is None:
            stand_still(self._process.pid)  # it has no further children
            for child in self._children():
                with contextlib.suppress(ProcessLookupError):
                    _signal_and_wait(child, signal.SIGKILL, "Z")  # the next server needs its shared memory
        super().kill()

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        """Suspend all of the server's processes. Their connections stay open."""
        assert self._process is not None
        stand_still(self._process.pid)
        children = self._children()
        for child in children:
            stand_still(child)
        try:
            yield
        finally:
            for pid in [*children, self._process.pid]:
                os.kill(pid, signal.SIGCONT)

    def _children(self) -> list[int]:
        """Return the child pids. PostgreSQL has one child per connection."""
        assert self._process is not None
        pid = self._process.pid
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]

    def new_url(self) -> str:
        """The URL of a new database."""
        raise NotImplementedError


class Postgresql(DatabaseServer):
    """PostgreSQL. Its databases are schemas of one, which are made sooner. It survives a kill, and no loss of power."""

    def __init__(self, *options: str) -> None:
        super().__init__(*options)
        self.url = f"postgresql://test@/postgres?host={quote(str(self.folder), safe='')}"
        self._create_data()

    def _create_data(self) -> None:
        initdb = (program("initdb"), "-D", "data", "-U", "test", "-A", "trust", "-E", "UTF8", "--locale=C")
        assert self._popen([*initdb, "--no-sync"]).wait() == 0, (self.folder / "log").read_text()

    def command(self) -> Sequence[str]:
        settings = {
            "listen_addresses": "",
            "unix_socket_directories": self.folder,
            "max_prepared_transactions": 20,
            "shared_buffers": "16MB",
            "fsync": "off",
        }
        pairs = [f"--{name}={value}" for name, value in settings.items()]
        return (program("postgres"), "-D", "data", *pairs, *self._options)

    async def answers(self) -> bool:
        with contextlib.suppress(psycopg.OperationalError), psycopg.connect(self.url):
            return True
        return False

    def new_url(self) -> str:
        name = f"test_{next(_NAMES)}"
        with psycopg.connect(self.url, autocommit=True) as connection:
            connection.execute(f"CREATE SCHEMA {name}")
        return f"{self.url}&options=-csearch_path%3D{name}"


class Standby(Postgresql):
    """A streaming replica of a running server."""

    def __init__(self, primary: Postgresql) -> None:
        self._primary = primary
        super().__init__(*primary._options)

    def _create_data(self) -> None:
        backup = (program("pg_basebackup"), "-d", self._primary.url, "-D", "data", "-R", "-N", "-c", "fast")
        assert self._popen(backup).wait() == 0, (self.folder / "log").read_text()

    def take_address(self) -> None:
        """Receive the new connections of the killed primary, as after a change in DNS."""
        address = self._primary.folder / ".s.PGSQL.5432"
        address.unlink()
        address.symlink_to(self.folder / address.name)

    def promote(self) -> None:
        """Become the primary, and wait until writes are accepted."""
        with psycopg.connect(self.url, autocommit=True) as connection:
            assert connection.execute("SELECT pg_promote()").fetchone() == (True,)


class Mariadb(DatabaseServer):
    """MariaDB without tables of its own, so that it starts at once and lets everybody in."""

    def __init__(self, *options: str) -> None:
        super().__init__(*options)
        self._socket = self.folder / "socket"
        data = self.folder / "data"
        data.mkdir()
        if os.getuid() == 0:
            shutil.chown(data, "nobody", "nogroup")

    def command(self) -> Sequence[str]:
        return (
            program("mariadbd"),
            *(
                "--no-defaults",
                f"--datadir={self.folder}/data",
                f"--tmpdir={self.folder}",
                f"--socket={self._socket}",
                f"--pid-file={self.folder}/pid",
            ),
            *("--skip-networking", "--skip-grant-tables", "--skip-log-bin"),
            *("--innodb-buffer-pool-size=16M", "--innodb-log-file-size=8M"),
            *self._options,
        )

    def connect(self) -> pymysql.Connection:
        """Connect as the superuser."""
        return pymysql.connect(unix_socket=str(self._socket), user="test", autocommit=True)

    async def answers(self) -> bool:
        with socket.socket(socket.AF_UNIX) as probe, contextlib.suppress(OSError):
            probe.connect(str(self._socket))
            return True
        return False

    def new_url(self) -> str:
        name = f"test_{next(_NAMES)}"
        with self.connect() as connection, connection.cursor() as cursor:
            cursor.execute(f"CREATE DATABASE {name}")
        return f"mysql://test@/{name}?socket={quote(str(self._socket), safe='')}"


SERVERS = [pytest.param(name, marks=pytest.mark.integration) for name in ("postgresql", "mariadb")]
"""The names of the server fixtures, as test parameters."""
