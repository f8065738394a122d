"""New clients share an SSL context only if one of their own would trust the same certificates."""

import os
import ssl
import sys
import warnings
from hashlib import sha1

import pytest
import trustme

from rpcfw.transport import TlsConfig, certificates, shared_contexts
from rpcfw.transport.certificates import CertificateFiles, FollowingContext
from tests.transport.test_trust import shake_hands


def context_of_new_client(config, alpn=""):
    return CertificateFiles(config, "client", alpn).follow()


@pytest.fixture
def server(both_sides):
    return FollowingContext(TlsConfig(both_sides.certificate, both_sides.key), "server")


@pytest.fixture
def roots(authority, tmp_path):
    authority.cert_pem.write_to_path(tmp_path / "roots.pem")
    return tmp_path / "roots.pem"


@pytest.fixture(params=["ca"] if sys.platform == "win32" else ["ca", "system"])
def trusting(request, roots, monkeypatch):
    """Settings that trust `roots`, as a CA file or as the system's file."""
    if request.param == "ca":
        return TlsConfig(ca=roots)
    monkeypatch.setenv("SSL_CERT_FILE", str(roots))
    return TlsConfig()


def distrust(roots):
    trustme.CA().cert_pem.write_to_path(roots)


def test_clients_with_the_same_roots_share_a_context_but_no_session(trusting, server):
    first, second = context_of_new_client(trusting), context_of_new_client(trusting)
    assert first is second
    shake_hands(first, server)
    assert not shake_hands(second, server)[0].session_reused
    assert context_of_new_client(trusting, "h2") is not first


def test_a_client_with_a_certificate_has_a_context_of_its_own(both_sides):
    anonymous = context_of_new_client(TlsConfig(ca=both_sides.ca))
    first, second = context_of_new_client(both_sides), context_of_new_client(both_sides)
    assert len({anonymous, first, second}) == 3


def test_a_new_client_uses_changed_roots(trusting, roots, server):
    shake_hands(context_of_new_client(trusting), server)
    distrust(roots)
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(context_of_new_client(trusting), server)


def test_a_new_client_fails_if_its_ca_file_is_invalid_or_missing(roots):
    context_of_new_client(TlsConfig(ca=roots))
    roots.write_text("nothing")
    with pytest.raises(OSError, match="failed to load CA certificates"):
        context_of_new_client(TlsConfig(ca=roots))
    roots.unlink()
    with pytest.raises(OSError, match="cannot read"):
        context_of_new_client(TlsConfig(ca=roots))


def test_roots_that_change_while_they_are_loaded_are_not_shared(authority, roots, server, monkeypatch):
    load_roots = certificates._load_roots

    def load_other_roots(context, path):
        authority.cert_pem.write_to_path(path)
        load_roots(context, path)

    distrust(roots)
    original = roots.read_bytes()
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "_load_roots", load_other_roots)
        CertificateFiles(TlsConfig(ca=roots), "client")
    roots.write_bytes(original)
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(context_of_new_client(TlsConfig(ca=roots)), server)


@pytest.mark.parametrize("change", ["delete the certificate", "name another directory"])
def test_a_new_client_follows_the_directory_of_the_system(change, roots, tmp_path, monkeypatch):
    authority = trustme.CA(organization_name="o", organization_unit_name="u")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
    server = FollowingContext(TlsConfig(tmp_path / "server.pem"), "server")
    # OpenSSL finds a certificate by a hash of its subject, which is O=o, OU=u.
    subject = bytes.fromhex("310a3008060355040a0c016f 310a3008060355040b0c0175")
    listed = tmp_path / f"{sha1(subject).digest()[3::-1].hex()}.0"
    authority.cert_pem.write_to_path(listed)
    monkeypatch.setenv("SSL_CERT_FILE", str(roots))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    first = context_of_new_client(TlsConfig())
    if change == "delete the certificate":
        shake_hands(first, server)
        listed.unlink()
    else:
        monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path / "other"))
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(context_of_new_client(TlsConfig()), server)


def test_a_context_that_cannot_count_its_certificates_is_not_shared(trusting, monkeypatch):
    def unsupported(context):
        raise NotImplementedError

    monkeypatch.setattr(ssl.SSLContext, "cert_store_stats", unsupported)
    assert context_of_new_client(trusting) is not context_of_new_client(trusting)


def test_the_number_of_shared_contexts_is_limited(roots):
    for number in range(shared_contexts._MAX_CONTEXTS + 1):
        context_of_new_client(TlsConfig(ca=roots), f"protocol-{number}")
    assert len(shared_contexts._loaded) <= shared_contexts._MAX_CONTEXTS


if sys.platform != "win32":

    def test_a_forked_child_loads_its_own_context(trusting):
        inherited = context_of_new_client(trusting)
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about other threads
            child = os.fork()
        if child == 0:
            status = 1
            try:
                status = int(context_of_new_client(trusting) is inherited)
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0

    def test_a_pipe_is_only_read_by_openssl(authority, server):
        reading, writing = os.pipe()
        with open(reading, "rb"):
            with open(writing, "wb") as pipe:
                pipe.write(authority.cert_pem.bytes())
            shake_hands(context_of_new_client(TlsConfig(ca=f"/dev/fd/{reading}")), server)
