"""MariaDB support, using PyMySQL."""

import contextlib
import re
import socket
import ssl
import time
import zlib
from collections.abc import Callable, Sequence
from typing import Any, cast
from urllib.parse import parse_qsl, unquote, urlsplit

import pymysql
from pymysql.constants import CLIENT, CR, ER, FIELD_TYPE
from pymysql.converters import conversions

import rpcfw
from examples.transactions.database.interface import Tables, Value, Xid
from examples.transactions.database.placeholders import effect, with_percents
from examples.transactions.database.server import (
    FORMAT,
    LOCK_TIMEOUT_S,
    TIMEOUT_S,
    Again,
    CommitUnknown,
    Gone,
    LockTimeout,
)

COLLATION = "utf8mb4_nopad_bin"
"""Other collations treat 'ada', 'Ada' and 'ada ' as the same key."""
SETTINGS = {
    "tx_isolation": "'SERIALIZABLE'",
    "innodb_lock_wait_timeout": f"{LOCK_TIMEOUT_S:.0f}",
    "lock_wait_timeout": f"{LOCK_TIMEOUT_S:.0f}",
}
_CONFLICTS = {ER.LOCK_DEADLOCK, ER.CHECKREAD}
_KILLED = 1927
_GONE = {0, CR.CR_SERVER_GONE_ERROR, CR.CR_SERVER_LOST, ER.SERVER_SHUTDOWN, _KILLED}
_BUSY = {CR.CR_CONN_HOST_ERROR, ER.CON_COUNT_ERROR, ER.TOO_MANY_USER_CONNECTIONS, ER.USER_LIMIT_REACHED}
"""Connection errors that are worth retrying."""


def _number(text: str) -> int | float:
    """Convert a DECIMAL so that sums of integers remain integers."""
    return float(text) if "." in text else int(text)


def _dial(path: str, host: str, port: int) -> socket.socket:
    if not path:
        return socket.create_connection((host, port), TIMEOUT_S)
    link = socket.socket(socket.AF_UNIX)
    link.settimeout(TIMEOUT_S)
    try:
        link.connect(path)
    except OSError:
        link.close()
        raise
    return link


class _Connection(pymysql.Connection):
    """A connection that uses TLS if available. As in PyMySQL, the certificate is only verified if `ca` is set."""

    def _create_ssl_ctx(self, sslp: Any) -> ssl.SSLContext:
        if sslp:
            return cast(ssl.SSLContext, super()._create_ssl_ctx(sslp))  # pyright: ignore[reportAttributeAccessIssue]
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # loading the system CAs would take 40 ms
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        return context


