"""Lets the clients of a process share an SSL context, if a new one would trust exactly the same certificates.

Loading the system's root certificates takes longer than a handshake. Only share contexts without a certificate of their
own, so that no identity is shared and no private key outlives its client. A client's context resumes no sessions.
"""

import contextlib
import os
import ssl
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

_MAX_CONTEXTS = 16


class _Loaded(NamedTuple):
    context: ssl.SSLContext
    roots: bytes  # the content of the CA file, because a quick rewrite may not change its timestamps
    counts: dict[str, int]


_loaded: dict[object, _Loaded] = {}


def shared_context(ca: Path | None, alpn: str, build: Callable[[], ssl.SSLContext]) -> ssl.SSLContext:
    """Return an earlier context for a CA file, or for the system's roots if `ca` is None. Otherwise call `build`."""
    key = ca, alpn, os.environ.get("SSL_CERT_DIR")
    roots = _read_roots(ca)
    known = _loaded.get(key)
    # OpenSSL adds certificates from the system's directory during handshakes, and keeps them if they are deleted there.
    if known is not None and known.roots == roots and known.context.cert_store_stats() == known.counts:
        return known.context
    context = build()
    if roots is not None and roots == _read_roots(ca):  # the file may have changed while it was loaded
        if len(_loaded) >= _MAX_CONTEXTS:
            _loaded.clear()
        # The truststore package can replace `ssl.SSLContext` with a class that cannot count its certificates.
        with contextlib.suppress(NotImplementedError):
            _loaded[key] = _Loaded(context, roots, context.cert_store_stats())
    return context


def _read_roots(ca: Path | None) -> bytes | None:
    """Return the content of the CA file, or None if the roots are not in a file that can be read repeatedly."""
    if ca is None and sys.platform == "win32":
        return None
    path = ca or ssl.get_default_verify_paths().cafile
    try:
        return Path(path).read_bytes() if path and os.path.isfile(path) else None
    except OSError:
        return None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_loaded.clear)  # another thread may have held a context's lock
