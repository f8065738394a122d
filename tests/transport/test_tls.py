"""TLS: verification, error messages and certificate rotation."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import logging
import ssl
from pathlib import Path
from types import MappingProxyType

import pytest
import trustme
from cryptography.hazmat.primitives import serialization

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, Origin, RpcError
from rpcfw.transport import TcpTransport, TlsConfig, TlsTransport, peer_subject, unreachable
from rpcfw.transport.certificates import FollowingContext
from tests.transport.closing_server import hanging_up
from tests.transport.issue import put, write_certificate
from tests.transport.recorder import Meet, Recorder, link_of

pytestmark = pytest.mark.both_loops

ANY_PORT = "tls://127.0.0.1:0"


@pytest.fixture
def server(authority: trustme.CA, tmp_path: Path) -> TlsConfig:
    """A server's certificate of its own, in files that a test may replace."""
    folder = tmp_path / "server"
    folder.mkdir()
    return write_certificate(authority, folder, "localhost", "127.0.0.1")


@pytest.fixture
def ada(authority: trustme.CA, tmp_path: Path) -> TlsConfig:
    """A client's certificate, in files that a test may replace."""
    folder = tmp_path / "ada"
    folder.mkdir()
    return write_certificate(authority, folder, "ada.shop")


def mutual(config: TlsConfig) -> TlsConfig:
    return dataclasses.replace(config, require_client_certificate=True)


def trusting(config: TlsConfig) -> TlsConfig:
    """A client that shows nothing and trusts that config's root."""
    return TlsConfig(ca=config.ca)


def serial(end: Recorder) -> str:
    return str(link_of(end).get_extra_info("peercert")["serialNumber"])


async def refusal(transport: TlsTransport, endpoint: Endpoint) -> RpcError:
    """How a client learns that the server refused it: while connecting, or with TLS 1.3 right after."""
    client = Recorder()
    try:
        await transport.connect(endpoint, lambda: client)
    except RpcError as error:
        return error
    lost = await client.lost
    assert not client.received
    assert isinstance(lost, ssl.SSLError)
    return unreachable(endpoint, lost)


async def test_mutual_tls_identifies_each_side_to_the_other(
    meet: Meet, server: TlsConfig, ada: TlsConfig
) -> None:
    link_harness = meet(TlsTransport(mutual(server)), ANY_PORT)
    await link_harness.listen()
    link_harness.transport = TlsTransport(ada)
    client, accepted = await link_harness.pair()
    assert peer_subject(link_of(accepted)).startswith("CN=ada.shop")
    assert peer_subject(link_of(client)).startswith("CN=localhost")
    assert link_of(client).get_extra_info("ssl_object").version() == "TLSv1.3"
    link_of(client).write(b"x")
    await accepted.until_received(1)


async def test_a_client_is_anonymous_if_the_server_requests_no_certificate(
    meet: Meet, server: TlsConfig
) -> None:
    link_harness = meet(TlsTransport(server), ANY_PORT)
    await link_harness.listen()
    link_harness.transport = TlsTransport(trusting(server))
    _, accepted = await link_harness.pair()
    assert peer_subject(link_of(accepted)) == ""


@pytest.mark.parametrize("shows", ["nothing", "a stranger's certificate"])
async def test_mutual_tls_rejects_a_client_without_a_valid_certificate(
    shows: str, meet: Meet, server: TlsConfig, tmp_path: Path
) -> None:
    link_harness = meet(TlsTransport(mutual(server)), ANY_PORT)
    endpoint = await link_harness.listen()
    client = trusting(server)
    if shows != "nothing":
        stranger = write_certificate(trustme.CA(), tmp_path, "stranger")
        client = dataclasses.replace(stranger, ca=server.ca)
    error = await refusal(TlsTransport(client), endpoint)
    assert (error.code, error.origin, error.executed) == (Code.UNAVAILABLE, Origin.CONNECTION, False)
    assert "set cert= and key= to a certificate signed by a CA that it trusts" in error.message
    assert link_harness.servers == []


