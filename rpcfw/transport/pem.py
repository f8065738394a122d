"""Explains why a file is not PEM, since OpenSSL's errors do not."""

from __future__ import annotations

import json
from pathlib import Path

_BEGIN = b"-----BEGIN "
_DER = b"\x30"
"""The first byte of binary certificates, keys and PKCS #12 files."""


def pem_problem(*paths: Path) -> str:
    """What is wrong with the first of these files that is not PEM, and how to fix it; empty if nothing is found."""
    for path in paths:
        data = path.read_bytes()
        encoding = json.detect_encoding(data)
        if not data.strip():
            return f"{path} is empty"
        if data.startswith(_DER):
            return f"{path} is binary, DER or PKCS #12: convert it to PEM with openssl"
        if not encoding.startswith("utf-8"):
            return f"{path} is saved as {encoding.upper()}: save it as UTF-8"
        if _BEGIN not in data:
            return f"{path} has no line that begins with {_BEGIN.decode()}: it must be PEM"
        if b"\n" not in data:
            return f"{path} has lines that end as on old Macs: save it with the line ends of Unix"
    return ""
