"""PEM files: encodings, errors and detection of replaced files."""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest
import trustme

from rpcfw.registry.redis import RedisRegistry
from rpcfw.registry.store_connection import tls_context
from rpcfw.transport import TlsConfig
from rpcfw.transport.certificates import FollowingContext
from rpcfw.transport.x509 import is_own_root

Save = Callable[[bytes], bytes]
FORMS: dict[str, Save] = {
    "as it is": bytes,
    "with a byte-order mark": lambda pem: b"\xef\xbb\xbf" + pem,
    "with the line ends of Windows": lambda pem: pem.replace(b"\n", b"\r\n"),
    "with a comment in Latin-1": lambda pem: b"# M\xfcller\n" + pem,
    "with text around it": lambda pem: b"\n subject: CN=x\n\n" + pem + b"\n\n",
}
UNREADABLE = (
    "has no readable '-----BEGIN' line; OpenSSL cannot read UTF-16, CR line endings or a byte order mark "
    "inside a file, so save it as UTF-8 with LF line endings"
)
BROKEN: list[tuple[Save, str]] = [
    (
        lambda pem: ssl.PEM_cert_to_DER_cert(pem.decode()),
        "is in a binary format (DER or PKCS #12); convert it to PEM with openssl",
    ),
    (lambda pem: b"\n", "is empty"),
    (lambda pem: pem.decode().encode("utf-16"), UNREADABLE),
    (lambda pem: pem.replace(b"\n", b"\r"), UNREADABLE),
    (lambda pem: b"# roots\n\xef\xbb\xbf" + pem, UNREADABLE),
    (lambda pem: b"subject: CN=x\n", UNREADABLE),
]


@pytest.mark.parametrize("form", FORMS)
def test_roots_are_read_however_they_are_saved(tmp_path: Path, form: str) -> None:
    path = tmp_path / "ca.pem"
    path.write_bytes(FORMS[form](trustme.CA().cert_pem.bytes()))
    assert len(FollowingContext(TlsConfig(ca=path), "client").follow().get_ca_certs()) == 1


@pytest.mark.parametrize("form", FORMS)
def test_certificates_and_keys_are_read_however_they_are_saved(tmp_path: Path, form: str) -> None:
    authority, certificate, key = trustme.CA(), tmp_path / "cert.pem", tmp_path / "key.pem"
    certificate.write_bytes(FORMS[form](authority.cert_pem.bytes()))
    key.write_bytes(FORMS[form](authority.private_key_pem.bytes()))
    FollowingContext(TlsConfig(certificate=certificate, key=key), "server")
    assert is_own_root(certificate)
    options = {"ca": str(certificate), "cert": str(certificate), "key": str(key)}
    assert len(tls_context("etcd://127.0.0.1", options).get_ca_certs()) == 1


@pytest.mark.parametrize(("save", "cause"), BROKEN)
def test_an_invalid_pem_file_is_reported_with_the_cause(tmp_path: Path, save: Save, cause: str) -> None:
    path = tmp_path / "x.pem"
    path.write_bytes(save(trustme.CA().cert_pem.bytes()))
    for config, side in ((TlsConfig(ca=path), "client"), (TlsConfig(certificate=path), "server")):
        with pytest.raises(OSError, match="failed to load") as caught:
            FollowingContext(config, side)
        assert f"{path} {cause}" in str(caught.value)
    for option in ("ca", "cert"):
        with pytest.raises(ValueError, match=re.escape(f"{path} {cause}")):
            RedisRegistry.from_url(f"rediss://127.0.0.1?{option}={path}")


def test_roots_replaced_with_the_same_size_and_time_are_noticed(tmp_path: Path) -> None:
    path = tmp_path / "ca.pem"
    pems = [trustme.CA(organization_name=name).cert_pem.bytes() for name in ("one", "two")]
    size = max(map(len, pems))
    shown = []
    path.write_bytes(pems[0].ljust(size, b"\n"))
    os.utime(path, ns=(0, 0))
    context = FollowingContext(TlsConfig(ca=path), "client")
    shown.append(context.follow().get_ca_certs()[0]["subject"])
    path.write_bytes(pems[1].ljust(size, b"\n"))
    os.utime(path, ns=(0, 0))
    shown.append(context.follow().get_ca_certs()[0]["subject"])
    assert ["one" in str(shown[0]), "two" in str(shown[1])] == [True, True]