async def test_a_client_rejects_a_server_of_another_authority(
    meet: Meet, server: TlsConfig, tmp_path: Path
) -> None:
    link_harness = meet(TlsTransport(server), ANY_PORT)
    endpoint = await link_harness.listen()
    other = write_certificate(trustme.CA(), tmp_path, "other")
    with pytest.raises(
        RpcError,
        match=r"certificate was rejected: .*; specify the CA certificate with TlsConfig",
    ) as caught:
        await TlsTransport(trusting(other)).connect(endpoint, Recorder)
    assert caught.value.code is Code.UNAVAILABLE
    with pytest.raises(RpcError, match=r"specify the CA certificate with TlsConfig"):
        await TlsTransport(TlsConfig()).connect(endpoint, Recorder)  # the system's roots
    with pytest.raises(
        RpcError, match=r"with ca= in the URL; if the address comes from a registry.* TlsTransport\("
    ):
        await TlsTransport().connect(endpoint, Recorder)


async def test_a_client_rejects_a_server_with_another_name_unless_it_is_configured(
    meet: Meet, authority: trustme.CA, tmp_path: Path
) -> None:
    orders = write_certificate(authority, tmp_path, "orders.shop")
    link_harness = meet(TlsTransport(orders), ANY_PORT)
    endpoint = await link_harness.listen()
    with pytest.raises(RpcError, match=r"127\.0\.0\.1.*use a host name that the certificate lists"):
        await TlsTransport(trusting(orders)).connect(endpoint, Recorder)
    wrong = dataclasses.replace(trusting(orders), server_hostname="users.shop")
    with pytest.raises(RpcError, match=r"users\.shop.*use a host name that the certificate lists"):
        await TlsTransport(wrong).connect(endpoint, Recorder)
    link_harness.transport = TlsTransport(
        dataclasses.replace(trusting(orders), server_hostname="orders.shop")
    )
    await link_harness.pair()


async def test_a_replaced_server_certificate_serves_the_next_link_and_old_links_continue(
    meet: Meet, server: TlsConfig, authority: trustme.CA
) -> None:
    link_harness = meet(TlsTransport(server), ANY_PORT)
    old, accepted = await link_harness.pair()
    assert serial(await link_harness.connect()) == serial(old)
    assert server.certificate
    write_certificate(authority, server.certificate.parent, "localhost", "127.0.0.1")
    new = await link_harness.connect()
    assert serial(new) != serial(old)
    link_of(old).write(b"still here")
    assert await accepted.until_received(10) == b"still here"


async def test_a_replaced_client_certificate_is_shown_to_the_next_server(
    meet: Meet, server: TlsConfig, ada: TlsConfig, authority: trustme.CA
) -> None:
    link_harness = meet(TlsTransport(mutual(server)), ANY_PORT)
    await link_harness.listen()
    link_harness.transport = TlsTransport(ada)
    _, before = await link_harness.pair()
    assert ada.certificate
    write_certificate(authority, ada.certificate.parent, "ada.shop")
    _, after = await link_harness.pair()
    assert serial(before) != serial(after)


async def test_a_replaced_list_of_client_authorities_judges_the_next_client(
    meet: Meet, server: TlsConfig, ada: TlsConfig, tmp_path: Path
) -> None:
    roots = tmp_path / "clients.pem"
    assert server.ca
    put(roots, server.ca.read_bytes())
    link_harness = meet(TlsTransport(mutual(dataclasses.replace(server, ca=roots))), ANY_PORT)
    endpoint = await link_harness.listen()
    link_harness.transport = TlsTransport(ada)
    await link_harness.pair()

    newcomers = trustme.CA()
    put(roots, newcomers.cert_pem.bytes())
    assert "signed by a CA that it trusts" in (await refusal(TlsTransport(ada), endpoint)).message
    eve = write_certificate(newcomers, tmp_path, "eve.shop")
    link_harness.transport = TlsTransport(dataclasses.replace(eve, ca=server.ca))
    _, accepted = await link_harness.pair()
    assert peer_subject(link_of(accepted)).startswith("CN=eve.shop")


