"""Reads PEM files in any encoding that `text_input` supports, and passes them to OpenSSL, which reads only ASCII."""

from __future__ import annotations

import codecs
import contextlib
import os
import ssl
import tempfile
from collections.abc import Iterator
from pathlib import Path

from rpcfw._core.text.text_input import TextError, text_of


def pem_text(data: bytes) -> str:
    """Decode a PEM file. Comments around the blocks may be in a legacy encoding."""
    try:
        text = text_of(data)
    except TextError:
        return data.decode("latin-1")
    return text.replace("\N{BYTE ORDER MARK}", "")  # concatenated files have several


@contextlib.contextmanager
def for_openssl(path: Path | str) -> Iterator[str]:
    """Yield a path from which OpenSSL can read a PEM file: the original path, or that of a temporary decoded copy.

    On Linux the copy is in memory, so that a private key is not written to disk.
    """
    # A pipe can be read only once, so leave it for OpenSSL. Empty data selects the original path below.
    data = Path(path).read_bytes() if os.path.isfile(path) else b""
    decoded = pem_text(data).encode()
    # For a UTF-8 file, decoding only removes the byte order mark and normalizes the line endings.
    is_utf8 = decoded == data.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n")
    is_legacy_encoding = decoded == data.decode("latin-1").encode()
    if is_utf8 or is_legacy_encoding:  # the PEM blocks are already ASCII
        yield os.fspath(path)
    elif hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("pem"), "wb", buffering=0) as memory:
            memory.write(decoded)
            yield f"/proc/self/fd/{memory.fileno()}"
    else:
        with tempfile.TemporaryDirectory() as folder:  # only this user can read it
            copy = Path(folder, "decoded.pem")
            copy.write_bytes(decoded)
            yield str(copy)


def client_context(ca: str | os.PathLike[str] | None = None) -> ssl.SSLContext:
    """Return an SSL context for a client that trusts the certificates in a PEM file, or the system's by default.

    TLS connections, registries, configuration stores and JWKS downloads do not use `ssl.VERIFY_X509_STRICT`, the
    default since Python 3.13, unless the user passes an `SSLContext`.
    """
    with for_openssl(os.fspath(ca or "")) as roots:
        context = ssl.create_default_context(cafile=roots or None)
    # Python 3.13 sets this flag. It rejects private CAs that tls:// accepts, such as those without `keyUsage`.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if ca:
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # trust an intermediate CA without its root
    return context
