"""The way of a registry to its etcd: users and their tokens, TLS, a gateway that is off."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme

from examples.ports import free_port
from rpcfw.errors import RpcError
from rpcfw.registry import Registration, Registry, open_registry
from rpcfw.registry.etcd.errors import EtcdRefusal, refusal
from rpcfw.registry.etcd.gateway import EtcdGateway, EtcdLogin, TxnResponse
from rpcfw.registry.etcd.lease import EtcdLeaseStore
from rpcfw.testing._registry.places import ORDERS, registration
from tests.registry.servers import Etcd, EtcdOfFile, owned
from tests.transport.closing_server import hanging_up

PATIENCE_S = 20.0
ALL_OF_RPCFW = {"key": "cnBjZncv", "range_end": "cnBjZncw"}  # rpcfw/ to rpcfw0, in base64


@pytest.fixture(autouse=True)
def _no_user_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ETCDCTL_USER", raising=False)
    monkeypatch.delenv("ETCDCTL_PASSWORD", raising=False)


async def until(registry: Registry, *expected: Registration) -> None:
    """Wait until a watch shows exactly these."""
    async with asyncio.timeout(PATIENCE_S), contextlib.aclosing(registry.watch(ORDERS)) as snapshots:
        async for snapshot in snapshots:
            if snapshot == frozenset(expected):
                return


# ------------------------------------------------------------------------------------------------ users


@contextlib.asynccontextmanager
async def administrator(etcd: Etcd) -> AsyncIterator[EtcdGateway]:
    gateway = EtcdGateway([f"http://127.0.0.1:{etcd.port}"], timeout_s=5.0, login=EtcdLogin("root", "all"))
    yield gateway
    await gateway.close()


async def tell(root: EtcdGateway, *requests: tuple[str, dict[str, Any]]) -> None:
    for path, body in requests:
        await root.ask(f"auth/{path}", body, TxnResponse)


@pytest.fixture
async def guarded(request: pytest.FixtureRequest) -> AsyncIterator[Etcd]:
    """Run an etcd where ada has the permissions for a registry, and bob and all others have none."""
    with owned(Etcd(*getattr(request, "param", ()))) as etcd:
        (etcd.folder / "jwt.key").write_text("k" * 32)
        await etcd.start()
        async with administrator(etcd) as root:
            await tell(
                root,
                ("user/add", {"name": "root", "password": "all"}),
                ("user/grant", {"user": "root", "role": "root"}),
                ("role/add", {"name": "registry"}),
                ("role/grant", {"name": "registry", "perm": {"permType": "READWRITE", **ALL_OF_RPCFW}}),
                ("user/add", {"name": "ada", "password": "se:cr@t"}),
                ("user/grant", {"user": "ada", "role": "registry"}),
                ("user/add", {"name": "bob", "password": "secret"}),
                ("enable", {}),
            )
        yield etcd


@pytest.mark.parametrize(
    "body",
    [
        b'{"error": "invalid auth token", "code": 16, "message": "invalid auth token"}',
        b'{"error": {"grpc_code": 16, "http_code": 401, "message": "invalid auth token"}}',
        b'{"error": {"code": 16, "message": "invalid auth token"}}',
    ],
)
def test_a_rejected_token_is_recognized_in_every_error_format(body: bytes) -> None:
    error = refusal("http://127.0.0.1:2379", 401, body)
    assert isinstance(error, EtcdRefusal)
    assert error.needs_new_token
    assert "invalid auth token" in str(error)


@pytest.mark.integration
@pytest.mark.parametrize(
    "guarded", [("--auth-token", "jwt,priv-key=jwt.key,sign-method=HS256,ttl=3s")], indirect=True, ids=["jwt"]
)
@pytest.mark.parametrize("cause", ["expiry", "restart"])
async def test_a_lease_is_renewed_after_its_token_becomes_invalid(guarded: Etcd, cause: str) -> None:
    """etcd checks the token of a renewal since 3.4.42, 3.5.28 and 3.6.9."""
    url = f"http://127.0.0.1:{guarded.port}"
    gateway = EtcdGateway([url], timeout_s=PATIENCE_S, login=EtcdLogin("ada", "se:cr@t"))
    try:
        store = EtcdLeaseStore(gateway, "rpcfw", lease_s=600)
        await store.put(registration())
        token = await gateway._token(url)
        if cause == "restart":
            guarded.kill()
            (guarded.folder / "jwt.key").write_text("n" * 32)
            await guarded.start()
        # Wait without replacing the token, so that the renewal is the first request to need a new one.
        with contextlib.suppress(EtcdRefusal):
            async with asyncio.timeout(PATIENCE_S):
                while True:
                    await gateway._ask(url, "kv/range", ALL_OF_RPCFW, TxnResponse, token)
                    await asyncio.sleep(0.1)
        assert await store.renew([registration()]) == []
        assert await gateway._token(url) != token
    finally:
        await gateway.close()


@pytest.mark.integration
async def test_a_user_in_the_url_registers_and_watches(guarded: Etcd) -> None:
    registry = open_registry(f"etcd://ada:se%3Acr%40t@127.0.0.1:{guarded.port}")
    async with registry.register(registration()):
        await until(registry, registration())
        assert await registry.services() == {ORDERS}
    await until(registry)
    await registry.close()


@pytest.mark.integration
@pytest.mark.parametrize(
    "environment", [{"ETCDCTL_USER": "ada:se:cr@t"}, {"ETCDCTL_USER": "ada", "ETCDCTL_PASSWORD": "se:cr@t"}]
)
async def test_the_user_may_be_the_one_that_etcdctl_takes(
    guarded: Etcd, monkeypatch: pytest.MonkeyPatch, environment: dict[str, str]
) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    registry = open_registry(f"etcd://127.0.0.1:{guarded.port}")
    assert await registry.services() == frozenset()
    await registry.close()


async def test_a_user_of_etcdctl_without_a_password_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCDCTL_USER", "ada")
    await open_registry("etcd://127.0.0.1").close()


@pytest.mark.integration
async def test_credentials_are_harmless_if_etcd_has_no_authentication() -> None:
    with owned(Etcd()) as etcd:
        await etcd.start()
        registry = open_registry(f"etcd://ada:secret@127.0.0.1:{etcd.port}")
        async with registry.register(registration()):
            await until(registry, registration())
        await registry.close()


async def take_tokens(etcd: Etcd) -> None:
    """A new password ends all tokens of a user; here it is the old one."""
    async with administrator(etcd) as root:
        await tell(root, ("user/changepw", {"name": "ada", "password": "se:cr@t"}))


@pytest.mark.integration
async def test_a_token_that_is_gone_is_replaced(guarded: Etcd) -> None:
    registry = open_registry(f"etcd://ada:se%3Acr%40t@127.0.0.1:{guarded.port}?lease_s=60")
    async with registry.register(registration(7001)):
        await take_tokens(guarded)
        async with registry.register(registration(7002)):
            await until(registry, registration(7001), registration(7002))
    await registry.close()


@pytest.mark.integration
async def test_a_watch_whose_token_is_gone_continues_with_another(guarded: Etcd) -> None:
    url = f"etcd://ada:se%3Acr%40t@127.0.0.1:{guarded.port}"
    client, server = open_registry(url), open_registry(url)
    async with contextlib.aclosing(client.watch(ORDERS)) as snapshots, asyncio.timeout(PATIENCE_S):
        assert await anext(snapshots) == frozenset()
        await take_tokens(guarded)
        guarded.kill()
        await guarded.start()
        async with server.register(registration()):
            assert await anext(snapshots) == {registration()}
    await client.close()
    await server.close()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("login", "why"),
    [
        ("", "user name is empty; add the user and password to the URL: etcd://USER:PASSWORD@HOST"),
        ("ada:wrong@", "authentication failed, .*; check the user and password in the URL"),
        (
            "bob:secret@",
            "permission denied; grant access to one of the user's roles: etcdctl role grant-permission",
        ),
    ],
)
async def test_missing_credentials_or_permissions_are_reported_with_the_fix(
    guarded: Etcd, login: str, why: str
) -> None:
    registry = open_registry(f"etcd://{login}127.0.0.1:{guarded.port}")
    with pytest.raises(RpcError, match=why):
        await registry.services()
    await registry.close()


# ------------------------------------------------------------------------------------------------ TLS


@pytest.fixture
def certificates(tmp_path: Path) -> Path:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    for name in ("127.0.0.1", "elsewhere.example"):
        authority.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(tmp_path / f"{name}.pem")
    return tmp_path


@contextlib.contextmanager
def tls_etcd(certificates: Path, host: str, *options: str) -> Iterator[tuple[Etcd, int]]:
    """An etcd, and the port at which it speaks TLS with the certificate of `host`."""
    port, pem = free_port(), str(certificates / f"{host}.pem")
    with owned(Etcd("--cert-file", pem, "--key-file", pem, *options)) as etcd:
        etcd.also_at(f"https://127.0.0.1:{port}")
        yield etcd, port


@pytest.mark.integration
async def test_an_etcd_with_tls_is_used_and_its_name_verified(certificates: Path) -> None:
    with tls_etcd(certificates, "127.0.0.1") as (etcd, port):
        await etcd.start()
        registry = open_registry(f"etcd://127.0.0.1:{port}?ca={certificates / 'ca.pem'}")
        async with registry.register(registration()):
            await until(registry, registration())
        await registry.close()


@pytest.mark.integration
async def test_a_tls_failure_is_reported_as_a_tls_error(certificates: Path) -> None:
    with tls_etcd(certificates, "elsewhere.example") as (etcd, port):
        await etcd.start()
        for at, why in {
            port: "certificate verification failed: .*not valid for '127.0.0.1'; use the host name in the certificate",
            etcd.port: "closed the connection during the TLS handshake; check that the server is etcd 3.4 or later",
        }.items():
            registry = open_registry(f"etcd://127.0.0.1:{at}?ca={certificates / 'ca.pem'}")
            with pytest.raises(RpcError, match=why):
                await registry.services()
            await registry.close()


@pytest.mark.parametrize("reset", [False, True], ids=["closes", "resets"])
async def test_an_aborted_handshake_is_reported_for_both_close_and_reset(
    certificates: Path, reset: bool
) -> None:
    with hanging_up(reset=reset) as port:
        registry = open_registry(f"etcd://127.0.0.1:{port}?ca={certificates / 'ca.pem'}")
        with pytest.raises(
            RpcError,
            match=r"server closed the connection during the TLS handshake; check that the server is etcd 3\.4",
        ):
            await registry.services()
        await registry.close()


@pytest.mark.integration
async def test_an_etcd_that_asks_for_certificates_is_given_one(certificates: Path) -> None:
    options = ("--client-cert-auth=true", f"--trusted-ca-file={certificates / 'ca.pem'}")
    with tls_etcd(certificates, "127.0.0.1", *options) as (etcd, port):
        await etcd.start()
        url = f"etcd://127.0.0.1:{port}?ca={certificates / 'ca.pem'}"
        with_one = open_registry(f"{url}&cert={certificates / '127.0.0.1.pem'}")
        assert await with_one.services() == frozenset()
        await with_one.close()
        without = open_registry(url)
        with pytest.raises(RpcError, match=r"certificate \(cert=, key=\)"):
            await without.services()
        await without.close()


# ------------------------------------------------------------------------------------------------ the gateway


@pytest.mark.integration
async def test_a_gateway_that_is_off_is_reported_with_its_setting() -> None:
    with owned(EtcdOfFile("--enable-grpc-gateway", "false")) as etcd:
        await etcd.start()
        registry = open_registry(f"etcd://127.0.0.1:{etcd.port}")
        with pytest.raises(RpcError, match=r"has no JSON gateway at /v3; .* set enable-grpc-gateway: true"):
            await registry.services()
        await registry.close()
