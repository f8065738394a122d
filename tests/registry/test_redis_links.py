"""The registry's connection to Redis: TLS, failover and permissions."""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trustme
from redis.exceptions import NoPermissionError, ResponseError

from examples.ports import free_port
from rpcfw.errors import RpcError
from rpcfw.registry import Registration, Registry, open_registry
from rpcfw.registry.redis import RedisRegistry
from rpcfw.registry.redis import watch as redis_watch
from rpcfw.registry.redis.client import open_clients
from rpcfw.registry.redis.errors import COMMANDS, unavailable
from rpcfw.testing._registry.expectations import Watch, opened
from rpcfw.testing._registry.places import ORDERS, registration
from tests.registry.servers import Redis, RedisSentinel, Relay, ServerPlace, owned
from tests.registry.test_redis import command

PATIENCE_S = 20.0


@pytest.fixture
async def place() -> AsyncIterator[ServerPlace]:
    def make(port: int) -> Registry:
        return open_registry(f"redis://127.0.0.1:{port}/0?lease_s=2&timeout_s=3")

    with owned(Redis()) as server:
        async with ServerPlace(server, make, forgets=True) as place:
            yield place


async def until(registry: Registry, *expected: Registration) -> None:
    """Wait until a watch shows exactly these."""
    async with asyncio.timeout(PATIENCE_S), contextlib.aclosing(registry.watch(ORDERS)) as snapshots:
        async for snapshot in snapshots:
            if snapshot == frozenset(expected):
                return


# ------------------------------------------------------------------------------------------------ TLS


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """ca.pem; HOST.pem for servers, of which one is another host's; client.pem. Keys stand in the same files."""
    folder = tmp_path_factory.mktemp("certificates")
    authority = trustme.CA()
    authority.cert_pem.write_to_path(folder / "ca.pem")
    for name in ("localhost", "elsewhere.example", "client"):
        authority.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(folder / f"{name}.pem")
    return folder


@contextlib.asynccontextmanager
async def tls_redis(certificates: Path, host: str, clients: str = "no") -> AsyncIterator[int]:
    """The port at which a Redis with the certificate of `host` speaks TLS."""
    port, pem = free_port(), str(certificates / f"{host}.pem")
    options = ("--tls-port", str(port), "--tls-cert-file", pem, "--tls-key-file", pem)
    authority = ("--tls-ca-cert-file", str(certificates / "ca.pem"), "--tls-auth-clients", clients)
    with owned(Redis(*options, *authority)) as server:
        await server.start()
        yield port


@pytest.mark.integration
async def test_a_registry_at_rediss_speaks_tls(certificates: Path) -> None:
    async with tls_redis(certificates, "localhost") as port:
        registry = open_registry(f"rediss://localhost:{port}/0?ca={certificates / 'ca.pem'}")
        async with registry.register(registration()):
            await until(registry, registration())
        await registry.close()


@pytest.mark.integration
async def test_a_redis_that_asks_for_certificates_is_given_one(certificates: Path) -> None:
    async with tls_redis(certificates, "localhost", clients="yes") as port:
        url = f"rediss://localhost:{port}?ca={certificates / 'ca.pem'}"
        with_one = open_registry(
            f"{url}&cert={certificates / 'client.pem'}&key={certificates / 'client.pem'}"
        )
        assert await with_one.services() == frozenset()
        await with_one.close()
        without = open_registry(url)
        with pytest.raises(RpcError, match=r"certificate \(cert=, key=\)"):
            await without.services()
        await without.close()


@pytest.mark.integration
async def test_a_certificate_for_another_host_is_rejected_by_name(certificates: Path) -> None:
    async with tls_redis(certificates, "elsewhere.example") as port:
        registry = open_registry(f"rediss://localhost:{port}?ca={certificates / 'ca.pem'}")
        with pytest.raises(
            RpcError, match=r"not valid for 'localhost'; use the host name in the certificate"
        ):
            await registry.services()
        await registry.close()


@pytest.mark.integration
async def test_a_certificate_of_an_unknown_authority_is_reported_with_the_option(certificates: Path) -> None:
    async with tls_redis(certificates, "localhost") as port:
        registry = open_registry(f"rediss://localhost:{port}")
        with pytest.raises(RpcError, match=r"certificate verification failed: .*; pass the root certificate"):
            await registry.services()
        await registry.close()


