"""The clients of `rpcfw.config`: their servers, propagation and breakers, and the blocking client."""

import subprocess
import sys

import pytest

import rpcfw
from rpcfw.auth import BearerToken
from rpcfw.breaker import ConsecutiveFailures, FailureRatio
from rpcfw.config import Config, ConfigError, Options, connect, connect_blocking, open_source
from rpcfw.errors import Code, RpcError


@rpcfw.service("test.Back")
class Back:
    attempts = 0

    async def metadata(self) -> dict[str, str]:
        return {name: value for name, value in rpcfw.current_call().metadata.items() if name[0] != ":"}

    @rpcfw.idempotent
    async def fail(self) -> None:
        self.attempts += 1
        raise RpcError(Code.UNAVAILABLE, "broken")


@rpcfw.service("test.Front")
class Front:
    def __init__(self, back: Back) -> None:
        self._back = back

    async def metadata(self) -> dict[str, str]:
        return await self._back.metadata()


@pytest.fixture
def saved(tmp_path):
    def save(*lines):
        (tmp_path / "rpcfw.toml").write_text("\n".join(["[rpcfw]", *lines, ""]))
        return tmp_path / "rpcfw.toml"

    return save


@pytest.fixture
def back():
    return Back()


@pytest.fixture
def port(back):
    with rpcfw.blocking.serve(back) as server:
        yield server.endpoint.port


@pytest.fixture
def servers(port):
    return f"client.servers = ['tcp://127.0.0.1:{port}']"


@pytest.mark.parametrize("in_environment", [False, True])
async def test_a_client_reads_only_the_registries_of_the_server_table(
    saved, port, monkeypatch, caplog, in_environment
):
    monkeypatch.setenv("BACK_PORT", str(port))
    lines = ["server.advertise = ['tcp://${POD_IP}:7000']", "server.key_of_a_later_release = 1"]
    if in_environment:
        monkeypatch.setenv("RPCFW_SERVER__REGISTRIES", f"static://127.0.0.1:{port} static://127.0.0.1:{port}")
    else:
        lines.append("server.registries = ['static://127.0.0.1:${BACK_PORT}']")
    async with connect(saved(*lines)) as client:
        assert await client.stub(Back).metadata() == {}
    assert not caplog.records


async def test_a_client_ignores_a_variable_named_like_the_server_table(saved, servers, monkeypatch):
    monkeypatch.setenv("RPCFW_SERVER", "the application's own variable")
    async with connect(saved(servers)) as client:
        await client.stub(Back).metadata()


async def test_a_registry_without_a_scheme_is_the_built_in_one(saved, back):
    async with rpcfw.naming.serve("tcp://127.0.0.1:0") as registry, rpcfw.serve(back) as server:
        address = f"127.0.0.1:{registry.endpoint.port}"
        async with (
            rpcfw.register(server, f"rpcfw://{address}"),
            connect(saved(f"server.registries = ['{address}']")) as client,
        ):
            assert await client.stub(Back).metadata() == {}


async def test_invalid_registries_only_fail_a_client_that_needs_them(saved, servers, caplog):
    registries = "server.registries = ['${REGISTRY_OF_SERVERS}']"
    async with connect(saved(registries, servers)) as client:
        assert await client.stub(Back).metadata() == {}
    assert not caplog.records
    with pytest.raises(ConfigError, match=r"rpcfw.toml.*server.registries.*REGISTRY_OF_SERVERS is not set"):
        connect_blocking(saved(registries))


@pytest.mark.parametrize(
    ("arguments", "added"),
    [({}, {}), ({"middleware": []}, {}), ({"middleware": [BearerToken("t")]}, {"authorization": "Bearer t"})],
)
async def test_middleware_adds_to_the_configured_propagation(saved, servers, arguments, added):
    async with (
        connect(saved(servers, "client.propagate = ['request-id']"), **arguments) as inner,
        rpcfw.serve(Front(inner.stub(Back))) as front,
        rpcfw.connect(front.endpoint) as outer,
    ):
        stub = rpcfw.with_options(outer.stub(Front), metadata={"request-id": "7", "private": "8"})
        assert await stub.metadata() == {"request-id": "7"} | added


@pytest.mark.parametrize("propagate", ["", "client.propagate = ['request-id']"])
@pytest.mark.parametrize(
    ("retries", "arguments", "attempts"),
    [("", {}, 3), ("", {"middleware": []}, 1), ("client.retries = 1", {"middleware": []}, 2)],
)
async def test_propagation_does_not_change_the_retries(
    saved, servers, back, *, propagate, retries, arguments, attempts
):
    async with connect(saved(servers, propagate, retries), **arguments) as client:
        with pytest.raises(RpcError, match="broken"):
            await client.stub(Back).fail()
    assert back.attempts == attempts


