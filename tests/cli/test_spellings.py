"""Every command and selector accepts each form of an address and of a method's name."""

import asyncio
import json
import re

import pytest
import typer

from rpcfw import Code, Endpoint, RpcError, connect, serve, service
from rpcfw._cli import replication
from rpcfw._cli.main import app
from rpcfw._cli.serve import protocols, registry
from rpcfw._core.text.method_names import find_method
from rpcfw.config import TrafficRules
from rpcfw.generic import generic_stub
from rpcfw.grpc import Grpc
from rpcfw.middleware import RateLimit, only_for
from rpcfw.probes import probe_pages
from rpcfw.registry import open_registry

NAMES = [
    "shop.Orders.get_order",
    "shop.Orders/get_order",
    "/shop.Orders/get_order",
    "/shop.Orders/GetOrder",
    "shop.Orders.GetOrder",
    "shop_Orders_get_order",
]
NO_ADDRESSES = ("--database", "--trace-url", "--trusted-proxy")
SCHEMES = {"--registry": "rpcfw", "--register": "rpcfw", "--grpc-listen": "grpc"}
SCHEMES |= dict.fromkeys(("--http-listen", "--probes", "--metrics"), "http")
REQUIRED = {
    "run": "shop.py --data data --register rpcfw://127.0.0.1:2",
    "registry": "--data data",
    "call": "A.b",
    "bench": "A.b",
    "raft backup": "backup",
    "raft restore": "shop.py --data data",
    "rules set": "rules.toml A weight 1",
    "rules show": "rules.toml",
    "rules unset": "rules.toml A weight",
    **{f"raft {name}": "127.0.0.1:2" for name in ("add", "remove", "transfer")},
}


@service("shop.Orders")
class Orders:
    async def get_order(self, waits: bool = False) -> int:
        if waits:
            await asyncio.Event().wait()
        return 7

    async def other(self) -> None: ...


class Parsed(BaseException):
    """Ends a command once it has understood the address, before it opens a socket."""


def address_flags(command, path=()):
    for name, child in getattr(command, "commands", {}).items():
        yield from address_flags(child, (*path, name))
    for each in command.params:
        if re.search("URL|ADDRESS|HOST|A,B,C|^KEY$", each.metavar or "") and each.opts[0] not in NO_ADDRESSES:
            yield " ".join(path), each.opts[0]


def parse_run(options):
    for url in (*options.listen, *options.advertise):
        Endpoint.parse(url)
    for url in options.registries:
        open_registry(url)
    for address in filter(None, (options.metrics, options.probes)):
        probe_pages(address, None, None)
    protocols.reserved_addresses(options, str)
    replication.addresses_of(options.replication.peers)


def parse_registry(listen, lease_s, options, limits):
    for url in filter(None, (*listen, options.advertise)):
        Endpoint.parse(url)
    registry._peers(options)


@pytest.mark.slow_cases
@pytest.mark.parametrize(("command", "flag"), [*address_flags(typer.main.get_command(app))])
def test_an_address_is_a_url_or_a_host_and_port(command, flag, rpcfw, folder, monkeypatch):
    parse = Endpoint.parse

    def stop(url):
        if (endpoint := parse(url)).port == 1:
            raise Parsed(endpoint.address)
        return endpoint

    monkeypatch.setattr(Endpoint, "parse", stop)
    monkeypatch.setattr("rpcfw._cli.serve.run.run", parse_run)
    monkeypatch.setattr(registry, "run", parse_registry)
    monkeypatch.setenv("RPCFW_ENDPOINT", "mem://unused")
    monkeypatch.setenv("RPCFW_REGISTRY", "mem://unused")
    rest = [] if flag == "address" else REQUIRED.get(command, "").split()
    if command.startswith("rules") and flag == "--registry":
        rpcfw("rules", "set", "rules.toml", "A", "retries", "1")
        rest = [word.replace("weight", "retries") for word in rest]
    for address in ("127.0.0.1:1", "[::1]:1", "localhost:1"):
        for typed in (address, f"{SCHEMES.get(flag, 'tcp')}://{address}"):
            with pytest.raises(Parsed, match=re.escape(f"tcp://{address}")):
                pytest.fail(rpcfw(*command.split(), *[flag] * flag.startswith("-"), typed, *rest).err)


@pytest.mark.slow_cases
@pytest.mark.parametrize("name", NAMES)
async def test_commands_accept_a_spelling(name, rpcfw):
    async with serve(Orders(), protocols=[Grpc()]) as server:
        for url in (f"127.0.0.1:{server.endpoint.port}", server.protocols[0].endpoints[0]):
            assert "7" in (await asyncio.to_thread(rpcfw, "call", url, name)).out
            assert "waits" in (await asyncio.to_thread(rpcfw, "describe", url, name)).out


@pytest.mark.slow
def test_bench_accepts_a_spelling(start, shop):
    assert start("bench", shop, "/shop.Orders/Pid", "--seconds", "0.1", "--warm-up", "0").code() == 0


@pytest.mark.slow_cases
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("selector", ["rules", "only_for"])
async def test_selectors_accept_a_spelling(name, selector, tmp_path):
    table = {"timeout_s": 0.05, "rate_limit": {"rate_per_s": 0.001, "burst": 1}}
    (path := tmp_path / "rules.json").write_text(
        json.dumps({"rpcfw": {"rules": {"services": {name: table}}}})
    )
    rules = TrafficRules(path)
    limit = rules if selector == "rules" else only_for(Orders, RateLimit(0.001, 1), methods=[name])
    async with serve(Orders(), middleware=[limit]) as server, connect(server.endpoint, retry=None) as client:
        orders = await generic_stub(client, "shop.Orders")
        assert await orders.call(name) == 7
        await orders.call("other")
        with pytest.raises(RpcError) as caught:
            await orders.call(name)
        assert caught.value.code is Code.RESOURCE_EXHAUSTED
    async with serve(Orders()) as server, connect(server.endpoint, rules=rules, timeout_s=None) as client:
        with pytest.raises(RpcError) as caught:
            await client.stub(Orders).get_order(waits=True)
        assert caught.value.code is Code.DEADLINE_EXCEEDED


@pytest.mark.slow_cases
@pytest.mark.parametrize("name", NAMES)
def test_another_spelling_edits_the_same_rule(name, rpcfw, folder):
    rpcfw("rules", "set", "rules.toml", "/shop.Orders/get_order", "retries", "1")
    rpcfw("rules", "set", "rules.toml", name, "retries", "2")
    (rule,) = json.loads(rpcfw("rules", "show", "rules.toml", "--json").out)
    assert (rule["target"], rule["value"]) == ("shop.Orders/get_order", 2)
    assert rpcfw("rules", "unset", "rules.toml", name, "retries").code == 0


def test_an_ambiguous_name_is_rejected():
    assert find_method("A/Get", ["A/get", "A/Get"]) == "A/Get"
    with pytest.raises(ValueError, match="use A/item or A/item_get"):
        find_method("A_item_get", ["A/item", "A/item_get"])