@pytest.mark.parametrize("scheme", ["rediss", "etcd"])
def test_a_file_that_tls_cannot_use_is_named(scheme: str, certificates: Path) -> None:
    (certificates / "no.pem").write_text("none")
    ca, client = certificates / "ca.pem", certificates / "client.pem"
    for options, why in {
        "ca=gone.pem": "failed to load ca=gone.pem: no such file or directory",
        f"ca={certificates / 'no.pem'}": f"failed to load ca={certificates / 'no.pem'}: no certificate or crl found",
        f"cert={client}&key={ca}": f"failed to load cert={client} with key={ca}: ",
        f"key={client}": "key option requires a certificate; add cert=FILE",
    }.items():
        with pytest.raises(ValueError, match=re.escape(why)):
            open_registry(f"{scheme}://localhost?{options}")


@pytest.mark.integration
async def test_sentinels_and_their_primary_speak_tls(certificates: Path) -> None:
    pem, ca = str(certificates / "localhost.pem"), str(certificates / "ca.pem")
    files = ("--tls-cert-file", pem, "--tls-key-file", pem, "--tls-ca-cert-file", ca)
    port, sentinel_port = free_port(), free_port()
    with owned(Redis("--tls-port", str(port), "--tls-auth-clients", "no", *files)) as primary:
        await primary.start()
        lines = [
            f"{name.removeprefix('--')} {value}" for name, value in zip(files[::2], files[1::2], strict=True)
        ]
        lines += [f"tls-port {sentinel_port}", "tls-auth-clients no", "tls-replication yes"]
        lines += ["sentinel announce-hostnames yes"]
        with owned(RedisSentinel(port, *lines, host="localhost")) as sentinel:
            await sentinel.start()
            registry = open_registry(f"rediss://localhost:{sentinel_port}?sentinel=main&ca={ca}")
            async with registry.register(registration()):
                await until(registry, registration())
            await registry.close()


@pytest.mark.integration
def test_a_url_may_name_several_sentinels_some_by_their_ipv6_address() -> None:
    clients = open_clients("redis://10.0.0.5,[::1]:2?sentinel=main", 1.0)
    places = [client.connection_pool.connection_kwargs for client in clients.sentinels]
    assert [(place["host"], place["port"]) for place in places] == [("10.0.0.5", 26379), ("::1", 2)]


@pytest.mark.integration
@pytest.mark.filterwarnings("error")
async def test_protocol_2_reaches_a_server_without_hello(caplog: pytest.LogCaptureFixture) -> None:
    with owned(Redis("--rename-command", "HELLO", "")) as server:
        await server.start()
        registry = open_registry(f"redis://127.0.0.1:{server.port}?protocol=2")
        async with registry.register(registration()):
            await until(registry, registration())
        await registry.close()
    assert "HELLO" not in caplog.text


def test_protocol_2_applies_to_the_primary_and_its_sentinels() -> None:
    clients = open_clients("redis://127.0.0.1?sentinel=main&protocol=2", 1.0)
    for client in (clients.redis, *clients.sentinels):
        assert int(client.connection_pool.connection_kwargs["protocol"]) == 2


def test_another_protocol_is_rejected() -> None:
    with pytest.raises(ValueError, match="protocol must be 2"):
        open_registry("redis://127.0.0.1?protocol=4")


@pytest.mark.parametrize("query", ["", "?sentinel=main"])
def test_the_name_of_the_server_is_verified(query: str) -> None:
    client = open_clients(f"rediss://localhost{query}", 1.0).redis
    assert client.connection_pool.make_connection().check_hostname is True


def test_redis_py_url_options_can_disable_certificate_verification() -> None:
    client = open_clients("rediss://localhost?ssl_cert_reqs=none", 1.0).redis
    assert client.connection_pool.make_connection().check_hostname is False


# ------------------------------------------------------------------------------------------------ failover


async def told(server: Redis, text: str) -> None:
    """Wait until a server says this of itself."""
    async with asyncio.timeout(PATIENCE_S):
        while text.encode() not in await server.ask(command("INFO")):
            await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def primary_and_replica() -> AsyncIterator[tuple[Redis, Redis]]:
    with owned(Redis()) as primary, owned(Redis("--replicaof", "127.0.0.1", str(primary.port))) as replica:
        await primary.start()
        await replica.start()
        await told(replica, "master_link_status:up")
        yield primary, replica


