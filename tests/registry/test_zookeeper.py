"""The ZooKeeper registry against a real server: the contract, sessions, ACLs, TLS and invalid nodes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import sys
import threading
import uuid

import pytest
import trustme
from cryptography.hazmat.primitives import serialization
from kazoo.client import KazooClient
from kazoo.security import make_digest_acl

from examples.ports import free_port
from rpcfw.errors import Code, RpcError
from rpcfw.registry import lease_keeper, open_registry
from rpcfw.testing import registry_contract
from rpcfw.testing._registry.expectations import enter, opened, soon, watching
from rpcfw.testing._registry.places import ORDERS, registration
from tests.registry import servers
from tests.registry.servers import Dying, ServerPlace, ZooKeeper, owned


@pytest.fixture(scope="module")
def zookeeper():
    with owned(ZooKeeper()) as server:
        yield server


@pytest.fixture
def chroot():
    return f"/tests/{uuid.uuid4().hex}"


@pytest.fixture(autouse=True)
def no_thread_is_left(monkeypatch):
    monkeypatch.setattr(lease_keeper, "LEAVING_S", 0.3)
    before = set(threading.enumerate())
    yield
    assert not [thread for thread in set(threading.enumerate()) - before if "asyncio" not in thread.name]


class Place(ServerPlace):
    patience_s = 30.0


def place_of(zookeeper, chroot, *, lease_s=1, timeout_s=10, forgets=False):
    options = f"lease_s={lease_s}&timeout_s={timeout_s}"
    return Place(
        zookeeper,
        lambda port: open_registry(f"zookeeper://127.0.0.1:{port}{chroot}?{options}"),
        forgets=forgets,
    )


@pytest.fixture
async def place(zookeeper, chroot):
    async with place_of(zookeeper, chroot) as place:
        yield place


@pytest.fixture
async def patient_place(zookeeper, chroot):
    """A place whose sessions never expire during a test."""
    async with place_of(zookeeper, chroot, lease_s=300, timeout_s=20) as place:
        yield place


@pytest.fixture
async def admin(zookeeper):
    """A client that bypasses rpcfw."""
    await zookeeper.start()
    client = KazooClient(f"127.0.0.1:{zookeeper.port}")
    client.start()
    yield client
    client.stop()
    client.close()


@contextlib.asynccontextmanager
async def registry_at(url):
    registry = open_registry(url)
    try:
        yield registry
    finally:
        await registry.close()


# ------------------------------------------------------------------------------------------------ the contract


@pytest.mark.parametrize("check", registry_contract.ALL, ids=registry_contract.name_of)
@pytest.mark.integration
async def test_contract(check, zookeeper, chroot):
    lease_s = 10 if check in registry_contract.REGISTERING else 1
    timeout_s = 3 if check is registry_contract.registering_during_an_outage_is_unavailable else 10
    async with place_of(zookeeper, chroot, lease_s=lease_s, timeout_s=timeout_s) as place:
        await check(place)


# ------------------------------------------------------------------------------------------------ sessions


@pytest.mark.integration
async def test_a_server_registers_again_after_its_session_expires(place):
    async with opened(place) as server, watching(place) as (_, watch), server.register(registration()):
        await watch.until(registration())
        await place.relay_of(server).cut()
        await watch.until()
        assert "cannot be reached: connection refused" in server.problem
        await place.relay_of(server).open()
        await watch.until(registration())
        await soon(place, lambda: not server.problem, "the problem to be cleared")


@pytest.mark.integration
async def test_a_short_disconnection_keeps_the_node_and_the_watch(patient_place, admin, chroot):
    place, one, two = patient_place, registration(7001), registration(7002)
    async with opened(place) as other, watching(place) as (registry, watch), registry.register(one):
        await watch.until(one)
        (node,) = admin.get_children(f"{chroot}/rpcfw/{ORDERS}")
        await place.relay_of(registry).cut()
        await soon(place, lambda: bool(registry.problem), "the problem to be set")
        async with other.register(two):
            await place.relay_of(registry).open()
            await watch.until(one, two, always=one)
            await soon(place, lambda: not registry.problem, "the problem to be cleared")
        await watch.until(one, always=one)
        assert admin.get_children(f"{chroot}/rpcfw/{ORDERS}") == [node]


@pytest.mark.integration
async def test_after_data_loss_servers_register_again_and_watchers_keep_them(zookeeper, chroot):
    one, two = registration(7001), registration(7002)
    async with (
        place_of(zookeeper, chroot, lease_s=4, timeout_s=4, forgets=True) as place,
        opened(place) as server,
        watching(place) as (client, watch),
        server.register(one),
    ):
        await watch.until(one)
        await place.relay_of(server).cut()
        await place.stop_backend()
        await soon(place, lambda: bool(client.problem), "the problem to be set")
        await place.start_backend()
        await soon(place, lambda: not client.problem, "a new session")
        async with client.register(two):
            await watch.until(one, two, always=one)
            await place.relay_of(server).open()
            async with watching(place) as (_, fresh):
                await fresh.until(one, two)


@pytest.mark.integration
async def test_a_restarted_server_replaces_the_node_of_its_killed_process(
    patient_place, zookeeper, admin, chroot
):
    folder = f"{chroot}/rpcfw/{ORDERS}"
    async with Dying(f"zookeeper://127.0.0.1:{zookeeper.port}{chroot}?lease_s=300") as process:
        await process.kill()
    (old,) = admin.get_children(folder)
    old_session = admin.exists(f"{folder}/{old}").ephemeralOwner
    async with opened(patient_place) as server, server.register(registration()):
        (new,) = admin.get_children(folder)
        data, stat = admin.get(f"{folder}/{new}")
    assert stat.ephemeralOwner not in (0, old_session)
    assert data == registration().to_json()


@pytest.mark.integration
async def test_deleted_nodes_are_created_and_watched_again(patient_place, admin, chroot):
    place = patient_place
    async with opened(place) as server, watching(place) as (_, watch), server.register(registration()):
        await watch.until(registration())
        await place.relay_of(server).cut()
        admin.delete(chroot, recursive=True)
        await watch.until()
        await place.relay_of(server).open()
        await watch.until(registration())


@pytest.mark.integration
async def test_a_new_session_replaces_the_node_of_the_previous_one(patient_place, admin, chroot):
    place, folder = patient_place, f"{chroot}/rpcfw/{ORDERS}"
    async with opened(place) as server, server.register(registration()):
        old = admin.get_children(folder)
        await place.relay_of(server).cut()
        await soon(place, lambda: bool(server.problem), "the problem to be set")
        client = server._session._client
        server._session._replace.set()  # as if the session timeout had passed only on this side
        await soon(place, lambda: server._session._client not in (None, client), "a new client")
        await place.relay_of(server).open()
        await soon(place, lambda: admin.get_children(folder) != old, "the node to be replaced")
        assert len(admin.get_children(folder)) == 1


@pytest.mark.integration
async def test_an_unreachable_server_in_the_list_is_skipped(zookeeper, chroot):
    await zookeeper.start()
    hosts = f"127.0.0.1:{free_port()},127.0.0.1:{zookeeper.port},127.0.0.1:{free_port()}"
    for _ in range(5):  # the order is random
        async with registry_at(f"zookeeper://{hosts}{chroot}") as registry:
            assert await registry.services() == frozenset()


@pytest.mark.time_limit(60)
async def test_closing_interrupts_a_server_that_never_responds():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"zookeeper://127.0.0.1:{silent.getsockname()[1]}?lease_s=3600&timeout_s=0.2"
        async with registry_at(url) as registry:
            with pytest.raises(RpcError, match="did not respond") as caught:
                await registry.services()
    assert caught.value.code is Code.UNAVAILABLE


@pytest.mark.integration
async def test_a_thousand_servers_are_read_without_overfilling_kazoos_queue(patient_place, admin, chroot):
    entries = [registration(port) for port in range(7000, 8000)]
    admin.ensure_path(f"{chroot}/rpcfw/{ORDERS}")
    with admin.transaction() as transaction:
        for entry in entries:
            name = entry.endpoint.address.replace("/", "%2F")
            transaction.create(f"{chroot}/rpcfw/{ORDERS}/{name}@1", entry.to_json())
    async with watching(patient_place) as (registry, watch):
        assert await registry.services() == {ORDERS}
        registry._session._client._connection._write_sock.setblocking(False)  # fail instead of blocking
        await watch.until(*entries)


# ------------------------------------------------------------------------------------------------ security


@pytest.mark.integration
async def test_only_the_same_user_can_register_but_anyone_can_watch(patient_place, zookeeper, chroot, caplog):
    caplog.set_level(logging.DEBUG)
    address = f"127.0.0.1:{zookeeper.port}{chroot}"
    async with (
        registry_at(f"zookeeper://shop:s%40cret@{address}") as owner,
        owner.register(registration()),
        registry_at(f"zookeeper://shop:wrong@{address}?timeout_s=2") as other,
        watching(patient_place) as (_, watch),
    ):
        with pytest.raises(RpcError, match=r"denied access to .*check the node's ACL"):
            await enter(other, registration(weight=1))
        await watch.until(registration())
    assert "s@cret" not in caplog.text


@pytest.mark.integration
async def test_invalid_and_unreadable_nodes_are_skipped_and_logged_once(patient_place, admin, chroot, caplog):
    folder, valid = f"{chroot}/rpcfw/{ORDERS}", registration(7005).to_json()
    admin.create(f"{folder}/empty", None, makepath=True)
    admin.create(f"{folder}/text", b"\xff not JSON")
    admin.create(f"{folder}/tcp:%2F%2F127.0.0.1:1@other-address", valid)
    admin.create(f"{folder}/tcp:%2F%2F127.0.0.1:7005@private", valid, [make_digest_acl("a", "b", all=True)])
    async with watching(patient_place) as (registry, watch):
        await watch.until()
        async with registry.register(registration()):
            await watch.until(registration())
    assert caplog.text.count("skipping invalid entry") == 4


@pytest.mark.integration
async def test_tls_verifies_both_sides(tmp_path):
    authority, port = trustme.CA(), free_port()
    ca, cert, stranger = tmp_path / "ca.pem", tmp_path / "cert.pem", tmp_path / "stranger.pem"
    authority.cert_pem.write_to_path(ca)
    trustme.CA().cert_pem.write_to_path(stranger)
    issued = authority.issue_cert("127.0.0.1")
    key = serialization.load_pem_private_key(issued.private_key_pem.bytes(), None)
    pkcs8 = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    cert.write_bytes(pkcs8 + issued.cert_chain_pems[0].bytes())
    settings = (
        *(f"secureClientPort={port}", "secureClientPortAddress=127.0.0.1"),
        "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory",
        *(f"ssl.keyStore.location={cert}", f"ssl.trustStore.location={ca}"),
    )
    url = f"zookeeper://127.0.0.1:{port}?timeout_s=20"
    with owned(ZooKeeper(*settings)) as server:
        await server.start()
        async with registry_at(f"{url}&ca={ca}&cert={cert}") as registry, registry.register(registration()):
            assert await registry.services() == {ORDERS}
        for options, message in (
            (f"ca={stranger}", "certificate verification failed"),
            (f"ca={ca}", "cert="),
        ):
            async with registry_at(f"{url}&{options}") as registry:
                with pytest.raises(RpcError, match=message):
                    await registry.services()


# ------------------------------------------------------------------------------------------------ URLs


@pytest.mark.parametrize(
    ("rest", "message"),
    [
        ("host:port", "invalid address 'host:port'"),
        ("a:1,,b:2", "invalid address ''"),
        ("shop@host", "missing user or password"),
        ("shop:secret@host/a/../b", "not a valid ZooKeeper path"),
        ("host/a%00", "not a valid ZooKeeper path"),
        ("host?layout=curator", "unknown layout 'curator'"),
        ("host?version=1.0", "require layout=dubbo"),
        ("host?backup=other", "unknown option backup"),
        ("host?lease_s=0", "lease_s must be a positive number"),
    ],
)
def test_an_invalid_url_is_rejected_without_its_password(rest, message):
    with pytest.raises(ValueError, match=message) as caught:
        open_registry(f"zookeeper://{rest}")
    assert "secret" not in str(caught.value)


def test_the_extra_is_named_if_kazoo_is_missing(monkeypatch):
    monkeypatch.setitem(sys.modules, "kazoo.client", None)
    for name in ("nodes", "session"):
        monkeypatch.delitem(sys.modules, f"rpcfw.registry.zookeeper.{name}", raising=False)
    with pytest.raises(ImportError, match=r"pip install 'rpcfw\[zookeeper\]'"):
        open_registry("zookeeper://127.0.0.1")


@pytest.mark.integration
async def test_a_protected_service_does_not_hide_the_others(patient_place, admin, chroot, caplog):
    async with watching(patient_place) as (registry, _), registry.register(registration()):
        admin.create(f"{chroot}/rpcfw/bank.Ledger", acl=[make_digest_acl("a", "b", all=True)])
        assert await registry.services() == await registry.services() == {ORDERS}
    assert caplog.text.count("not listing the service 'bank.Ledger'") == 1


@pytest.mark.integration
async def test_a_silent_connection_is_replaced_despite_frequent_requests(zookeeper, chroot, monkeypatch):
    silent = set()
    writers = set()

    async def forward(reader, writer):
        writers.add(writer)
        while data := await reader.read(65536):
            if writer not in silent:
                writer.write(data)
        if writer not in silent:
            raise ConnectionResetError

    async def until_answered(registry):
        async with asyncio.timeout(Place.patience_s):
            while True:
                with contextlib.suppress(RpcError):
                    return await registry.services()
                await asyncio.sleep(0.05)

    monkeypatch.setattr(servers, "_pass", forward)
    async with place_of(zookeeper, chroot, lease_s=4, timeout_s=0.6) as place, opened(place) as registry:
        await until_answered(registry)
        silent.update(writers)
        assert await until_answered(registry) == frozenset()