async def test_a_pair_half_replaced_leaves_the_old_one_in_use_and_warns_once(
    meet: Meet,
    server: TlsConfig,
    authority: trustme.CA,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    link_harness = meet(TlsTransport(server), ANY_PORT)
    await link_harness.listen()
    link_harness.transport = TlsTransport(trusting(server))
    old, _ = await link_harness.pair()
    fresh = write_certificate(authority, tmp_path, "localhost", "127.0.0.1")
    assert server.certificate
    assert server.key
    assert fresh.certificate
    assert fresh.key
    put(server.certificate, fresh.certificate.read_bytes())
    with caplog.at_level(logging.WARNING, "rpcfw.transport"):
        for _ in range(3):
            assert serial(await link_harness.connect()) == serial(old)
    [warning] = [record for record in caplog.records if "cannot load the changed" in record.message]
    assert f"certificate {server.certificate} with key {server.key}" in warning.getMessage()
    assert "KEY_VALUES_MISMATCH" in warning.getMessage()

    put(server.key, fresh.key.read_bytes())
    assert serial(await link_harness.connect()) != serial(old)

    caplog.clear()
    replaced = serial(await link_harness.connect())
    server.key.unlink()
    assert serial(await link_harness.connect()) == replaced
    assert f"cannot read {server.key}" in caplog.text


async def test_endpoint_labels_can_hold_all_tls_settings(
    meet: Meet, server: TlsConfig, ada: TlsConfig
) -> None:
    url = f"{ANY_PORT}?cert={server.certificate}&key={server.key}&ca={server.ca}&verify_client=1&zone=a"
    link_harness = meet(TlsTransport(), url)
    endpoint = await link_harness.listen()
    assert endpoint.labels == {"zone": "a"}  # the registration contains no local file paths
    labels = {"cert": str(ada.certificate), "key": str(ada.key), "ca": str(ada.ca), "hostname": "localhost"}
    endpoint = dataclasses.replace(endpoint, labels=MappingProxyType(labels))
    client = await link_harness.connect(endpoint)
    accepted = await link_harness.accept()
    assert peer_subject(link_of(client)).startswith("CN=localhost")
    assert peer_subject(link_of(accepted)).startswith("CN=ada.shop")


async def test_files_may_be_given_as_text(meet: Meet, server: TlsConfig) -> None:
    link_harness = meet(TlsTransport(TlsConfig(str(server.certificate), str(server.key))), ANY_PORT)
    await link_harness.listen()
    config = TlsConfig(ca=str(server.ca))
    assert config == trusting(server)
    link_harness.transport = TlsTransport(config)
    await link_harness.pair()


async def test_labels_do_not_override_the_trust_settings_of_a_transport(
    meet: Meet, server: TlsConfig, tmp_path: Path
) -> None:
    false_authority = trustme.CA()
    false_server = write_certificate(false_authority, tmp_path, "localhost", "127.0.0.1")
    link_harness = meet(TlsTransport(false_server), ANY_PORT)
    endpoint = await link_harness.listen()
    labels = MappingProxyType({"ca": str(false_server.ca), "hostname": "localhost"})
    false_endpoint = dataclasses.replace(endpoint, labels=labels)
    with pytest.raises(RpcError, match="certificate was rejected"):
        await TlsTransport(trusting(server)).connect(false_endpoint, Recorder)


async def test_a_server_that_does_not_speak_tls_is_reported_by_name(meet: Meet, server: TlsConfig) -> None:
    class Talker(Recorder):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            super().connection_made(transport)
            link_of(self).write(b"220 welcome\r\n")

    talker = Talker()
    listener = await TcpTransport().listen(Endpoint.parse("tcp://127.0.0.1:0"), lambda: talker)
    endpoint = dataclasses.replace(listener.endpoint, scheme="tls")
    with pytest.raises(RpcError, match="to connect without TLS, use a tcp:// or grpc:// address") as caught:
        await TlsTransport(trusting(server)).connect(endpoint, Recorder)
    assert isinstance(caught.value.__cause__, ssl.SSLError)
    await talker.lost
    listener.close()


async def test_a_close_during_the_handshake_is_reported(server: TlsConfig) -> None:
    class Curt(Recorder):
        def buffer_updated(self, nbytes: int) -> None:
            link_of(self).close()

    curt = Curt()
    listener = await TcpTransport().listen(Endpoint.parse("tcp://127.0.0.1:0"), lambda: curt)
    endpoint = dataclasses.replace(listener.endpoint, scheme="tls")
    said = "the server closed the connection during the TLS handshake; check that the server uses TLS"
    with pytest.raises(RpcError, match=said):
        await TlsTransport(trusting(server)).connect(endpoint, Recorder)
    await curt.lost
    listener.close()


async def test_a_reset_during_the_handshake_is_reported_like_a_close(server: TlsConfig) -> None:
    said = "the server closed the connection during the TLS handshake; check that"
    with hanging_up(reset=True) as port, pytest.raises(RpcError, match=said):
        await TlsTransport(trusting(server)).connect(Endpoint.parse(f"tls://127.0.0.1:{port}"), Recorder)


async def test_a_server_silent_in_the_handshake_ends_the_connect_in_time(server: TlsConfig) -> None:
    silent = Recorder()
    listener = await TcpTransport().listen(Endpoint.parse("tcp://127.0.0.1:0"), lambda: silent)
    endpoint = dataclasses.replace(listener.endpoint, scheme="tls")
    client = Recorder()
    transport = TlsTransport(trusting(server), connect_timeout_s=0.02)
    with pytest.raises(RpcError, match=r"timed out after 0\.02 s") as caught:
        await transport.connect(endpoint, lambda: client)
    assert caught.value.code is Code.UNAVAILABLE
    assert client.link is None
    await silent.lost
    listener.close()


async def test_a_connect_cancelled_in_the_handshake_closes_its_socket(server: TlsConfig) -> None:
    silent = Recorder()
    listener = await TcpTransport().listen(Endpoint.parse("tcp://127.0.0.1:0"), lambda: silent)
    endpoint = dataclasses.replace(listener.endpoint, scheme="tls")
    connecting = asyncio.create_task(TlsTransport(trusting(server)).connect(endpoint, Recorder))
    await silent.until_received(1)
    connecting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await connecting
    await silent.lost
    listener.close()


async def test_a_client_silent_in_the_handshake_is_dropped_in_time(meet: Meet, server: TlsConfig) -> None:
    link_harness = meet(TlsTransport(server, handshake_timeout_s=0.02), ANY_PORT)
    endpoint = await link_harness.listen()
    silent = Recorder()
    await TcpTransport().connect(dataclasses.replace(endpoint, scheme="tcp"), lambda: silent)
    await silent.lost
    assert link_harness.servers == []


async def test_files_that_cannot_be_used_are_reported_by_name(server: TlsConfig, tmp_path: Path) -> None:
    listen_at = Endpoint.parse(ANY_PORT)
    missing = tmp_path / "missing.pem"
    broken = tmp_path / "broken.pem"
    broken.write_text("not a certificate")
    for config, said in (
        (dataclasses.replace(server, key=missing), f"cannot read {missing}: No such file"),
        (dataclasses.replace(server, certificate=broken), f"failed to load certificate {broken} with key"),
        (dataclasses.replace(server, ca=broken), f"failed to load CA certificates from {broken}"),
    ):
        with pytest.raises(OSError, match=f"cannot listen on tls://127.0.0.1:0: {said}"):
            await TlsTransport(config).listen(listen_at, Recorder)
        with pytest.raises(RpcError, match=f"cannot connect to tls://127.0.0.1:0: {said}") as caught:
            await TlsTransport(config).connect(listen_at, Recorder)
        assert (caught.value.code, caught.value.origin) == (Code.FAILED_PRECONDITION, Origin.LOCAL)
        assert caught.value.executed is False


async def test_an_encrypted_key_is_rejected_without_a_password_prompt(server: TlsConfig) -> None:
    assert server.key
    key = serialization.load_pem_private_key(server.key.read_bytes(), None)
    encrypted = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(b"secret"),
    )
    put(server.key, encrypted)
    with pytest.raises(OSError, match="the private key is encrypted; use an unencrypted key"):
        await TlsTransport(server).listen(Endpoint.parse(ANY_PORT), Recorder)