@pytest.mark.parametrize(("name", "value"), [("middleware", BearerToken("t")), ("cluster", {"subset": 2})])
def test_an_argument_of_the_wrong_type_is_named(saved, servers, name, value):
    with pytest.raises(TypeError, match=f"^{name}"):
        connect_blocking(saved(servers, "client.propagate = ['a']", "client.breaker = true"), **{name: value})


async def test_the_breaker_stops_calls_to_a_failing_server(saved, servers, back):
    async with connect(saved(servers, "client.breaker = true", "client.retries = 0")) as client:
        for _ in range(25):
            with pytest.raises(RpcError):
                await client.stub(Back).fail()
    assert back.attempts == 20


@pytest.mark.parametrize(
    ("arguments", "subset", "breaker"),
    [
        ({}, 5, FailureRatio),
        ({"cluster": rpcfw.ClusterOptions(subset=2)}, 2, FailureRatio),
        ({"cluster": rpcfw.ClusterOptions(breaker=ConsecutiveFailures)}, None, ConsecutiveFailures),
    ],
)
async def test_only_another_breaker_replaces_the_configured_one(saved, servers, arguments, subset, breaker):
    path = saved(servers, "client.breaker = true", "client.cluster.subset = 5")
    async with connect(path, **arguments) as client:
        options = client._cluster.options
    assert (options.subset, type(options.breaker())) == (subset, breaker)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("client.propagate = ['Request-Id']", "client.propagate.*use 'request-id'"),
        ("client.propagate = ['*']", "client.propagate.*credentials"),
        ("client.breakers = true", "client.breakers.*breaker"),
        ("log.access.sample_ratio = 2", "log.access.sample_ratio"),
        ("log.access.slow = 2", "log.access.slow.*slow_s"),
        ("log.access = true", "log.access.*dictionary"),
    ],
)
def test_an_invalid_key_is_named(saved, line, message):
    with pytest.raises(ConfigError, match=message):
        _ = Config(Options, saved(line), section="rpcfw").current


def test_a_blocking_client_follows_the_options_and_the_traffic_rules(saved, servers, back):
    path = saved(servers, "client.timeout_s = 33", "rules.services.'test.Back'.retries = 1")
    with connect_blocking(path) as client, pytest.raises(RpcError, match="broken"):
        client.stub(Back).fail()
    assert (client.client.timeout_s, back.attempts) == (33, 2)


def test_a_blocking_client_without_settings_says_where_they_go():
    with pytest.raises(ConfigError, match=r"rpcfw.client.servers.*server.registries.*RPCFW_CONFIG"):
        connect_blocking()


def test_a_blocking_client_rejects_a_source_whose_connection_it_cannot_close(saved, servers):
    with pytest.raises(TypeError, match="path or URL"):
        connect_blocking(open_source(saved(servers)))


SITE = """
import asyncio, os, sys, threading, time
import rpcfw, rpcfw.config
from rpcfw.config.files import DiskSource

@rpcfw.service("test.Back")
class Back:
    async def metadata(self) -> dict[str, str]: ...

async def read(self):  # like a store whose host name takes a while to resolve
    asyncio.get_running_loop().run_in_executor(None, time.sleep, 0.2)
    return self.read_now()

async def import_under_asgi():
    return rpcfw.config.connect_blocking(sys.argv[1])

def call_in_a_child():
    if os.fork() == 0:
        try:
            print(client.stub(Back).metadata(), flush=True)
        except rpcfw.RpcError as error:
            print(error.code.name, flush=True)
        os._exit(0)
    os.wait()

DiskSource.read = read
descriptors = len(os.listdir("/dev/fd"))
client = asyncio.run(import_under_asgi())
print(threading.active_count(), len(os.listdir("/dev/fd")) - descriptors, flush=True)
call_in_a_child()
call_in_a_child()
with client:
    client.stub(Back).metadata()
    call_in_a_child()
"""


def test_a_blocking_client_survives_forks_until_its_first_call(saved, port):
    path = saved(f"server.registries = ['static://127.0.0.1:{port}', 'static://127.0.0.1:{port}?zone=a']")
    site = subprocess.run(
        [sys.executable, "-c", SITE, path], capture_output=True, text=True, timeout=60, check=False
    )
    assert site.stdout.splitlines() == ["1 0", "{}", "{}", "FAILED_PRECONDITION"], site.stderr


def test_the_configuration_does_not_import_the_blocking_client():
    code = "import sys, rpcfw.config; sys.exit('rpcfw.blocking' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], timeout=60, check=True)