@pytest.mark.integration
async def test_registrations_come_back_at_the_primary_that_sentinels_name() -> None:
    silent = socket.create_server(("127.0.0.1", 0))  # takes connections and never answers
    async with primary_and_replica() as (primary, replica):
        with owned(RedisSentinel(primary.port)) as sentinel:
            await sentinel.start()
            await told(sentinel, "slaves=1")
            hosts = f"127.0.0.1:{silent.getsockname()[1]},127.0.0.1:{sentinel.port}"
            url = f"redis://{hosts}/0?sentinel=main&lease_s=1&timeout_s=3"
            server, client, late = open_registry(url), open_registry(url), open_registry(url)
            async with server.register(registration(7001)):
                await until(client, registration(7001))
                primary.kill()
                await told(replica, "role:master")
                await until(late, registration(7001))
                async with server.register(registration(7002)):
                    await until(client, registration(7001), registration(7002))
            for registry in (server, client, late):
                await registry.close()
    silent.close()


@pytest.mark.integration
@pytest.mark.parametrize("rule", ["+subscribe", "-subscribe"])
async def test_watchers_and_servers_follow_a_planned_failover(
    rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redis_watch, "READ_S", 3600.0)
    # Sentinel cannot demote the old primary or close its connections, so only its announcement reveals the failover.
    undemotable = (
        "--user",
        "default",
        "on",
        "nopass",
        "~*",
        "&*",
        "+@all",
        "-slaveof",
        "-replicaof",
        "-client",
    )
    with (
        owned(Redis("--repl-diskless-sync-delay", "0", *undemotable)) as old,
        owned(Redis("--replicaof", "127.0.0.1", str(old.port))) as new,
    ):
        await old.start()
        await new.start()
        await told(new, "master_link_status:up")
        lines = ("sentinel down-after-milliseconds main 60000", "sentinel failover-timeout main 60000")
        with owned(RedisSentinel(old.port, *lines, f"user default on nopass &* +@all {rule}")) as sentinel:
            await sentinel.start()
            url = f"redis://127.0.0.1:{sentinel.port}?sentinel=main&lease_s=3600&timeout_s=20"
            server, client, late = open_registry(url), open_registry(url), open_registry(url)
            async with (
                contextlib.aclosing(client.watch(ORDERS)) as watch,
                server.register(registration(7001)),
            ):
                await anext(watch)
                await until(client, registration(7001))
                async with asyncio.timeout(PATIENCE_S):
                    while b"+OK" not in await sentinel.ask(command("SENTINEL", "FAILOVER", "main")):
                        await asyncio.sleep(0.05)
                await told(new, "role:master")
                async with server.register(registration(7002)):  # usually reaches only the old primary
                    await told(sentinel, f"address=127.0.0.1:{new.port}")
                    async with late.register(registration(7003)):
                        await until(client, registration(7001), registration(7002), registration(7003))
            for registry in (server, client, late):
                await registry.close()


@pytest.mark.integration
async def test_a_client_leaves_a_replica_for_the_primary_that_its_name_now_resolves_to() -> None:
    async with primary_and_replica() as (old, new):
        name = Relay(old.port)  # like a DNS name, it redirects new connections and keeps existing ones
        await name.open()
        registry = RedisRegistry(f"redis://127.0.0.1:{name.port}", lease_s=60.0)
        async with registry.register(registration(7001)):
            await told(new, "db0:keys=")  # it has the registration
            await new.ask(command("REPLICAOF", "NO", "ONE"))
            await old.ask(command("REPLICAOF", "127.0.0.1", str(new.port)))
            name.lead_to(new.port)
            async with registry.register(registration(7002)):
                await until(registry, registration(7001), registration(7002))
        await registry.close()
        await name.cut()


@pytest.mark.integration
async def test_a_server_that_is_only_a_replica_is_named() -> None:
    async with primary_and_replica() as (_, replica):
        registry = RedisRegistry(f"redis://127.0.0.1:{replica.port}", timeout_s=3.0)
        with pytest.raises(RpcError, match="is a read-only replica; connect to the primary or its Sentinels"):
            async with registry.register(registration()):
                pass
        await registry.close()


@pytest.mark.integration
async def test_a_primary_that_no_sentinel_knows_is_reported_with_the_name() -> None:
    with owned(Redis()) as primary, owned(RedisSentinel(primary.port)) as sentinel:
        await primary.start()
        await sentinel.start()
        registry = open_registry(f"redis://127.0.0.1:1,127.0.0.1:{sentinel.port}?sentinel=mian&timeout_s=9")
        with pytest.raises(RpcError) as caught:
            await registry.services()
        assert "no master found for 'mian'" in caught.value.message
        assert "Error 111 connecting to 127.0.0.1:1." in caught.value.message
        assert "<redis" not in caught.value.message
        await registry.close()


