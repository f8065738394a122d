"""Configuration in real etcd, Redis and ZooKeeper servers."""

import asyncio
import base64
import contextlib
import json
import signal
import subprocess
import sys

import pydantic
import pytest
from kazoo.client import KazooClient

import rpcfw
from rpcfw.config import Config
from rpcfw.config.opening import open_source
from rpcfw.config.rules.editing import set_rule
from rpcfw.config.source import ConfigError
from rpcfw.config.stores.store import MAX_BYTES, StoreSource
from rpcfw.registry.remote import StoreUnavailable
from tests.registry.servers import Etcd, Redis, Relay, ZooKeeper, owned

KEY = "shop/config.json"
KINDS = {"etcd": Etcd, "redis": Redis, "zookeeper": ZooKeeper}
PATIENCE_S = 30
integration = pytest.mark.integration


class Store:
    """A server, written to without the code under test."""

    def __init__(self, scheme, server):
        self.scheme, self.server = scheme, server

    def url(self, key=KEY, query=""):
        return f"{self.scheme}://127.0.0.1:{self.server.port}/{key}{query}"

    async def etcd(self, path, **body):
        data = json.dumps(body, default=lambda value: base64.b64encode(value).decode())
        request = f"POST /v3/kv/{path} HTTP/1.0\r\nContent-Length: {len(data)}\r\n\r\n{data}"
        head, _, reply = (await self.server.ask(request.encode())).partition(b"\r\n\r\n")
        assert b" 200 " in head, reply
        return json.loads(reply)

    async def write(self, data, key=KEY):
        """Set the key, or delete it if `data` is None."""
        if self.scheme == "etcd":
            await self.etcd("deleterange" if data is None else "put", key=key.encode(), value=data)
        elif self.scheme == "redis":
            command = [
                "redis-cli",
                "-p",
                str(self.server.port),
                *(["del"] if data is None else ["-x", "set"]),
            ]
            await asyncio.to_thread(subprocess.run, [*command, key], input=data, check=True)
        else:
            await asyncio.to_thread(self._write_node, f"/{key}", data)

    def _write_node(self, path, data):
        client = KazooClient(f"127.0.0.1:{self.server.port}")
        client.start()
        try:
            client.ensure_path(path)
            client.delete(path) if data is None else client.set(path, data)
        finally:
            client.stop()
            client.close()


@pytest.fixture(scope="module")
def servers():
    with contextlib.ExitStack() as stack:
        yield {scheme: stack.enter_context(owned(kind())) for scheme, kind in KINDS.items()}


@pytest.fixture(params=KINDS)
async def store(request, servers):
    store = Store(request.param, servers[request.param])
    await store.server.start()
    await store.write(None)
    return store


def only(*schemes):
    return pytest.mark.parametrize("store", schemes, indirect=True)


@contextlib.asynccontextmanager
async def following(url):
    """Yield a function that waits until a document, or an error with some text, is read after a notification."""
    async with opened(url) as source, contextlib.aclosing(source.changes()) as changes:

        async def sees(expected):
            async with asyncio.timeout(PATIENCE_S):
                async for _ in changes:
                    try:
                        if await source.read() == expected:
                            return
                    except ConfigError as error:
                        if isinstance(expected, str) and expected in str(error):
                            return
            pytest.fail("the changes ended")

        yield sees


@contextlib.asynccontextmanager
async def opened(url):
    source = open_source(url)
    try:
        yield source
    finally:
        await source.close()


@pytest.fixture
def no_periodic_checks(monkeypatch):
    """Make etcd and ZooKeeper depend on their notifications."""
    monkeypatch.setattr(StoreSource, "_check_s", 3600)


@integration
@pytest.mark.usefixtures("no_periodic_checks")
async def test_writes_of_other_clients_are_seen_even_after_a_deletion(store):
    async with following(store.url()) as sees:
        await sees({})
        await store.write('{"name": "茶"}'.encode("utf-16"))
        await sees({"name": "茶"})
        await store.write(b'{"name": ')
        await sees("invalid JSON")
        await store.write(None)
        await sees("the key has disappeared" if store.scheme == "redis" else {})
        await store.write(b'{"name": "tea"}')
        await sees({"name": "tea"})
        await store.write(b"")
        await sees({})


