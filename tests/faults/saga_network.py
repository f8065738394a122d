"""A real pgbouncer, and a proxy that can make a database connection go silent. Both listen on Unix sockets."""

import asyncio
import contextlib
from collections import Counter
from urllib.parse import quote

import psycopg
from psycopg.rows import dict_row

from tests.examples.transactions.database_servers import DatabaseServer, program

_SOCKET = ".s.PGSQL.5432"


def url_of(server, database):
    """Return the URL of a database on PostgreSQL, pgbouncer or a proxy."""
    return f"postgresql://test@/{database}?host={quote(str(server.folder), safe='')}"


class Pgbouncer(DatabaseServer):
    """pgbouncer in transaction mode, with `pool_size` server connections for each database."""

    def __init__(self, postgresql, pool_size):
        super().__init__()
        settings = {
            "unix_socket_dir": self.folder,
            "listen_port": 5432,  # without `listen_addr`, this only names the socket
            "auth_type": "any",
            "pool_mode": "transaction",
            "default_pool_size": pool_size,
            "max_client_conn": 400,
            "server_login_retry": 0.2,
        }
        lines = ["[databases]", f"* = host={postgresql.folder} user=test", "[pgbouncer]"]
        lines += [f"{name} = {value}" for name, value in settings.items()]
        (self.folder / "pgbouncer.ini").write_text("\n".join(lines) + "\n")

    def command(self):
        return program("pgbouncer"), "pgbouncer.ini"

    async def answers(self):
        with contextlib.suppress(psycopg.OperationalError):
            return bool(self._show("VERSION"))
        return False

    def transactions(self, database):
        """Return the number of transactions that pgbouncer has forwarded to a database."""
        return sum(int(row["total_xact_count"]) for row in self._show("STATS") if row["database"] == database)

    def _show(self, subject):
        with psycopg.connect(url_of(self, "pgbouncer"), autocommit=True, row_factory=dict_row) as console:
            return console.execute(f"SHOW {subject}").fetchall()


class Proxy:
    """Forwards the database connections of one process.

    It recognizes a connection by the data that it carries, so it does not depend on the library's SQL.

    Attributes:
        target: The server for new connections.
        seen: How often each of the `watched` byte strings has been forwarded.
        triggers: The next connection that carries one of these byte strings removes it from the set, and goes silent.
            It forwards nothing from that string on, and neither side learns if the other one closes it.
    """

    def __init__(self, folder, watched, triggers):
        self.folder, self.target, self.triggers, self.seen = folder, None, triggers, Counter()
        self._watched, self._tasks = watched, set()

    async def __aenter__(self):
        self.folder.mkdir()
        self._server = await asyncio.start_unix_server(self._accept, self.folder / _SOCKET)
        return self

    async def __aexit__(self, *error):
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, reader, writer):
        self._tasks.add(task := asyncio.create_task(self._serve(reader, writer)))
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, requests, client):
        is_silent = False

        async def forward(reader, writer):
            nonlocal is_silent
            with contextlib.suppress(OSError):
                while (data := await reader.read(1 << 16)) and not is_silent:
                    if matches := {each for each in self.triggers if each in data}:
                        self.triggers -= matches
                        writer.write(data[: data.index(min(matches))])
                        is_silent = True
                        break
                    self.seen.update(each for each in self._watched if each in data)
                    writer.write(data)
            if is_silent:
                await asyncio.Future()
            writer.close()

        with contextlib.closing(client), contextlib.suppress(OSError):
            replies, server = await asyncio.open_unix_connection(self.target.folder / _SOCKET)
            with contextlib.closing(server):
                await asyncio.gather(forward(requests, server), forward(replies, client))
