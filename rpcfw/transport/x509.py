"""Reads validity dates and names from a certificate file.

The standard library exposes these only for a connected peer. Only the required fields are parsed (RFC 5280, section
4.1).
"""

import datetime
import ssl
from pathlib import Path

_BEGIN, _END = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"
# The DER tags of a certificate's optional version field, and of a time with a two-digit year.
_VERSION, _UTC_TIME = 0xA0, 0x17


def invalid_now(certificate: Path) -> str | None:
    """Return a message if the first certificate in a PEM file has expired or is not yet valid.

    Returns None if the certificate is valid or cannot be parsed.
    """
    now = datetime.datetime.now(datetime.UTC)
    try:
        _, validity, _ = _names_and_validity(certificate)
        start_tag, start, validity = _element(validity)
        end_tag, end, _ = _element(validity)
        begins, ends = _time(start_tag, start), _time(end_tag, end)
    except OSError, ValueError, IndexError:
        return None
    if now >= ends:
        return f"the certificate {certificate} expired on {ends:%Y-%m-%d %H:%M} UTC"
    if now < begins:
        return f"the certificate {certificate} is not valid before {begins:%Y-%m-%d %H:%M} UTC"
    return None


def is_own_root(certificate: Path) -> bool:
    """Return whether the first certificate in a PEM file is self-signed.

    `rpcfw run` then suggests the certificate as the client's CA. Only the names are compared, not the signature.
    """
    try:
        issuer, _, subject = _names_and_validity(certificate)
    except OSError, ValueError, IndexError:
        return False
    return issuer == subject


def _names_and_validity(certificate: Path) -> tuple[bytes, bytes, bytes]:
    """Return a certificate's issuer, validity period and subject.

    Raises OSError, ValueError or IndexError if the file is invalid.
    """
    text = certificate.read_text("ascii", errors="ignore")  # like OpenSSL, allow any text around the blocks
    der = ssl.PEM_cert_to_DER_cert(text[text.index(_BEGIN) : text.index(_END) + len(_END)])
    _, whole, _ = _element(der)
    _, rest, _ = _element(whole)  # the signed part, TBSCertificate
    tag, _, after = _element(rest)
    if tag == _VERSION:
        rest = after
    _, _, rest = _element(rest)  # the serial number
    _, _, rest = _element(rest)  # the signature's algorithm
    _, issuer, rest = _element(rest)
    _, validity, rest = _element(rest)
    _, subject, _ = _element(rest)
    return issuer, validity, subject


def _element(data: bytes) -> tuple[int, bytes, bytes]:
    """Parse the first DER element and return its tag, its content and the remaining data."""
    size = data[1]
    start = 2
    if size >= 0x80:  # the long form, in which the low bits count the bytes that hold the size
        start += size - 0x80
        size = int.from_bytes(data[2:start], "big")
    return data[0], data[start : start + size], data[start + size :]


def _time(tag: int, content: bytes) -> datetime.datetime:
    text = content.decode("ascii")
    if tag == _UTC_TIME:  # UTCTime has a two-digit year, covering 1950 to 2049
        text = ("19" if text[:2] >= "50" else "20") + text
    return datetime.datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=datetime.UTC)
