"""Dubbo's layout in ZooKeeper, and calls in both directions with Apache Dubbo for Python."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import quote, unquote

import pytest
from kazoo.exceptions import NoAuthError

import rpcfw
from examples.ports import free_port
from rpcfw import Code, Endpoint, Registration, RpcError
from rpcfw.grpc import Grpc
from rpcfw.registry.zookeeper import ZooKeeperRegistry
from rpcfw.registry.zookeeper.layouts import DubboLayout
from rpcfw.testing._registry.expectations import enter
from tests.registry.servers import ZooKeeper, owned
from tests.registry.test_zookeeper import registry_at

SERVICE = "demo.Greeter"
PATIENCE_S = 60


@rpcfw.service(SERVICE)
class Greeter:
    async def hello(self, name: str) -> str:
        return f"rpcfw greets {name}"

    async def spell(self, name: str) -> AsyncIterator[str]:
        for letter in name:
            yield letter


@pytest.fixture(scope="module")
def zookeeper():
    with owned(ZooKeeper()) as server:
        yield server


@pytest.fixture
async def url(zookeeper):
    await zookeeper.start()
    return f"zookeeper://127.0.0.1:{zookeeper.port}"


@contextlib.asynccontextmanager
async def dubbo_peer(url, role):
    """Run dubbo_peer.py, and yield its result."""
    program = Path(__file__).with_name("dubbo_peer.py")
    process = await asyncio.create_subprocess_exec(
        sys.executable, program, url, str(role), stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(PATIENCE_S):
            while not (line := await process.stdout.readline()).startswith(b"RESULT"):
                assert line, "the Dubbo process ended without a result"
            yield json.loads(line.removeprefix(b"RESULT"))
    finally:
        process.stdin.close()
        try:
            await asyncio.wait_for(process.communicate(), 5)
        except TimeoutError:
            process.kill()
            await process.communicate()


# ------------------------------------------------------------------------------------------------ calls


@pytest.mark.integration
async def test_a_dubbo_consumer_finds_and_calls_an_rpcfw_provider(url):
    async with (
        rpcfw.serve(Greeter(), protocols=[Grpc()]) as server,
        rpcfw.register(server, f"{url}?layout=dubbo&root=ours") as member,
    ):
        await member.registered.wait()
        async with dubbo_peer(f"{url}?group=ours", "consumer") as result:
            assert result == ["rpcfw greets Ada", ["A", "d", "a"]]


@pytest.mark.integration
async def test_an_rpcfw_client_finds_and_calls_a_dubbo_provider(url):
    async with dubbo_peer(url, free_port()), rpcfw.connect(f"{url}?layout=dubbo") as client:
        await client.ready(Greeter)
        greeter = client.stub(Greeter)
        assert await greeter.hello("Ada") == "Dubbo greets Ada"
        assert [letter async for letter in greeter.spell("Ada")] == ["A", "d", "a"]


@pytest.mark.integration
async def test_a_client_sends_the_providers_version_and_group(url):
    class Echo(Greeter):
        async def hello(self, name: str) -> str:
            metadata = rpcfw.current_call().metadata
            return f"{metadata['tri-service-version']} {metadata['tri-service-group']}"

    url += "/headers?layout=dubbo&version=2.0.0&group=eu"
    async with (
        rpcfw.serve(Echo(), protocols=[Grpc()]) as server,
        rpcfw.register(server, url) as member,
        rpcfw.connect(url) as client,
    ):
        await member.registered.wait()
        await client.ready(Greeter)
        assert await client.stub(Greeter).hello("Ada") == "2.0.0 eu"


# ------------------------------------------------------------------------------------------------ the layout


@pytest.mark.integration
async def test_two_versions_can_share_an_address_and_a_restart_replaces_only_its_own(url):
    url += "/versions?layout=dubbo"
    old, new = (Registration(SERVICE, Endpoint.parse(f"tcp://127.0.0.1:7001?weight={n}")) for n in (1, 2))
    async with contextlib.AsyncExitStack() as stack:
        registries = []
        for version, entry in (("1", old), ("2", old), ("2", new)):
            registries.append(await stack.enter_async_context(registry_at(f"{url}&version={version}")))
            await stack.enter_async_context(registries[-1].register(entry))
        seen = []
        for registry in registries[:2]:
            async with contextlib.aclosing(registry.watch(SERVICE)) as watch:
                seen += [str(entry.endpoint) for entry in await anext(watch)]
        assert seen == [
            "grpc://127.0.0.1:7001?weight=1&tri-service-version=1",
            "grpc://127.0.0.1:7001?weight=2&tri-service-version=2",
        ]
        assert await registries[0].services() == {SERVICE}
        unversioned = await stack.enter_async_context(registry_at(url))
        assert await unversioned.services() == set()


def test_a_registration_is_published_as_a_triple_url():
    layout = DubboLayout("/dubbo", version="1.0.0", group="shop/eu")
    entry = Registration(SERVICE, Endpoint.parse("tls://[::1]:7001?weight=0&tag=gray&key=key.pem"), "2.1")
    name = layout.name(entry, "a1")
    assert layout.folder(SERVICE) == "/dubbo/demo.Greeter/providers"
    assert "/" not in name
    assert unquote(name) == (
        "tri://[::1]:7001/demo.Greeter?interface=demo.Greeter&side=provider&version=1.0.0&group=shop/eu"
        "&revision=2.1&weight=0&ssl-enabled=true&dubbo.tag=gray&rpcfw.id=a1"
    )
    found = layout.read(SERVICE, name, b"")
    assert (found.endpoint.address, found.endpoint.weight, found.version) == ("grpcs://[::1]:7001", 0, "2.1")
    assert found.endpoint.labels == {
        "tag": "gray",
        "tri-service-version": "1.0.0",
        "tri-service-group": "shop/eu",
    }


@pytest.mark.parametrize(
    ("provider", "options", "selected"),
    [
        ("tri://h:1/s?methods=a,b", {}, True),
        ("dubbo://h:1/s", {}, False),
        ("tri://h:1/s?version=1", {}, False),
        ("tri://h:1/s", {"version": "1"}, False),
        ("tri://h:1/s?version=1&group=a", {"version": "1"}, False),
        ("tri://h:1/s?version=1&group=a", {"version": "*", "group": "a"}, True),
        ("tri://h:1/s?enabled=false", {}, False),
        ("tri://h:1/s?disabled=true", {}, False),
        ("tri://h:1/s?enabled=FALSE", {}, False),
        ("tri://h:1/s?disabled=True", {}, False),
        ("tri://h:1/s?default.version=1", {}, False),
        ("tri://h:1/s?default.version=1&default.group=a", {"version": "1", "group": "a"}, True),
        ("tri://h:1/s?version=2&default.version=1", {"version": "2"}, True),
        ("tri://h:1/s?group=b", {"group": "a, b"}, True),
        ("tri://h:1/s?group=a,b", {"group": "a,b"}, True),
        ("tri://h:1/s?group=a", {"group": "ab,c"}, False),
        ("tri://h:1/s", {"group": "a,"}, False),
        ("tri://[/s", {}, False),
        ("not a URL", {}, False),
    ],
)
def test_only_enabled_triple_providers_with_the_version_and_group_are_selected(provider, options, selected):
    assert DubboLayout("/dubbo", **options).address(quote(provider, safe="")) == ("h:1" if selected else "")


@pytest.mark.parametrize(
    "provider", ["tri://h/s", "tri://h:1/s?weight=x", f"tri://h:1/s?zone={'z' * 5000}"], ids=len
)
def test_an_invalid_provider_is_rejected(provider):
    with pytest.raises(ValueError, match=r"invalid endpoint|exceeds the limit"):
        DubboLayout("/dubbo").read(SERVICE, quote(provider, safe=""), b"")


@pytest.mark.parametrize(
    ("options", "endpoint", "message"),
    [
        ("", "udp://127.0.0.1:7001", "Dubbo cannot call"),
        ("&version=*", "tcp://127.0.0.1:7001", "only clients"),
    ],
)
async def test_a_registration_that_dubbo_cannot_use_is_rejected(options, endpoint, message):
    async with registry_at(f"zookeeper://127.0.0.1:{free_port()}?layout=dubbo{options}") as registry:
        with pytest.raises(RpcError, match=message) as caught:
            await enter(registry, Registration(SERVICE, Endpoint.parse(endpoint)))
    assert caught.value.code is Code.INVALID_ARGUMENT


def test_parameters_are_read_and_written_as_in_java():
    layout, url = (
        DubboLayout("/dubbo"),
        "tri://h:1/s?default.version=1&weight=-1&revision=1+b%41&ssl-enabled=TRUE",
    )
    found = layout.read(SERVICE, quote(url, safe=""), b"")
    assert (str(found.endpoint), found.version) == ("grpcs://h:1?weight=0&tri-service-version=1", "1+b%41")
    name = layout.name(Registration(SERVICE, Endpoint.parse("tcp://h:1?tag=灰度"), "1+b&c"), "a1")
    assert "&dubbo.tag=灰度&" in unquote(name)
    assert layout.read(SERVICE, name, b"").version == "1+b&c"


# ------------------------------------------------------------------------------------------------ Java providers


def echo(service):
    @rpcfw.service(service)
    class Echo:
        async def hello(self, name: str) -> str:
            metadata = rpcfw.current_call().metadata
            keys = ("tri-service-version", "tri-service-group", "token")
            return " ".join([service, *(metadata.get(key, "-") for key in keys)])

    return Echo


async def publish(registry, service, port, query, replacing=()):
    """Create a provider's node as Java does, and return its path."""
    name = quote(f"tri://127.0.0.1:{port}/{service}?{query}", safe="")
    path = f"{registry._layout.root}/{service}/providers/{name}"
    assert await registry._session.create(path, b"", replacing=replacing)
    return path


