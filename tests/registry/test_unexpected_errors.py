"""An unexpected exception in a watch or a renewal is logged and retried, in virtual time."""

import asyncio
import contextlib
import logging

import pytest

import rpcfw
import rpcfw.registry.zeroconf  # the import starts a process, which virtual time forbids
from rpcfw.naming import replica
from rpcfw.registry import open_registry
from rpcfw.testing import simulate
from tests.naming.places import QUIET, Shop, serve_names
from tests.naming.test_outages import Watcher, shop_at
from tests.registry.test_lease_keeper import Script, entry, keeper, problems, store  # noqa: F401  # fixtures

FAULTS = {
    "dns": ("dns://127.0.0.1/shop.test:7000", "dns.endpoints.Finder.find"),
    "etcd": ("etcd://127.0.0.1:1", "etcd.watch.EtcdFollower._range"),
    "file": ("file:///services.toml", "file.FileRegistry._read_file"),
    "kubernetes": (
        "kubernetes://shop/orders?api_server=http://127.0.0.1:1",
        "kubernetes.api.ApiServer.follow",
    ),
    "redis": ("redis://127.0.0.1:1", "redis.store.RedisServer.read"),
    "zeroconf": ("zeroconf://", "zeroconf.discovery.Discovery._query"),
    "zookeeper": ("zookeeper://127.0.0.1:1", "zookeeper.watch.ZooKeeperFollower._refresh"),
}


class LibraryError(Exception):
    """Shows the request's headers in its `repr`, as the errors of aiohttp do."""

    def __repr__(self):
        return "LibraryError(Authorization='secret')"


class Fault:
    """Replaces a function, and raises an error in each call."""

    def __init__(self, kind=LibraryError):
        self.kind, self.calls = kind, 0

    def __call__(self, *arguments):
        self.calls += 1
        raise self.kind("a bug")


async def hang(*arguments):
    await asyncio.Event().wait()


@contextlib.asynccontextmanager
async def watching(url):
    registry = open_registry(url)
    first = asyncio.ensure_future(anext(registry.watch("shop.Orders"), None))
    try:
        yield registry
    finally:
        await registry.close()
        await first


