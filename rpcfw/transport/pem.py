"""Diagnoses invalid PEM files, which OpenSSL's error messages do not explain."""

from __future__ import annotations

from pathlib import Path

from rpcfw._core.text.pem_files import pem_text

_BEGIN = "-----BEGIN "
_DER = b"\x30"
"""The first byte of binary certificates, keys and PKCS #12 files."""


def pem_problem(*paths: Path) -> str:
    """Describe the problem with the first invalid PEM file. Returns an empty string if no problem is found."""
    for path in paths:
        data = path.read_bytes()
        text = pem_text(data)
        if not text.strip():
            return f"{path} is empty"
        if data.startswith(_DER):
            return f"{path} is in a binary format (DER or PKCS #12); convert it to PEM with openssl"
        if not any(line.startswith(_BEGIN) for line in text.split("\n")):
            return f"{path} is not a PEM file: no line starts with {_BEGIN!r}"
    return ""