@pytest.mark.integration
@pytest.mark.parametrize("order", ["ABC", "CBA"])
async def test_services_at_one_address_each_get_their_own_current_headers(url, order):
    url += f"/{order}?layout=dubbo&version=*&group=*"
    queries = {"A": "version=1&group=eu&token=old", "B": "version=2", "C": ""}
    classes = {name: echo(name) for name in order}
    async with (
        asyncio.timeout(10),
        rpcfw.serve(*(each() for each in classes.values()), protocols=[Grpc()]) as server,
        registry_at(url) as registry,
        rpcfw.connect(url) as client,
    ):
        port = server.endpoint.port
        paths = {name: await publish(registry, name, port, queries[name]) for name in order}
        replies = {name: await client.stub(classes[name]).hello("") for name in order}
        assert replies == {"A": "A 1 eu old", "B": "B 2 - -", "C": "C - - -"}
        for name, query, replacing, expected in [
            ("A", "version=1&group=eu&token=new", [paths["A"]], "A 1 eu new"),
            ("A", "timestamp=9&token=restarted", [], "A - - restarted"),
            ("B", "", [paths["B"]], "B - - -"),
            ("C", "version=3", [paths["C"]], "C 3 - -"),
        ]:
            await publish(registry, name, port, query, replacing)
            while (reply := await client.stub(classes[name]).hello("")) == replies[name]:
                pass
            assert reply == expected
            replies[name] = reply
        stub = rpcfw.with_options(client.stub(classes["A"]), metadata={"token": "own"})
        assert await stub.hello("") == "A - - own"


