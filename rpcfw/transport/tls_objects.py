"""The TLS state of one connection, where that of Python's `ssl` needs help with alerts."""

from __future__ import annotations

import contextlib
import ssl

from rpcfw._core.text.logs import get_logger

_log = get_logger("rpcfw.transport")


class TlsObject(ssl.SSLObject):
    """Keeps the errors of its connection from the others.

    OpenSSL has one queue of errors for each thread. An alert that comes while a connection is being closed stays there,
    and would end whichever connection reads next. Python empties the queue when it raises an error.
    """

    def unwrap(self) -> None:
        """End TLS in an orderly way."""
        super().unwrap()
        with contextlib.suppress(ssl.SSLError):
            self.write(b"")  # fails, as TLS has ended


class AlertingHandshake(TlsObject):
    """A server's side of a handshake that sends the client the reason of a failure.

    The loops close at once after a failure, before the alert is sent, so a client with a refused certificate would only
    see a closed connection. Therefore the first failure asks for more input, which makes the loop send the alert. Then
    the client closes, or the handshake times out. For a peer that does not speak TLS, OpenSSL makes no alert; it gets
    the one for a wrong version, or it would wait.
    """

    outgoing: ssl.MemoryBIO | None = None
    """The data that the handshake sends to the peer."""
    _failure: ssl.SSLError | None = None

    def do_handshake(self) -> None:
        """Continue the handshake."""
        if self._failure is not None:
            raise self._failure
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError, ssl.SSLSyscallError):
            raise
        except ssl.SSLError as error:
            self._failure = error
            if self.outgoing is not None and not self.outgoing.pending:
                self.outgoing.write(_WRONG_VERSION)
            _log.info("a TLS handshake failed: %s", error)
            raise ssl.SSLWantReadError(ssl.SSL_ERROR_WANT_READ, "the alert goes out first") from error


_WRONG_VERSION = b"\x15\x03\x01\x00\x02\x02\x46"
"""A TLS record with the fatal alert protocol_version (RFC 8446, section 6)."""