@integration
@pytest.mark.usefixtures("no_periodic_checks")
async def test_changes_are_followed_after_a_restart_without_data(store):
    await store.write(b'{"n": 1}')
    async with following(store.url(query="?lease_s=1&timeout_s=1" * (store.scheme == "zookeeper"))) as sees:
        await sees({"n": 1})
        store.server.kill()
        await sees(store.scheme)
        store.server.forget()
        await store.server.start()
        for n in (2, 3):
            await store.write(b'{"n": %d}' % n)
            await sees({"n": n})


@integration
async def test_a_hung_store_is_reported_and_followed_again(store, monkeypatch):
    monkeypatch.setattr(StoreSource, "_check_s", 0.1)
    async with following(store.url(query="?timeout_s=0.5")) as sees:
        await sees({})
        store.server._process.send_signal(signal.SIGSTOP)
        try:
            await sees("did not respond in time")
        finally:
            store.server._process.send_signal(signal.SIGCONT)
        await store.write(b'{"n": 1}')
        await sees({"n": 1})


@integration
@only("etcd")
@pytest.mark.usefixtures("no_periodic_checks")
async def test_a_watch_resumes_after_compaction_and_a_restart(store):
    async with following(store.url()) as sees:
        await sees({})
        for _ in range(3):
            reply = await store.etcd("put", key=b"other", value=b"x")
        await store.etcd("compaction", revision=reply["header"]["revision"], physical=True)
        store.server.kill()
        await store.server.start()
        for n in (1, 2):
            await store.write(b'{"n": %d}' % n)
            await sees({"n": n})


@integration
@only("zookeeper")
@pytest.mark.usefixtures("no_periodic_checks")
async def test_a_watch_resumes_after_the_session_expires(store):
    relay = Relay(store.server.port)
    await relay.open()
    try:
        async with following(f"zookeeper://127.0.0.1:{relay.port}/{KEY}?lease_s=0.4&timeout_s=1") as sees:
            await sees({})
            await relay.cut()
            await sees("ZooKeeper at")
            await asyncio.sleep(0.8)  # longer than the session timeout
            await store.write(b'{"n": 1}')
            await relay.open()
            await sees({"n": 1})
            await store.write(b'{"n": 2}')
            await sees({"n": 2})
    finally:
        await relay.cut()


@integration
async def test_concurrent_updates_are_not_lost(store):
    async def increment():
        async with opened(store.url()) as source:
            for _ in range(5):
                await source.update(lambda document: {"n": document.get("n", 0) + 1})

    await asyncio.gather(*(increment() for _ in range(5)))
    async with following(store.url()) as sees:
        await sees({"n": 25})


@integration
async def test_an_update_keeps_toml_comments_and_rejects_a_large_document(store):
    await store.write(b"n = 1  # a note\n", "a.toml")
    async with opened(store.url("a.toml")) as source:
        await source.update(lambda document: {"n": 2})
        with pytest.raises(ConfigError, match="exceeds 1,000,000 bytes"):
            await source.update(lambda document: {"n": "x" * MAX_BYTES})
        assert (await source._get()).data == b"n = 2  # a note\n"


@integration
async def test_a_missing_redis_permission_names_the_key():
    with owned(Redis(*["--user", "me", "on", ">p@ss", "+@all", "~allowed"])) as server:
        await server.start()
        async with following(f"redis://me:p%40ss@127.0.0.1:{server.port}/2/allowed") as sees:
            await sees({})
        async with opened(f"redis://me:p%40ss@127.0.0.1:{server.port}/other") as source:
            with pytest.raises(ConfigError, match=r"me:\*\*\*@.*ACL SETUSER NAME ~other$"):
                await source.read()


CLIENT = """
import asyncio, sys, rpcfw
from rpcfw.config.client import connect

@rpcfw.service("test.Clock")
class Clock:
    async def has_short_timeout(self) -> bool: ...

async def main():
    async with connect(sys.argv[1]) as client:
        before = None
        while True:
            if (now := await client.stub(Clock).has_short_timeout()) != before:
                print(before := now, flush=True)
            await asyncio.sleep(0.02)

asyncio.run(main())
"""


@rpcfw.service("test.Clock")
class Clock:
    async def has_short_timeout(self) -> bool:
        return rpcfw.current_call().deadline - asyncio.get_running_loop().time() < 100


