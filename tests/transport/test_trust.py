"""Which certificates a TLS peer accepts: intermediate CAs, names with a final dot, and resumed sessions."""

import contextlib
import datetime
import ssl

import pytest
import trustme

from rpcfw import Endpoint, RpcError
from rpcfw._core.text.pem_files import client_context
from rpcfw.registry.redis.client import open_clients
from rpcfw.transport import TlsConfig, TlsTransport, certificates
from tests.transport.issue import write_certificate
from tests.transport.recorder import Recorder


def shake_hands(client, server, session=None):
    """Connect two contexts in memory, and return both ends. Raises SSLError if either rejects the other."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    near = client.wrap_bio(to_client, to_server, server_hostname="127.0.0.1", session=session)
    far = server.wrap_bio(to_server, to_client, server_side=True)
    for end in (near, far) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    far.write(b"x")
    assert near.read() == b"x"  # this also receives the session tickets
    for end in (near, far):  # OpenSSL forgets a session that is not shut down
        with contextlib.suppress(ssl.SSLWantReadError):
            end.unwrap()
    return near, far


def issue(authority, tmp_path, name):
    (tmp_path / name).mkdir()
    return write_certificate(authority, tmp_path / name, "127.0.0.1")


def following(own, ca, side):
    config = TlsConfig(own.certificate, own.key, ca, require_client_certificate=side == "server")
    return certificates.FollowingContext(config, side)


@pytest.mark.parametrize("user", ["server", "client", "registry", "redis"])
async def test_an_intermediate_ca_is_trusted_without_the_other_issuers_of_its_root(user, authority, tmp_path):
    root = issue(authority, tmp_path, "root")
    own = issue(authority.create_child_ca(), tmp_path, "own")
    sibling = issue(authority.create_child_ca(), tmp_path, "sibling")
    if user == "redis":
        clients = open_clients(f"rediss://127.0.0.1?ssl_ca_certs={own.ca}", 5)
        context = clients.redis.connection_pool.make_connection().ssl_context.get()
        await clients.close()
    else:
        context = client_context(own.ca) if user == "registry" else following(own, own.ca, user)

    def meet(peer):
        if user == "server":
            return shake_hands(following(peer, root.ca, "client"), context)
        return shake_hands(
            context, certificates.FollowingContext(TlsConfig(peer.certificate, peer.key), "server")
        )

    meet(own)
    for stranger in (sibling, root):
        with pytest.raises(ssl.SSLError):
            meet(stranger)


@pytest.mark.parametrize("can_reload", [True, False])
@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.2 without tickets", "TLSv1.3"])
def test_a_session_ends_with_the_certificate_of_its_client(
    version, can_reload, authority, tmp_path, monkeypatch, caplog
):
    own = issue(authority, tmp_path, "server")
    server = following(own, own.ca, "server")
    client = ssl.create_default_context(cafile=own.ca)
    if version != "TLSv1.3":
        client.maximum_version = ssl.TLSVersion.TLSv1_2
    if version.endswith("without tickets"):
        client.options |= ssl.OP_NO_TICKET
    expiry = datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=1)
    authority.issue_cert("ada", not_after=expiry).configure_cert(client)
    session = shake_hands(client, server)[0].session
    near, far = shake_hands(client, server, session)
    assert far.session_reused

    monkeypatch.setattr(certificates, "_now", lambda: expiry.timestamp() + 1)
    authority.issue_cert("ada.renewed").configure_cert(client)
    if can_reload:
        near, far = shake_hands(client, server, near.session)
        assert far.getpeercert()["subjectAltName"] == (("DNS", "ada.renewed"),)
        assert shake_hands(client, server, near.session)[1].session_reused
    else:
        own.key.unlink()
        with pytest.raises(ssl.SSLError, match="the client's certificate has expired"):
            shake_hands(client, server, near.session)
        assert "cannot load the changed certificate files" in caplog.text


@pytest.mark.both_loops
async def test_a_host_name_with_a_final_dot_matches_its_certificate(meet, tmp_path, monkeypatch):
    config = write_certificate(trustme.CA(), tmp_path, "orders.shop")
    endpoint = await meet(
        TlsTransport(TlsConfig(config.certificate, config.key)), "tls://127.0.0.1:0"
    ).listen()

    async def resolve(*_):
        return ["127.0.0.1"]

    monkeypatch.setattr("rpcfw.transport.racing.resolve", resolve)
    transport = TlsTransport(TlsConfig(ca=config.ca))
    client = Recorder()
    link = await transport.connect(Endpoint.parse(f"tls://orders.shop.:{endpoint.port}"), lambda: client)
    link.abort()
    await client.lost
    with pytest.raises(RpcError, match=r"from a registry, use TlsConfig\(server_hostname=\.\.\.\)"):
        await transport.connect(Endpoint.parse(f"tls://users.shop.:{endpoint.port}"), Recorder)
