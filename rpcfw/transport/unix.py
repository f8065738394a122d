"""Unix domain socket transport, built on the event loop's transports.

Listening removes a stale socket file, but fails if a running server is using the file. asyncio would replace the file
in both cases.
"""

import asyncio
import errno
import os
import socket
import stat
import sys
from contextlib import suppress

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, Origin, RpcError
from rpcfw.transport.acceptor import Acceptor, SocketListener
from rpcfw.transport.failure import unlistenable, unreachable
from rpcfw.transport.link import Link, Listener, ReceiverFactory
from rpcfw.transport.opening import open_link
from rpcfw.transport.own_servers import check_own_address

MAX_PATH_BYTES = 107 if sys.platform == "linux" else 103
"""Maximum length of a socket path: the size of sun_path without the terminating null byte. See unix(7)."""


class UnixTransport:
    """A transport for ``unix://`` endpoints, which connects processes on the same host.

    Example:
        ```python
        transports = {"unix": UnixTransport(mode=0o660)}
        server = rpcfw.serve(Shop(), listen="unix:///run/shop.sock", transports=transports)
        ```
    """

    def __init__(
        self, *, mode: int | None = None, backlog: int = 1024, connect_timeout_s: float = 3.0
    ) -> None:
        """Configure the transport.

        Args:
            mode: Permissions of the socket file, such as 0o660, or None to use the umask. They are applied before any
                client can connect. An octal ``mode=660`` in the endpoint URL takes precedence.
            backlog: Maximum number of connections waiting to be accepted.
            connect_timeout_s: Timeout for connecting.
        """
        self._mode = mode
        self._backlog = backlog
        self._connect_timeout_s = connect_timeout_s

    async def connect(self, endpoint: Endpoint, receiver: ReceiverFactory) -> Link:
        """Connect to the endpoint's socket file. Raises RpcError if the connection fails."""
        if sys.platform == "win32":
            raise RpcError(Code.INVALID_ARGUMENT, _on_windows(endpoint), origin=Origin.LOCAL, executed=False)
        if too_long := _too_long(endpoint):
            raise RpcError(Code.INVALID_ARGUMENT, too_long, origin=Origin.LOCAL, executed=False)
        loop = asyncio.get_running_loop()

        async def dial(factory: ReceiverFactory) -> None:
            await check_own_address(endpoint.path)
            await loop.create_unix_connection(factory, endpoint.path)

        link = await open_link(endpoint, self._connect_timeout_s, receiver, dial)
        if not link.get_extra_info("peername"):
            # Connecting to a Unix socket with a full backlog returns EAGAIN, which asyncio treats as success.
            link.abort()
            raise unreachable(endpoint, BlockingIOError(errno.EAGAIN, "the backlog is full"))
        return link

    async def listen(self, endpoint: Endpoint, receiver: ReceiverFactory) -> Listener:
        """Create the socket file and accept connections. Closing the listener removes the file."""
        if sys.platform == "win32":
            raise ValueError(_on_windows(endpoint))
        if too_long := _too_long(endpoint):
            raise OSError(errno.ENAMETOOLONG, too_long)
        mode = _mode(endpoint, self._mode)
        await _remove_stale_socket(endpoint)
        try:
            return await self._serve(endpoint, receiver, mode)
        except OSError as error:
            raise unlistenable(endpoint, error) from error

    async def _serve(self, endpoint: Endpoint, receiver: ReceiverFactory, mode: int | None) -> SocketListener:
        path = endpoint.path
        listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        file_id: tuple[int, int] | None = None
        try:
            listening.bind(path)
            # Connections are refused until listen() is called, so no client can connect before chmod.
            file_id = _file_id_of(path)
            if mode is not None:
                os.chmod(path, mode)
            listening.listen(self._backlog)
            acceptor = Acceptor(listening, receiver)
        except BaseException:
            if file_id is not None:
                _remove(path, file_id)
            listening.close()
            raise
        return SocketListener(endpoint, [acceptor], before_close=lambda: _remove(path, file_id))


async def _remove_stale_socket(endpoint: Endpoint) -> None:
    """Remove a stale socket file. Raises OSError if the path is in use."""
    path = endpoint.path
    try:
        found = os.stat(path)
        is_socket = stat.S_ISSOCK(found.st_mode)
        is_stale = is_socket and not await _is_listened_on(path)
        if is_stale:
            _remove(path, (found.st_dev, found.st_ino))
    except FileNotFoundError:
        return
    except OSError as error:
        raise unlistenable(endpoint, error) from error
    if not is_socket:
        check = "the existing file is not a socket: choose another path, or remove the file"
        raise unlistenable(endpoint, FileExistsError(errno.EEXIST, "not a socket"), check)
    if not is_stale:
        raise unlistenable(endpoint, OSError(errno.EADDRINUSE, "another server is listening on this socket"))


async def _is_listened_on(path: str) -> bool:
    try:
        link, _ = await asyncio.get_running_loop().create_unix_connection(asyncio.Protocol, path)
    except ConnectionRefusedError:
        return False
    link.abort()
    return True


def _on_windows(endpoint: Endpoint) -> str:
    return f"{endpoint.address}: Python has no Unix sockets on Windows; use tcp://127.0.0.1:PORT instead"


def _too_long(endpoint: Endpoint) -> str | None:
    size = len(os.fsencode(endpoint.path))
    if size <= MAX_PATH_BYTES:
        return None
    return (
        f"{endpoint.address}: a Unix socket path can have at most {MAX_PATH_BYTES} bytes, "
        f"got {size}; choose a shorter path, for example under /run or /tmp"
    )


def _mode(endpoint: Endpoint, default: int | None) -> int | None:
    label = endpoint.labels.get("mode")
    if label is None:
        return default
    try:
        mode = int(label, 8)
    except ValueError:
        mode = -1
    if not 0 <= mode <= 0o777:
        raise ValueError(f"{endpoint}: mode must be an octal file mode such as 660, got {label!r}")
    return mode


def _file_id_of(path: str) -> tuple[int, int]:
    found = os.stat(path)
    return found.st_dev, found.st_ino


def _remove(path: str, file_id: tuple[int, int]) -> None:
    """Remove the socket file, unless it has been replaced by a different file."""
    with suppress(FileNotFoundError):
        if _file_id_of(path) == file_id:
            os.unlink(path)