@contextlib.asynccontextmanager
async def running_clients(store, count):
    """Yield a function that waits until all client processes print a line."""
    async with rpcfw.serve(Clock()) as server, contextlib.AsyncExitStack() as stack:
        options = {"servers": [str(server.endpoint)], "timeout_s": 1000}
        await store.write(json.dumps({"rpcfw": {"client": options}}).encode())
        clients = []
        for _ in range(count):
            client = await asyncio.create_subprocess_exec(
                *(sys.executable, "-c", CLIENT, store.url()), stdout=subprocess.PIPE
            )
            stack.push_async_callback(client.communicate)
            stack.callback(client.kill)
            clients.append(client)

        async def next_lines():
            async with asyncio.timeout(2 * PATIENCE_S):
                return {await client.stdout.readline() for client in clients}

        yield next_lines


@integration
@only("etcd", "zookeeper")
async def test_a_rule_reaches_all_running_client_processes(store):
    async with running_clients(store, 3) as next_lines, opened(store.url()) as source:
        assert await next_lines() == {b"False\n"}
        await set_rule(source, "test.Clock", "timeout_s", 50)
        assert await next_lines() == {b"True\n"}


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("etcd://me:secret@127.0.0.1", "has no key"),
        ("etcd://me:secret@127.0.0.1:x/a", "invalid address"),
        ("redis://me:secret@127.0.0.1/0", "has no key"),
        ("redis://me:secret@127.0.0.1/a?ca=x", "requires TLS"),
        ("redis://me:secret@127.0.0.1/a?prefix=x", "unknown option prefix"),
        ("zookeeper://me:secret@127.0.0.1/a/../b", "not a valid ZooKeeper path"),
        ("zookeeper://me:secret@127.0.0.1/a?timeout_s=0", "timeout_s must be a positive"),
    ],
)
def test_an_invalid_url_is_rejected_without_showing_its_password(url, reason):
    with pytest.raises(ConfigError, match=reason) as raised:
        open_source(url)
    assert "secret" not in str(raised.value)


@integration
async def test_the_last_good_document_survives_a_typo_an_outage_and_data_loss(store, tmp_path):
    model = pydantic.create_model("Shop", n=(int, 0))
    url = store.url(query=f"?cache={tmp_path}&timeout_s=1" + "&lease_s=1" * (store.scheme == "zookeeper"))

    async def at_startup():
        return (await Config(model, url).reload()).n

    await store.write(b'{"n": 1}')
    assert await at_startup() == 1
    assert [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()] == [0o600]
    await store.write(b'{"n": "x"}')
    assert await at_startup() == 1
    async with following(url) as sees:
        await sees({"n": "x"})
        store.server.kill()
        assert await at_startup() == 1
        store.server.forget()
        await store.server.start()
        await sees("the key has disappeared")
    assert await at_startup() == 1
    await store.write(b"")
    assert await at_startup() == 0


@integration
@only("redis")
async def test_a_rollback_between_two_checks_is_seen(store):
    await store.write(b'{"n": 1}')
    async with opened(store.url()) as source, contextlib.aclosing(source.changes()) as changes:
        await anext(changes)
        await store.write(b'{"n": 2}')
        assert await source.read() == {"n": 2}
        await store.write(b'{"n": 1}')
        await asyncio.wait_for(anext(changes), PATIENCE_S)


@integration
@only("etcd")
async def test_an_update_whose_reply_is_lost_applies_once(store, monkeypatch):
    async def lose_reply(url, path, *rest):
        reply = await ask(url, path, *rest)
        if path == "kv/txn":
            monkeypatch.undo()
            raise StoreUnavailable("no reply")
        return reply

    async with opened(store.url().replace("//", f"//localhost:{store.server.port},")) as source:
        ask = source._gateway._ask
        monkeypatch.setattr(source._gateway, "_ask", lose_reply)
        with pytest.raises(ConfigError, match="may have been applied"):
            await source.update(lambda document: {"n": document.get("n", 0) + 1})
        assert await source.read() == {"n": 1}


@integration
@only("redis")
async def test_an_update_of_a_lost_key_starts_from_the_retained_document(store):
    await store.write(b'{"a": 1}')
    async with opened(store.url()) as source:
        await source.read()
        await source.update(lambda document: document | {"b": 2})
        await store.write(None)
        await source.update(lambda document: document | {"c": 3})
        assert await source.read() == {"a": 1, "b": 2, "c": 3}