@pytest.mark.integration
@pytest.mark.parametrize("served", [SERVICE, "org.demo.Greeter"], ids=["rpcfw", "java"])
async def test_a_service_is_found_under_its_java_package(url, served):
    url += f"/{served}?layout=dubbo&version=2&java_package=a:org.a,demo:org.demo"
    async with (
        rpcfw.serve(echo(served)(), protocols=[Grpc()]) as server,
        registry_at(url) as registry,
        contextlib.AsyncExitStack() as stack,
        rpcfw.connect(url) as client,
    ):
        if served == SERVICE:
            await stack.enter_async_context(registry.register(Registration(SERVICE, server.endpoint)))
            [name] = await registry._session.children(registry._layout.folder(SERVICE))
            assert "/demo.Greeter?interface=org.demo.Greeter&" in unquote(name)
        else:
            await publish(registry, served, server.endpoint.port, "version=2")
        assert await registry.services() == {"org.demo.Greeter"}
        assert await client.stub(Greeter).hello("") == f"{served} 2 - -"


@pytest.mark.parametrize("value", ["org.a&layout=dubbo", "a:&layout=dubbo", "a:b,a:c&layout=dubbo", "a:b"])
def test_an_unusable_java_package_is_rejected(value):
    with pytest.raises(ValueError, match=r"PROTO:JAVA|require layout=dubbo"):
        ZooKeeperRegistry.from_url(f"zookeeper://127.0.0.1:1?java_package={value}")


