"""Subclasses of `ssl.SSLObject` that work around problems with TLS alerts."""

from __future__ import annotations

import contextlib
import ssl

from rpcfw._core.text.logs import get_logger

_log = get_logger("rpcfw.transport")


class TlsObject(ssl.SSLObject):
    """An SSL object that prevents its errors from affecting other connections.

    OpenSSL has one error queue per thread. An alert received during shutdown stays in the queue and would break the
    next connection that reads. Python clears the queue when it raises an error, so `unwrap` deliberately triggers an
    error.
    """

    def unwrap(self) -> None:
        """Shut down TLS and clear OpenSSL's error queue."""
        super().unwrap()
        with contextlib.suppress(ssl.SSLError):
            self.write(b"")  # fails because TLS is shut down


class AlertingHandshake(TlsObject):
    """A server-side SSL object that sends the client an alert when the handshake fails.

    Event loops close the socket before the alert is sent, so a client with a rejected certificate would only see a
    closed connection. To avoid that, the first failure is raised as a request for more input, which makes the loop
    flush the alert. The client then disconnects, or the handshake times out. OpenSSL creates no alert for a peer that
    does not speak TLS, so that peer is sent a protocol version alert to keep it from waiting.
    """

    outgoing: ssl.MemoryBIO | None = None
    """The data that the handshake sends to the peer."""
    _failure: ssl.SSLError | None = None

    def do_handshake(self) -> None:
        """Advance the TLS handshake. If it fails, let the event loop send the TLS alert before closing the socket."""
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
            raise ssl.SSLWantReadError(
                ssl.SSL_ERROR_WANT_READ, "waiting for the TLS alert to be sent"
            ) from error


_WRONG_VERSION = b"\x15\x03\x01\x00\x02\x02\x46"
"""A TLS record with the fatal alert protocol_version (RFC 8446, section 6)."""
