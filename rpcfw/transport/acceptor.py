"""Accepts connections on listening sockets and handles file descriptor exhaustion.

The event loops' own servers behave badly when descriptors run out: asyncio logs thousands of lines per second, and
uvloop silently closes connections. On Windows, asyncio stops listening if a client resets its connection early.
"""

import asyncio
import contextlib
import errno
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Any

from rpcfw._core.endpoint import Endpoint
from rpcfw._core.text.logs import get_logger
from rpcfw.transport.descriptors import is_among_last
from rpcfw.transport.forks import close_on_fork
from rpcfw.transport.link import ReceiverFactory, accepted_from
from rpcfw.transport.own_servers import OwnServer

logger = get_logger("rpcfw")

_PER_TURN = 64
"""Maximum number of connections to accept per event loop iteration."""
_PAUSE_S = 0.1
"""Delay after `accept` fails, usually for lack of file descriptors. Clients wait in the backlog meanwhile."""
_WARNING_INTERVAL_S = 60.0


class Acceptor:
    """Accepts connections on a listening socket. The acceptor owns the socket and closes it when stopped.

    Args:
        listening: The listening socket.
        receiver: Creates the receiver for each connection.
        tls: The TLS context, or None for plain TCP.
        handshake_timeout_s: Timeout for a client's TLS handshake.
    """

    def __init__(
        self,
        listening: socket.socket,
        receiver: ReceiverFactory,
        tls: ssl.SSLContext | None = None,
        handshake_timeout_s: float | None = None,
    ) -> None:
        listening.setblocking(False)
        self._loop = asyncio.get_running_loop()
        close_on_fork(listening, self._loop)
        self._own_server = OwnServer(listening)
        self._listening = listening
        self._receiver = receiver
        self._tls = tls
        self._handshake_timeout_s = handshake_timeout_s
        self._opening: set[asyncio.Task[None]] = set()
        self._paused: asyncio.TimerHandle | None = None
        # The pending `sock_accept` on Windows. It stays None on event loops that support `add_reader`.
        self._accepting: asyncio.Task[tuple[socket.socket, Any]] | None = None
        self._warned_at: float | None = None
        self._resume()

    @property
    def port(self) -> int:
        """The local port of the listening socket."""
        port: int = self._listening.getsockname()[1]
        return port

    def close(self) -> None:
        """Stop accepting connections. Existing connections stay open."""
        if self._listening.fileno() < 0:
            return
        if self._paused is not None:
            self._paused.cancel()
        if self._accepting is None:
            self._loop.remove_reader(self._listening)
        else:
            self._accepting.cancel()
        self._listening.close()

    def _resume(self) -> None:
        self._paused = None
        try:
            self._loop.add_reader(self._listening, self._accept)
        except NotImplementedError:  # the default loop of Windows
            self._accepting = self._loop.create_task(self._loop.sock_accept(self._listening))
            self._accepting.add_done_callback(self._accepted)

    def _accepted(self, accepting: asyncio.Task[tuple[socket.socket, Any]]) -> None:
        link = None if accepting.cancelled() or accepting.exception() else accepting.result()[0]
        if self._listening.fileno() < 0:
            if link is not None:
                link.close()
        elif link is None:
            self._paused = self._loop.call_later(_PAUSE_S, self._resume)
        else:
            # asyncio normally sets TCP_NODELAY, but does not recognize a socket from `sock_accept` on Windows as TCP.
            with contextlib.suppress(OSError):
                link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._start_opening(link)
            self._resume()

    def _accept(self) -> None:
        for _ in range(_PER_TURN):
            try:
                link, _ = self._listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                advice = (
                    "; raise `ulimit -n`, or reduce the number of clients"
                    if error.errno == errno.EMFILE
                    else ""
                )
                self._warn(f"cannot accept connections: {error.strerror}{advice}")
                self._loop.remove_reader(self._listening)
                self._paused = self._loop.call_later(_PAUSE_S, self._resume)
                return
            scarce = is_among_last(link.fileno())
            if scarce and self._tls is not None:  # a handshake would occupy the descriptor for too long
                self._warn("rejecting new connections: this process is running out of file descriptors")
                link.close()
                continue
            self._start_opening(link)
            if scarce:  # let the receiver reject this connection before accepting the next
                return

    def _start_opening(self, link: socket.socket) -> None:
        link.setblocking(False)
        close_on_fork(link, self._loop)
        opening = self._loop.create_task(self._open(link))
        self._opening.add(opening)
        opening.add_done_callback(self._opening.discard)

    async def _open(self, link: socket.socket) -> None:
        if self._tls is not None:
            with contextlib.suppress(OSError):
                accepted_from.set(link.getpeername())
        try:
            await self._loop.connect_accepted_socket(
                self._receiver, link, ssl=self._tls, ssl_handshake_timeout=self._handshake_timeout_s
            )
        except OSError:  # the client disconnected or failed the handshake; asyncio and uvloop ignore this too
            link.close()

    def _warn(self, what: str) -> None:
        now = self._loop.time()
        if self._warned_at is None or now - self._warned_at >= _WARNING_INTERVAL_S:
            self._warned_at = now
            logger.warning(what)


class SocketListener:
    """Accepts connections for an endpoint, with one listening socket for each address that its host resolves to."""

    def __init__(
        self,
        endpoint: Endpoint,
        servers: Sequence[Acceptor | asyncio.Server],
        before_close: Callable[[], None] | None = None,
    ) -> None:
        """Wrap the listening servers. `before_close` runs once before they close, to remove a Unix socket file."""
        self.endpoint = endpoint
        self._servers = servers
        self._before_close = before_close
        self._closed = asyncio.Event()

    def close(self) -> None:
        """Stop accepting connections. Existing connections stay open."""
        if self._closed.is_set():
            return
        self._closed.set()
        if self._before_close is not None:
            self._before_close()
        for server in self._servers:
            server.close()

    async def wait_closed(self) -> None:
        """Wait until the listener is closed and its address is released."""
        # Not Server.wait_closed(), which also waits for all links.
        await self._closed.wait()
        await asyncio.sleep(0)  # uvloop frees the descriptor in its next iteration