async def test_a_used_port_is_reported_as_without_tls(meet: Meet, server: TlsConfig) -> None:
    endpoint = await meet(TlsTransport(server), ANY_PORT).listen()
    with pytest.raises(OSError, match=f"cannot listen on {endpoint.address}: address already in use"):
        await TlsTransport(server).listen(endpoint, Recorder)


@pytest.mark.one_loop
async def test_invalid_settings_are_rejected() -> None:
    with pytest.raises(ValueError, match=r"key='k\.pem' requires a certificate; set the cert option"):
        TlsConfig(key=Path("k.pem"))
    with pytest.raises(TypeError, match=r"ca=b'ca\.pem' is not a file path"):
        TlsConfig(ca=b"ca.pem")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match=r"verify_client requires a CA certificate .*; set the ca option"):
        TlsConfig(require_client_certificate=True)
    with pytest.raises(ValueError, match=r"tls://h:1: verify_client must be 0 or 1, got 'maybe'"):
        TlsConfig.from_endpoint(Endpoint.parse("tls://h:1?verify_client=maybe"))
    with pytest.raises(ValueError, match=r"tls://h:1: key='k' requires a certificate"):
        TlsConfig.from_endpoint(Endpoint.parse("tls://h:1?key=k"))
    with pytest.raises(ValueError, match="a TLS server requires a certificate; set the cert and key options"):
        await TlsTransport().listen(Endpoint.parse(ANY_PORT), Recorder)
    with pytest.raises(RpcError, match="tls://h:1: verify_client must be 0 or 1, got 'maybe'") as caught:
        await TlsTransport().connect(Endpoint.parse("tls://h:1?verify_client=maybe"), Recorder)
    assert caught.value.code is Code.FAILED_PRECONDITION


