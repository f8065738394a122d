"""Calls between rpcfw and Dubbo for Java, which find each other in ZooKeeper.

test_dubbo.py runs these tests in a network namespace. The Java programs are in dubbo/.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import Code, RpcError
from rpcfw.grpc import Grpc
from tests.registry.servers import ZooKeeper, owned
from tests.tools import PEERS

SHARED = "peer.Greeter"
"""The service that Java provides. rpcfw also provides it in the group `mixed`."""
PYTHON_ONLY = "peer.PythonGreeter"
FORCE_INTERFACE = "-Ddubbo.application.service-discovery.migration=FORCE_INTERFACE"
LOG_LEVELS = [
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
    "-Dorg.slf4j.simpleLogger.log.org.apache.dubbo.common.utils.NetUtils=error",  # it expects a network
]
LARGE = "0123456789" * 500_000
PATIENCE_S = 60


def greeter_class(service: str) -> type:
    @rpcfw.service(service)
    class Greeter:
        def __init__(self, title: str) -> None:
            self.title = title

        async def hello(self, name: str) -> str:
            return f"{self.title} greets {name}"

        async def find(self, name: str) -> str:
            raise RpcError(Code.NOT_FOUND, f"no user {name}")

        async def spell(self, name: str) -> AsyncIterator[str]:
            for letter in name:
                yield letter

        async def join(self, letters: AsyncIterator[str]) -> str:
            return "".join([letter async for letter in letters])

        async def shout(self, texts: AsyncIterator[str]) -> AsyncIterator[str]:
            async for text in texts:
                yield text.upper()

    return Greeter


Greeter = greeter_class(SHARED)
PythonGreeter = greeter_class(PYTHON_ONLY)


class Java:
    """A running Java program, which answers each line of its input with one line."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def read(self) -> str:
        line = self._process.stdout.readline()
        assert line, "the Java program has ended"
        return line.removesuffix("\n")

    def call(self, service: str, method: str, text: str, *, version: str = "", group: str = "") -> str:
        """Return the replies to a consumer's call, separated by commas, or its error."""
        self._process.stdin.write("\t".join([service, version, group, method, text]) + "\n")
        self._process.stdin.flush()
        return self.read()