def logged(caplog):
    """Return the exception class of each warning and error, or None if it has no traceback."""
    assert "secret" not in caplog.text
    return [each.exc_info and each.exc_info[0] for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.fixture(autouse=True)
def no_subscription(monkeypatch):
    monkeypatch.setattr("rpcfw.registry.redis.RedisRegistry._listen", hang)


@pytest.mark.parametrize("kind", [LibraryError, asyncio.CancelledError])
@pytest.mark.parametrize("name", FAULTS)
async def test_a_failing_watch_is_logged_once_and_retried(name, kind, virtual_clock, monkeypatch, caplog):
    url, target = FAULTS[name]
    monkeypatch.setattr(f"rpcfw.registry.{target}", fault := Fault(kind))
    async with watching(url) as registry:
        await asyncio.sleep(200)
        assert 100 < fault.calls < 220
        assert f"{kind.__name__}: a bug" in registry.problem
        assert "secret" not in registry.problem
    assert logged(caplog) == [kind]


async def test_an_error_is_logged_again_if_it_differs_or_had_stopped(virtual_clock, monkeypatch, caplog):
    url, target = FAULTS["kubernetes"]
    steps = [(0, KeyError), (0, KeyError), (0, TypeError), (0, KeyError), (3600, KeyError)]

    async def follow(self, name, changed, started):
        started()  # clears the problem, which must not cause a warning for each attempt
        if not steps:
            await hang()
        delay_s, kind = steps.pop(0)
        await asyncio.sleep(delay_s)
        raise kind

    monkeypatch.setattr(f"rpcfw.registry.{target}", follow)
    async with watching(url) as registry:
        await asyncio.sleep(4000)
        assert registry.problem == ""
    assert logged(caplog) == [KeyError, TypeError, KeyError]


async def test_an_error_during_cancellation_does_not_restart_a_watch(virtual_clock, monkeypatch, caplog):
    url, target = FAULTS["kubernetes"]
    fault = Fault()

    async def follow(*arguments):
        try:
            await hang()
        finally:
            fault()

    monkeypatch.setattr(f"rpcfw.registry.{target}", follow)
    async with watching(url) as registry:
        await asyncio.sleep(1)
    assert (fault.calls, registry.problem, logged(caplog)) == (1, "", [LibraryError])


@pytest.mark.parametrize(
    ("url", "target"),
    [
        ("redis://127.0.0.1:1", "redis.RedisRegistry._listen"),
        ("redis://127.0.0.1:1?sentinel=main", "redis.store.RedisServer._subscription"),
        ("zookeeper://127.0.0.1:1", "zookeeper.session.ZooKeeperSession._new_client"),
    ],
)
async def test_the_tasks_that_support_a_watch_are_retried(url, target, virtual_clock, monkeypatch, caplog):
    monkeypatch.setattr("rpcfw.registry.redis.store.RedisServer.read", hang)
    monkeypatch.setattr(f"rpcfw.registry.{target}", fault := Fault())
    async with watching(url):
        await asyncio.sleep(60)
    assert fault.calls > 10
    assert logged(caplog).count(LibraryError) == 1


async def test_a_failed_cleanup_does_not_block_the_next_registration(keeper, store, virtual_clock, caplog):  # noqa: F811
    async def end():
        store.end = Script().end
        await asyncio.sleep(1)
        raise LibraryError

    store.end = end
    async with keeper.register(entry(7001)):
        pass
    async with keeper.register(entry(7002)):
        assert [*store.kept] == [entry(7002).key]
    await keeper.close()
    assert logged(caplog) == [LibraryError]


@pytest.mark.parametrize(
    ("owner", "method"),
    [
        (replica.RegistryReplica, "_session_began"),
        (replica.RegistryReplica, "_register_shard"),
        (replica.EntryReader, "read"),
    ],
)
def test_the_built_in_registry_catches_up_after_an_error(owner, method, monkeypatch, caplog):
    async def scenario(simulation):
        simulation.host("names1", serve_names)
        simulation.host("one", shop_at("rpcfw://names1"))
        async with Watcher(simulation, "rpcfw://names1") as watcher:
            with monkeypatch.context() as patch:
                patch.setattr(owner, method, fault := Fault())
                await asyncio.sleep(30)
            await watcher.until("one")
        assert fault.calls > 10

    simulate(scenario, seed=0)
    assert 1 <= logged(caplog).count(LibraryError) <= 2  # the server and the watcher each have a session


class OwnRegistry:
    """Renews each registration in a task group, so that an error ends the `register` block."""

    def __init__(self, entering=(), renewing=()):
        self.entering, self.renewing, self.listed = [*entering], [*renewing], []

    @contextlib.asynccontextmanager
    async def register(self, entry):
        if self.entering:
            raise self.entering.pop(0)
        async with asyncio.TaskGroup() as group:
            renewal = group.create_task(self._renew())
            self.listed.append(entry)
            try:
                yield
            finally:
                self.listed.remove(entry)
                renewal.cancel()

    async def _renew(self):
        await asyncio.sleep(3)
        if self.renewing:
            raise self.renewing.pop(0)


@contextlib.asynccontextmanager
async def registered(registry):
    async with (
        rpcfw.serve(Shop("one"), listen="mem://one", limits=QUIET) as server,
        rpcfw.register(server, registry),
    ):
        yield


async def test_a_server_registers_again_after_a_failed_renewal(virtual_clock, caplog):
    registry = OwnRegistry(renewing=[LibraryError(), LibraryError()])
    async with registered(registry):
        await asyncio.sleep(20)
        assert len(registry.listed) == 1
    assert registry.listed == []
    assert logged(caplog) == [ExceptionGroup]


async def test_a_running_server_keeps_trying_to_register(virtual_clock, caplog):
    registry = OwnRegistry([rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "away"), LibraryError(), LibraryError()])
    async with registered(registry):
        await asyncio.sleep(20)
        assert len(registry.listed) == 1
    assert logged(caplog) == [None, LibraryError]


async def test_an_error_in_the_first_registration_is_raised(virtual_clock):
    with pytest.raises(LibraryError):
        async with registered(OwnRegistry([LibraryError()])):
            pass