@pytest.mark.integration
async def test_sentinels_have_a_login_of_their_own() -> None:
    with owned(Redis("--requirepass", "of-redis")) as primary:
        lines = ("sentinel auth-pass main of-redis", "requirepass of-sentinel")
        with owned(RedisSentinel(primary.port, *lines)) as sentinel:
            await primary.start()
            await sentinel.start()
            url = f"redis://:of-redis@127.0.0.1:{sentinel.port}?sentinel=main"
            registry = open_registry(f"{url}&sentinel_password=of-sentinel")
            assert await registry.services() == frozenset()
            await registry.close()
            with pytest.raises(ValueError, match="unknown option x") as caught:
                open_registry(f"{url}&sentinel_password=of-sentinel&x=1")
            assert "of-" not in str(caught.value)


@pytest.mark.integration
async def test_a_registration_whose_lease_ran_out_in_an_outage_stays_known_until_it_can_be_renewed(
    place: ServerPlace,
) -> None:
    async with opened(place) as server, opened(place) as other, opened(place) as client:
        watch = Watch(place, client)
        async with server.register(registration(7001)), other.register(registration(7002)):
            await watch.until(registration(7001), registration(7002))
            for cut_off in (server, client):
                await place.relay_of(cut_off).cut()
            await until(other, registration(7002))
            await place.relay_of(client).open()
            async with other.register(registration(7003)):
                await watch.until(registration(7001), registration(7002), registration(7003))
            await place.relay_of(server).open()
        await watch.until()
        await watch.close()


# ------------------------------------------------------------------------------------------------ permissions


@pytest.mark.integration
@pytest.mark.parametrize(
    ("rules", "why"),
    [
        (
            "~shop:* &shop:changes",
            f"denied access to commands: .*eval.*ACL SETUSER NAME {re.escape(COMMANDS)}",
        ),
        ("~shop:* &shop:changes +eval", r"denied access to commands: .*ACL SETUSER NAME \+@read"),
        ("~x:* &shop:changes +@all", r"denied access to the keys: .*ACL SETUSER NAME ~shop:\*"),
    ],
)
async def test_a_permission_that_a_user_lacks_is_named(rules: str, why: str) -> None:
    with owned(Redis()) as server:
        await server.start()
        await server.ask(command("ACL", "SETUSER", "ada", "on", ">secret", "resetchannels", *rules.split()))
        registry = open_registry(f"redis://ada:secret@127.0.0.1:{server.port}?prefix=shop&timeout_s=2")
        with pytest.raises(RpcError, match=why):
            async with registry.register(registration()):
                pass
        await registry.close()


@pytest.mark.parametrize(
    ("said", "missing"),
    [
        ("User keeper has no permissions to run the 'eval' command", "commands"),
        ("No permissions to access a key", "the keys"),
        ("No permissions to access a channel", "the changes channel"),
        (
            "this user has no permissions to access one of the channels used as arguments",
            "the changes channel",
        ),
    ],
)
def test_each_wording_of_a_missing_permission_is_understood(said: str, missing: str) -> None:
    outside = unavailable("h", "rpcfw", NoPermissionError(said))
    inside = unavailable(
        "h", "rpcfw", ResponseError(f"ACL failure in script: {said} script: 9ac9, on @user_script:2.")
    )
    for error in (outside, inside):
        assert str(error).startswith(f"redis at h denied access to {missing}: ")


def test_a_replica_is_known_by_the_error_of_a_script_before_redis_7() -> None:
    said = (
        "Error running script (call to f_9ac9): @user_script:33: -READONLY You can't write against a replica."
    )
    assert "is a read-only replica" in str(unavailable("h", "rpcfw", ResponseError(said)))


@pytest.mark.integration
async def test_without_the_channel_all_works_and_the_missing_permission_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(redis_watch, "READ_S", 0.1)
    with owned(Redis()) as server:
        await server.start()
        rules = f"resetchannels ~rpcfw:* {COMMANDS}"
        await server.ask(command("ACL", "SETUSER", "ada", "on", ">secret", *rules.split()))
        url = f"redis://ada:secret@127.0.0.1:{server.port}"
        member, client = open_registry(url), open_registry(url)
        fix = "denied access to the changes channel: .*ACL SETUSER NAME &rpcfw:changes"
        async with member.register(registration()):
            assert re.search(fix, member.problem)
            await until(client, registration())
            async with contextlib.aclosing(client.watch(ORDERS)) as watch:
                await anext(watch)
                async with asyncio.timeout(PATIENCE_S):
                    while "updates are delayed" not in client.problem:
                        await asyncio.sleep(0.01)
            await server.ask(command("ACL", "SETUSER", "ada", "&rpcfw:changes"))
            async with member.register(registration(7003)):
                assert member.problem == ""
        await member.close()
        await client.close()