@contextlib.contextmanager
def java(main: str, url: str, home: Path, *options: str) -> Iterator[Java]:
    """Run a class of the Java program, and yield it once it is ready."""
    command = [
        *("java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"),
        *(f"-Duser.home={home}", *LOG_LEVELS, *options),
        *("-cp", f"{PEERS}/dubbo/classes:{PEERS}/dubbo/dependency/*", f"peer.{main}", url),
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            program = Java(process)
            assert program.read() == "ready"
            yield program
        finally:
            process.kill()


@contextlib.contextmanager
def rpcfw_provider(greeter: object, url: str) -> Iterator[None]:
    with (
        rpcfw.blocking.serve(greeter, listen="tcp://127.0.0.1:0", protocols=[Grpc()]) as server,
        rpcfw.blocking.register(server, url) as member,
    ):
        assert member.wait_registered(PATIENCE_S)
        yield


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """Yield the URL of ZooKeeper. Every Java program needs it, so none can start outside the namespace."""
    links = json.loads(subprocess.check_output(["ip", "-json", "link", "show"]))
    if [link["ifname"] for link in links if "UP" in link["flags"]] != ["lo"]:
        pytest.fail("Dubbo would listen on the network; run test_dubbo.py instead", pytrace=False)
    with owned(ZooKeeper()) as zookeeper:
        asyncio.run(zookeeper.start())
        yield f"zookeeper://127.0.0.1:{zookeeper.port}"


@pytest.fixture(scope="module")
def providers(url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start the providers of both frameworks, and yield the registry URL for rpcfw."""
    registry = f"{url}?layout=dubbo"
    with (
        rpcfw_provider(PythonGreeter("rpcfw"), registry),
        rpcfw_provider(PythonGreeter("rpcfw 2.0.0"), f"{registry}&version=2.0.0"),
        rpcfw_provider(PythonGreeter("rpcfw eu"), f"{registry}&group=eu"),
        rpcfw_provider(Greeter("rpcfw mixed"), f"{registry}&group=mixed"),
        java("Provider", url, tmp_path_factory.mktemp("provider")),
    ):
        yield registry


@pytest.fixture(scope="module")
def consumer(url: str, providers: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Java]:
    with java("Caller", url, tmp_path_factory.mktemp("consumer")) as program:
        yield program


@contextlib.asynccontextmanager
async def connected(url: str) -> AsyncIterator[Greeter]:
    async with rpcfw.connect(url, timeout_s=PATIENCE_S) as client:
        await client.ready(Greeter)
        yield client.stub(Greeter)


async def letters_of(text: str) -> AsyncIterator[str]:
    for letter in text:
        yield letter


# ------------------------------------------------------------------------------------------------ rpcfw calls Java


async def test_rpcfw_makes_the_four_kinds_of_call(providers: str) -> None:
    async with connected(providers) as greeter:
        assert await greeter.hello("Ada") == "Java greets Ada"
        assert [letter async for letter in greeter.spell("Ada")] == ["A", "d", "a"]
        assert await greeter.join(letters_of("Ada")) == "Ada"
        assert [text async for text in greeter.shout(letters_of("Ada"))] == ["A", "D", "A"]


async def test_rpcfw_receives_an_error(providers: str) -> None:
    async with connected(providers) as greeter:
        with pytest.raises(RpcError, match="no user Ada") as caught:
            await greeter.find("Ada")
    assert caught.value.code is Code.NOT_FOUND


async def test_rpcfw_sends_and_receives_a_large_message(providers: str) -> None:
    async with connected(providers) as greeter:
        is_intact = await greeter.hello(LARGE) == f"Java greets {LARGE}"
    assert is_intact


@pytest.mark.parametrize(("option", "title"), [("version=2.0.0", "Java 2.0.0"), ("group=eu", "Java eu")])
async def test_rpcfw_selects_a_version_or_group(providers: str, option: str, title: str) -> None:
    async with connected(f"{providers}&{option}") as greeter:
        assert await greeter.hello("Ada") == f"{title} greets Ada"


async def test_rpcfw_sends_the_token_that_a_provider_requires(providers: str) -> None:
    async with connected(f"{providers}&group=guarded") as greeter:
        assert await greeter.hello("Ada") == "Java guarded greets Ada"
        with pytest.raises(RpcError, match="incorrect token"):
            await rpcfw.with_options(greeter, metadata={"token": "wrong"}).hello("Ada")


async def test_rpcfw_calls_the_providers_of_both_frameworks(providers: str) -> None:
    replies = set()
    async with asyncio.timeout(PATIENCE_S), connected(f"{providers}&group=mixed") as greeter:
        while len(replies) < 2:
            replies.update(await asyncio.gather(*(greeter.hello("Ada") for _ in range(10))))
    assert replies == {"Java mixed greets Ada", "rpcfw mixed greets Ada"}


# ------------------------------------------------------------------------------------------------ Java calls rpcfw


def test_java_makes_the_four_kinds_of_call(consumer: Java) -> None:
    assert consumer.call(PYTHON_ONLY, "hello", "Ada") == "rpcfw greets Ada"
    assert consumer.call(PYTHON_ONLY, "spell", "Ada") == "A,d,a"
    assert consumer.call(PYTHON_ONLY, "join", "Ada") == "Ada"
    assert consumer.call(PYTHON_ONLY, "shout", "Ada") == "A,D,A"


def test_java_receives_an_error(consumer: Java) -> None:
    assert consumer.call(PYTHON_ONLY, "find", "Ada") == "NOT_FOUND: no user Ada"


def test_java_sends_and_receives_a_large_message(consumer: Java) -> None:
    is_intact = consumer.call(PYTHON_ONLY, "hello", LARGE) == f"rpcfw greets {LARGE}"
    assert is_intact


def test_java_selects_a_version_or_group(consumer: Java) -> None:
    assert consumer.call(PYTHON_ONLY, "hello", "Ada", version="2.0.0") == "rpcfw 2.0.0 greets Ada"
    assert consumer.call(PYTHON_ONLY, "hello", "Ada", group="eu") == "rpcfw eu greets Ada"


def replies_of_mixed_providers(consumer: Java) -> set[str]:
    """Return the distinct replies to so many calls that a random choice reaches every known provider."""
    return {consumer.call(SHARED, "hello", "Ada", group="mixed") for _ in range(100)}


def test_a_default_consumer_sends_nothing_to_rpcfw_beside_a_java_provider(consumer: Java) -> None:
    assert replies_of_mixed_providers(consumer) == {"Java mixed greets Ada"}


@pytest.mark.usefixtures("providers")
def test_discovery_by_interface_shares_the_calls(url: str, tmp_path: Path) -> None:
    with java("Caller", url, tmp_path, FORCE_INTERFACE) as consumer:
        assert replies_of_mixed_providers(consumer) == {"Java mixed greets Ada", "rpcfw mixed greets Ada"}