class MariadbSession:
    """A connection to MariaDB. See `Session`.

    Args:
        url: ``mysql://user:password@host:3306/database``, or ``mysql://user@/database?socket=/run/mysqld/mysqld.sock``.
            Add ``?ca=FILE`` to verify the server's certificate against that CA.
    """

    dialect = "mariadb"

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        options = dict(parse_qsl(parts.query))
        path, authority = options.get("socket", ""), options.get("ca")
        host, port, name = parts.hostname or "localhost", parts.port or 3306, unquote(parts.path[1:])
        self.server = f"MariaDB at {path or f'{host}:{port}'}, database {name!r}"
        self.waiting_since: float | None = None
        self._has_changed = self._is_in_transaction = False
        self._broken: Again | None = None
        self._xid: Xid | None = None
        self._format = zlib.crc32(name.encode()) >> 1
        self._link: socket.socket | None = None
        converters: Any = conversions | {FIELD_TYPE.DECIMAL: _number, FIELD_TYPE.NEWDECIMAL: _number}
        self._connection = _Connection(
            user=unquote(parts.username or ""),
            password=unquote(parts.password or ""),
            database=name,
            charset="utf8mb4",
            collation=COLLATION,
            sql_mode="ANSI_QUOTES,PIPES_AS_CONCAT,STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION",
            client_flag=CLIENT.FOUND_ROWS,
            read_timeout=TIMEOUT_S,
            autocommit=True,
            init_command="SET " + ", ".join(f"{name} = {value}" for name, value in SETTINGS.items()),
            conv=converters,
            ssl_ca=authority,
            ssl_verify_cert=bool(authority) or None,
            ssl_verify_identity=bool(authority),
            defer_connect=True,
        )
        try:
            link = _dial(path, host, port)
            self._link = link.dup()  # a second handle to the socket, for `abort`
            self._connection.connect(link)
        except (OSError, pymysql.Error) as error:
            self.close()
            message = f"{self.server} cannot be reached: {error}"
            if isinstance(error, OSError) or error.args[0] in _GONE | _BUSY:
                raise Gone(message) from error
            message += "; correct the URL, or create the database or user"
            raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, message) from error

    @property
    def is_open(self) -> bool:
        return bool(self._connection.open)

    def create(self, schema: Sequence[str]) -> None:
        for statement in schema:
            if re.fullmatch(r"(?is)\s*CREATE\s+TABLE.*\)", statement := statement.rstrip("; \n")):
                statement = re.sub(r"\bTEXT\b", "LONGTEXT", statement)  # TEXT is limited to 64 KiB
                statement += f" ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE {COLLATION}"
            self._ask(statement)

    def begin(self, *, is_serializable: bool) -> None:
        self._has_changed, self._broken = False, None
        if not is_serializable:
            self._ask("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        self._ask("START TRANSACTION")
        self._is_in_transaction = True

    def isolate(self) -> None:
        self.rollback()  # the isolation level cannot change within a transaction
        self.begin(is_serializable=True)

    def commit(self) -> None:
        try:
            self._ask("COMMIT")
        except Gone as error:
            if self._has_changed:
                raise CommitUnknown(self.server) from error
            raise
        self._is_in_transaction = False

    def rollback(self) -> None:
        xid, self._xid, self._broken = self._xid, None, None
        if xid:
            with contextlib.suppress(pymysql.Error, Again):
                self._ask(f"XA END {self._name(xid)}")
            self._broken = None
            try:
                self._ask(f"XA ROLLBACK {self._name(xid)}")
            except pymysql.Error, Again:
                self.close()  # closing also rolls back, after a short delay
        if self._is_in_transaction:
            self._is_in_transaction = False
            with contextlib.suppress(pymysql.Error, Again):
                self._ask("ROLLBACK")

    def prepare[T](self, xid: Xid, work: Callable[[Tables], T]) -> T:
        self._ask(f"XA START {self._name(xid)}")
        self._xid = xid
        result = work(self)
        self._ask(f"XA END {self._name(xid)}")
        try:
            self._ask(f"XA PREPARE {self._name(xid)}")
        except Gone as error:
            raise CommitUnknown(self.server, "XA PREPARE") from error
        self._xid = None
        self.close()  # no other connection can finish the transaction while this one is open
        return result

    def finish(self, xid: Xid, *, commit: bool) -> bool:
        try:
            self._ask(f"XA {'COMMIT' if commit else 'ROLLBACK'} {self._name(xid)}")
        except pymysql.Error as error:
            if error.args[0] == ER.XA_RBROLLBACK and not commit:
                return True  # the server returns this error for a branch that made no changes
            if error.args[0] != ER.XAER_NOTA:
                raise
            if xid not in self.prepared(FORMAT):
                return False
            raise Again(
                f"{self.server} has {xid.gid} prepared, on a connection that is still open: finish it there, or "
                "close the connection with KILL (SHOW PROCESSLIST shows its ID)"
            ) from error
        return True

    def prepared(self, *other_formats: int) -> set[Xid]:
        found = set()
        for format, length, _, data in self._ask("XA RECOVER").fetchall():  # of the whole server
            if format in {self._format, *other_formats}:
                both = data.decode() if isinstance(data, bytes) else data
                found.add(Xid(both[:length], both[length:]))
        return found

    def _name(self, xid: Xid) -> str:
        return f"X'{xid.gid.encode().hex()}', X'{xid.branch.encode().hex()}', {self._format}"

    def abort(self) -> None:
        if self._link:
            with contextlib.suppress(OSError):
                self._link.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        if self._link:
            self._link.close()
        with contextlib.suppress(pymysql.Error):
            self._connection.close()

    def run(self, statement: str, *values: Value) -> int:
        self._has_changed = True
        return int(self._ask(statement, values).rowcount)

    def rows(self, query: str, *values: Value) -> list[tuple[Any, ...]]:
        self._has_changed |= bool(effect(query))
        return list(self._ask(query, values).fetchall())

    def add(self, table: str, **columns: Value) -> bool:
        names, places = ", ".join(columns), ", ".join("?" * len(columns))
        try:
            self.run(f"INSERT INTO {table} ({names}) VALUES ({places})", *columns.values())
        except pymysql.IntegrityError as error:
            code, message = error.args  # InnoDB checks the primary key first
            key = f"SHOW KEYS FROM {table} WHERE Key_name = 'PRIMARY'"
            if code != ER.DUP_ENTRY or (not message.endswith("'PRIMARY'") and self.rows(key)):
                raise
            return False
        return True

    def _ask(self, statement: str, values: Sequence[Value] = ()) -> Any:
        if self._broken:  # the caller is unaware that the transaction was rolled back
            raise self._broken
        self.waiting_since = time.monotonic()
        try:
            cursor = self._connection.cursor()
            cursor.execute(with_percents(statement, escapes_backslashes=True), tuple(values))
            return cursor
        except pymysql.Error as error:
            code = error.args[0] if error.args else 0
            if code == ER.LOCK_WAIT_TIMEOUT:
                raise LockTimeout(self.server) from error
            if code in _CONFLICTS:
                self._broken = Again(
                    f"{self.server} has too many transactions competing for the same rows: {error}"
                )
            elif code in _GONE:
                self._broken = Gone(f"{self.server} disconnected or did not respond in time: {error}")
            else:
                raise
            raise self._broken from error
        finally:
            self.waiting_since = None