def test_contexts_verify_names_and_require_tls_1_2(both_sides: TlsConfig) -> None:
    client = FollowingContext(both_sides, "client").follow()
    assert client.check_hostname
    assert client.verify_mode is ssl.CERT_REQUIRED
    server = FollowingContext(mutual(both_sides), "server").follow()
    assert server.verify_mode is ssl.CERT_REQUIRED
    assert client.minimum_version == server.minimum_version == ssl.TLSVersion.TLSv1_2


def test_unchanged_files_are_not_read_again(both_sides: TlsConfig) -> None:
    context = FollowingContext(both_sides, "server")
    assert context.follow() is context.follow()


@pytest.mark.parametrize(
    ("label", "meant"),
    [
        ("verify_clients", "verify_client"),
        ("verify-client", "verify_client"),
        ("verifyClient", "verify_client"),
        ("mtls", "verify_client"),
        ("cafile", "ca"),
        ("ca_cert", "ca"),
        ("certificate", "cert"),
        ("KEY", "key"),
        ("private_key", "key"),
        ("host_name", "hostname"),
    ],
)
def test_a_misspelt_option_is_rejected_with_the_one_that_was_meant(label, meant):
    endpoint = Endpoint.parse(f"tls://127.0.0.1:0?cert=a.pem&{label}=1")
    with pytest.raises(ValueError, match=f"'{label}' is not a TLS option.* mean '{meant}'"):
        TlsConfig.from_endpoint(endpoint)


def test_unrelated_labels_are_not_treated_as_options():
    endpoint = Endpoint.parse("tls://127.0.0.1:0?cert=a.pem&zone=a&tag=v2&canary=1&cat=2&host=x")
    assert TlsConfig.from_endpoint(endpoint).certificate == Path("a.pem")


def test_a_server_with_roots_must_say_whether_it_requires_client_certificates(server):
    undecided = TlsConfig(server.certificate, server.key, server.ca)
    FollowingContext(undecided, "client")
    FollowingContext(mutual(undecided), "server")
    with pytest.raises(ValueError, match="require_client_certificate=True"):
        FollowingContext(undecided, "server")


