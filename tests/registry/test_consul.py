"""The files, commands and URLs of docs/recipes/consul.md, against a real Consul agent."""

import asyncio
import contextlib
import json
import subprocess
import urllib.request

import pytest

import rpcfw
from examples.ports import free_port
from rpcfw.registry import open_registry
from rpcfw.registry.dns.lookup import DnsResolver
from tests.cli.conftest import TIMEOUT_S, processes
from tests.docs.pages import ROOT, blocks_of
from tests.registry.servers import RealServer, owned
from tests.tools import program

pytestmark = pytest.mark.integration

BLOCKS = [*blocks_of(ROOT / "docs/recipes/consul.md")]
FILES = {block.note: block.text for block in BLOCKS if block.marker == "file"}
COMMAND, URL, CANARY_URL = (block.text.strip() for block in BLOCKS if block.language == "text")
NAME = "_shop-orders._tcp.service.consul"
SHOP = """
import os, rpcfw

@rpcfw.service("shop.Orders")
class Orders:
    async def tag(self) -> str:
        return os.environ["TAG"]

server = rpcfw.serve(Orders(), readiness=[lambda: not os.path.exists(os.environ["TAG"] + ".down")])
"""


@rpcfw.service("shop.Orders")
class Orders:
    async def tag(self) -> str: ...


class Consul(RealServer):
    """A development agent that only uses loopback."""

    def __init__(self, configuration=FILES["dns.json"]):
        super().__init__()
        self.dns_port = free_port()
        ports = {"http": self.port, "dns": self.dns_port, "server": free_port(), "serf_lan": free_port()}
        local = {
            "node_name": "test",
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "disable_update_check": True,
            "ports": ports | {"serf_wan": -1, "grpc": -1},
        }
        (self.folder / "local.json").write_text(json.dumps(local))
        (self.folder / "dns.json").write_text(configuration)

    def command(self):
        return (program("consul"), "agent", "-dev", "-log-level=warn", f"-config-dir={self.folder}")

    async def answers(self):
        return b'"127.0.0.1:' in await self.ask(b"GET /v1/status/leader HTTP/1.0\r\n\r\n")

    def url(self, documented):
        return documented.replace("8600", str(self.dns_port)) + "?min_ttl_s=0.1"

    def run(self, *arguments):
        environment = {"CONSUL_HTTP_ADDR": f"127.0.0.1:{self.port}", "CHECKPOINT_DISABLE": "1"}
        subprocess.run([program("consul"), *arguments], env=environment, check=True, timeout=TIMEOUT_S)

    def put(self, path, body):
        url = f"http://127.0.0.1:{self.port}/v1/{path}"
        request = urllib.request.Request(url, json.dumps(body).encode(), method="PUT")
        urllib.request.urlopen(request, timeout=TIMEOUT_S).close()

    def add_instances(self, numbers):
        for number in numbers:
            address = f"127.0.{number // 250}.{number % 250 + 1}"
            service = {"Service": "shop-orders", "ID": str(number), "Address": address, "Port": 7000}
            self.put("catalog/register", {"Node": "fleet", "Address": "127.0.0.1", "Service": service})


@contextlib.asynccontextmanager
async def watching(url):
    registry = open_registry(url)
    try:
        async with contextlib.aclosing(registry.watch("shop.Orders")) as watch:
            yield watch
    finally:
        await registry.close()


async def until_weights(watch, expected):
    async with asyncio.timeout(TIMEOUT_S):
        while {entry.endpoint.port: entry.endpoint.weight for entry in await anext(watch)} != expected:
            pass


def start_server(consul, start, tag, weight):
    """Start and register a server as in the recipe, and return its port."""
    port, probes = free_port(), free_port()

    def local(text):
        text = text.replace("10.0.0.7", "127.0.0.1").replace(":8081", ":PROBES")
        return text.replace("7000", str(port)).replace("PROBES", str(probes))

    start(*local(COMMAND).split()[1:], TAG=tag).serving()
    path = consul.folder / "orders.json"
    path.write_text(local(FILES["orders.json"].replace("stable", tag).replace("100", str(weight))))
    consul.run("services", "register", path)
    return port


async def test_clients_follow_health_tags_and_weights(tmp_path, caplog):
    (tmp_path / "shop.py").write_text(SHOP)
    with owned(Consul()) as consul, processes(tmp_path) as start:
        await consul.start()
        stable = start_server(consul, start, "stable", 100)
        canary = start_server(consul, start, "canary", 20)
        async with watching(consul.url(URL)) as watch:
            await until_weights(watch, {stable: 100, canary: 20})
            assert (await DnsResolver("127.0.0.1", consul.dns_port).targets(NAME)).ttl_s == 0
            patient = rpcfw.ClusterOptions(attempt_s=TIMEOUT_S, wait_s=TIMEOUT_S)
            async with rpcfw.connect(consul.url(CANARY_URL), cluster=patient) as client:
                assert {await client.stub(Orders).tag() for _ in range(20)} == {"canary"}

            (tmp_path / "canary.down").touch()
            await until_weights(watch, {stable: 100})

            check = {"Name": "disk", "ServiceID": f"shop-orders-{stable}", "TTL": "1h", "Status": "warning"}
            consul.put("agent/check/register", check)
            await until_weights(watch, {stable: 1})

            caplog.clear()
            consul.run("maint", "-enable", "-service", f"shop-orders-{stable}")
            await until_weights(watch, {})
            assert "does not exist in DNS" in caplog.text


@pytest.mark.parametrize(
    ("configuration", "instances", "listed"),
    [("{}", 10, 3), (FILES["dns.json"], 300, 300)],
    ids=["default", "recipe"],
)
async def test_consul_lists_three_instances_unless_it_is_configured(configuration, instances, listed):
    with owned(Consul(configuration)) as consul:
        await consul.start()
        consul.add_instances(range(instances))
        async with watching(consul.url(URL)) as watch:
            assert [entry.endpoint.weight for entry in await anext(watch)] == [1] * listed


@pytest.mark.long
async def test_a_large_service_is_listed_completely_or_with_a_warning(caplog):
    with owned(Consul()) as consul:
        await consul.start()
        consul.add_instances(range(900))
        async with watching(consul.url(URL)) as watch:
            assert len(await anext(watch)) == 900
            assert "truncated" not in caplog.text
            consul.add_instances(range(900, 1100))
            for _ in range(2):
                assert 900 < len(await anext(watch)) < 1100
        assert caplog.text.count("truncated") == 1