@pytest.mark.integration
async def test_a_token_is_not_logged_or_listed(url, caplog):
    async with registry_at(f"{url}/hidden?layout=dubbo") as registry:
        for port, query in enumerate(["token=s3cret", "token=s3cret&weight=x", "token=s3cret\0"], 1):
            path = await publish(registry, SERVICE, port, query)
        async with contextlib.aclosing(registry.watch(SERVICE)) as watch:
            [entry] = await anext(watch)
        denied = registry._session._error(path, NoAuthError())
    assert caplog.text.count("skipping invalid entry") == 2
    assert "s3cret" not in f"{caplog.text} {entry!r} {entry.endpoint} {entry.to_json()} {denied}"


# ------------------------------------------------------------------------------------------------ ignored providers


async def add_node(registry, provider):
    """Create the node of a provider's URL, and return its path."""
    path = f"{registry._layout.folder(SERVICE)}/{quote(provider, safe='')}"
    assert await registry._session.create(path, b"", replacing=())
    return path


async def wait_until_read(registry, path):
    """Wait until the registry's watcher has listed a node."""
    async with asyncio.timeout(PATIENCE_S):
        while path.rpartition("/")[2] not in registry._followers[SERVICE]._nodes:
            await asyncio.sleep(0.01)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("provider", "reason"),
    [
        ("dubbo://h:1/s?", "the protocol 'dubbo://' is not supported (the provider must use tri://)"),
        (
            "tri://h:1/s?version=2",
            "a provider has the version '2', but the client requires none (set version= in the registry URL)",
        ),
        (
            "tri://h:1/s?group=eu",
            "a provider has the group 'eu', but the client requires none (set group= in the registry URL)",
        ),
        ("tri://h:1/s?disabled=true", "a provider is disabled (enable it in Dubbo)"),
        ("tri://h:1/s?enabled=false", "a provider is disabled (enable it in Dubbo)"),
        ("tri://user:s3cret@[/s?", "a node's name is not a URL"),
    ],
    ids=["protocol", "version", "group", "disabled", "not enabled", "invalid"],
)
async def test_a_client_that_ignores_every_provider_says_why(url, caplog, provider, reason):
    url += "/ignored?layout=dubbo"
    async with registry_at(url) as registry, rpcfw.connect(url) as client:
        await add_node(registry, f"{provider}&token=s3cret")
        with pytest.raises(RpcError, match="lists no servers"):
            await client.stub(Greeter).hello("Ada")
    assert caplog.messages == [f"ZooKeeper: ignoring every provider of demo.Greeter: {reason}"]


@pytest.mark.integration
async def test_ignored_providers_are_reported_once_until_one_can_be_used(url, caplog):
    async with (
        registry_at(f"{url}/once?layout=dubbo") as registry,
        contextlib.aclosing(registry.watch(SERVICE)) as watch,
    ):
        assert not await anext(watch)
        assert not caplog.messages
        for provider in ("dubbo://h:1/s", "dubbo://h:2/s", "tri://h:3/s?group=eu"):
            await wait_until_read(registry, await add_node(registry, provider))
        assert len(caplog.messages) == 1

        usable = await publish(registry, SERVICE, 4, "")
        assert await anext(watch)
        await wait_until_read(registry, await add_node(registry, "dubbo://h:5/s"))
        assert len(caplog.messages) == 1

        await publish(registry, SERVICE, 4, "disabled=true", replacing=[usable])
        assert not await anext(watch)
        [_, message] = caplog.messages
        assert [message.count(word) for word in ("dubbo://", "'eu'", "disabled")] == [1, 1, 1]


@pytest.mark.integration
async def test_the_warning_about_ignored_providers_is_one_short_line(url, caplog):
    async with registry_at(f"{url}/long?layout=dubbo") as registry:
        await add_node(registry, f"{'x' * 5000}://h:1/s")
        for number in range(20):
            await add_node(registry, f"tri://h:1/s?version={number}%s\x1b[2J\u2028{'9' * 5000}")
        async with contextlib.aclosing(registry.watch(SERVICE)) as watch:
            assert not await anext(watch)
    [message] = caplog.messages
    assert message.isprintable()
    assert len(message) < 1000
    assert message.endswith("; and 16 more")