@pytest.mark.parametrize(
    ("begins", "ends", "problem"),
    [(-2, -1, "expired on"), (1, 2, "is not valid before"), (-1, 1, None), (-1, 365 * 40, None)],
)
def test_a_certificate_that_is_not_valid_now_is_reported_at_the_start_and_when_it_is_replaced(
    server, authority, caplog, begins, ends, problem
):
    now = datetime.datetime.now(datetime.UTC)
    dates = {"not_before": now + datetime.timedelta(begins), "not_after": now + datetime.timedelta(ends)}
    context = FollowingContext(mutual(server), "server")
    issued = authority.issue_cert("127.0.0.1", **dates)
    put(server.key, issued.private_key_pem.bytes())
    put(server.certificate, issued.cert_chain_pems[0].bytes())
    context.follow()
    FollowingContext(mutual(server), "server")
    told = [record.message for record in caplog.records if record.levelno == logging.WARNING]
    assert len(told) == (2 if problem else 0)
    assert all(problem in message for message in told)


async def test_a_client_without_tls_learns_at_once_that_the_server_uses_tls(
    meet: Meet, server: TlsConfig
) -> None:
    link_harness = meet(TlsTransport(server), ANY_PORT)
    endpoint = await link_harness.listen()
    client = Recorder()
    link = await TcpTransport().connect(dataclasses.replace(endpoint, scheme="tcp"), lambda: client)
    link.write(b"GET / HTTP/1.1\r\n\r\n")
    assert await client.until_received(7) == b"\x15\x03\x01\x00\x02\x02\x46"
    link.close()
    await client.lost


async def test_a_failed_handshake_is_logged_with_the_address_of_its_client(meet, server, caplog):
    caplog.set_level(logging.INFO, "rpcfw.transport")
    endpoint = await meet(TlsTransport(server), ANY_PORT).listen()
    clients = [Recorder(), Recorder()]
    plain = dataclasses.replace(endpoint, scheme="tcp")
    links = [await TcpTransport().connect(plain, lambda client=client: client) for client in clients]
    for client, link in zip(clients, links, strict=True):
        link.write(b"GET / HTTP/1.1\r\n\r\n")
        await client.until_received(7)
        assert caplog.messages[-1].endswith(f"; the client is 127.0.0.1:{link.get_extra_info('sockname')[1]}")
        link.close()
        await client.lost


def test_a_peer_is_named_with_the_uris_of_its_certificate():
    class Shown:
        def __init__(self, *names):
            self.certificate = {
                "subject": ((("commonName", "ada"),),) if "CN" in names else (),
                "subjectAltName": (
                    ("DNS", "ada.shop"),
                    *((("URI", "spiffe://shop/a,b"),) if "URI" in names else ()),
                ),
            }

        def get_extra_info(self, name):
            return self.certificate

    assert peer_subject(Shown("CN", "URI")) == "CN=ada,URI:spiffe://shop/a\\,b"
    assert peer_subject(Shown("URI")) == "URI:spiffe://shop/a\\,b"
    assert peer_subject(Shown("CN")) == "CN=ada"
    assert peer_subject(Shown()) == "DNS:ada.shop"


@pytest.mark.parametrize("side", ["server", "client"])
def test_an_alert_while_a_connection_is_closed_does_not_end_another(server: TlsConfig, side: str) -> None:
    contexts = FollowingContext(server, "server"), FollowingContext(trusting(server), "client")

    def connection() -> tuple[ssl.SSLObject, ssl.SSLObject, ssl.MemoryBIO]:
        """Return this side, its peer and the buffer that the peer reads."""
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        serving = contexts[0].wrap_bio(up, down, server_side=True)
        calling = contexts[1].wrap_bio(down, up, server_hostname="localhost")
        for end in (calling, serving) * 2:
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
        with pytest.raises(ssl.SSLWantReadError):
            calling.read(1)  # the server's tickets
        return (serving, calling, down) if side == "server" else (calling, serving, up)

    (closing, peer, sent), (other, _, _) = connection(), connection()
    with pytest.raises(ssl.SSLWantReadError):
        closing.unwrap()
    sent.write(sent.read()[:-8] + bytes(8))
    with pytest.raises(ssl.SSLError, match=r"BAD_RECORD_MAC|RECORD_LAYER_FAILURE"):  # OpenSSL versions differ
        peer.read(1)
    with contextlib.suppress(ssl.SSLError):
        closing.unwrap()
    with pytest.raises(ssl.SSLWantReadError):
        other.read(1)
