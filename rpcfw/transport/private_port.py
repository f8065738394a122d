"""Connects a child process to its parent on Windows, where Python has no Unix sockets and no `pass_fds`.

Any local user can connect to a loopback port, so the child first sends a secret that is part of the address.
"""

import asyncio
import contextlib
import secrets
import socket
from typing import Any

_SECRET_TIMEOUT_S = 10.0


class PrivatePort:
    """A loopback port for one connection.

    Attributes:
        address: The port and its secret, to pass to `connect_to_parent`.
    """

    def __init__(self) -> None:
        self._listening = socket.create_server(("127.0.0.1", 0))
        self._listening.setblocking(False)
        self.address = f"{self._listening.getsockname()[1]}/{secrets.token_hex(16)}"

    async def accept(self, ended: asyncio.Future[Any]) -> socket.socket | None:
        """Return the child's non-blocking connection, or None if `ended` completes first."""
        accepting = asyncio.create_task(self._accept_with_secret())
        try:
            await asyncio.wait([accepting, ended], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            if accepting.done() and not accepting.cancelled():
                accepting.result().close()
            raise
        finally:
            if accepting.cancel():
                await asyncio.wait([accepting])
        return None if accepting.cancelled() else accepting.result()

    async def _accept_with_secret(self) -> socket.socket:
        loop = asyncio.get_running_loop()
        secret = self.address.encode()
        while True:
            connection, _ = await loop.sock_accept(self._listening)
            with contextlib.ExitStack() as opened, contextlib.suppress(OSError):
                opened.enter_context(connection).setblocking(False)
                received = b""
                async with asyncio.timeout(_SECRET_TIMEOUT_S):
                    while len(received) < len(secret):
                        if not (part := await loop.sock_recv(connection, len(secret) - len(received))):
                            break
                        received += part
                if secrets.compare_digest(received, secret):
                    # Keep this connection open. The stack closes any that sends a wrong secret or times out.
                    opened.pop_all()
                    return connection

    def close(self) -> None:
        """Stop listening. An accepted connection stays open."""
        self._listening.close()


def connect_to_parent(address: str) -> socket.socket:
    """Return a blocking connection to a `PrivatePort`."""
    # `timeout=None` overrides any timeout that the application has set with `socket.setdefaulttimeout`.
    connection = socket.create_connection(("127.0.0.1", int(address.partition("/")[0])), timeout=None)
    connection.sendall(address.encode())
    return connection
