"""rpcfw's own options, and the client that is built from them."""

import re
from pathlib import Path

import pytest

import rpcfw
from rpcfw._cli.configured import override
from rpcfw.config.client import connect
from rpcfw.config.config import Config
from rpcfw.config.options import ClientTable, LogTable, Options, ServerTable
from rpcfw.config.source import ConfigError


@rpcfw.service("test.Echo")
class Echo:
    async def echo(self, text: str) -> str:
        return text


@pytest.fixture
def saved(tmp_path):
    def save(text):
        (tmp_path / "rpcfw.toml").write_text(text)
        return tmp_path / "rpcfw.toml"

    return save


def test_derived_tables_build_the_options_classes(saved, monkeypatch):
    monkeypatch.setenv("RPCFW_SERVER__LIMITS__CONNECTION__MAX_STREAMS", "7")
    path = saved("[rpcfw]\nserver.limits = {threads = 3, idle_s = 'none'}\nclient.cluster.outlier = 'none'\n")
    options = Config(Options, path, section="rpcfw").current
    limits = rpcfw.Limits(threads=3, idle_s=None, connection=rpcfw.ConnectionLimits(max_streams=7))
    assert options.server.limits.build() == limits
    assert override(options.server.limits.model_dump(exclude_unset=True), rpcfw.Limits(), [])[0] == limits
    assert options.client.cluster.build() == rpcfw.ClusterOptions(outlier=None)
    assert options.client.options.build() == rpcfw.ConnectionOptions()


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("client.options.pool_size = 0", "pool_size must be at least 1"),
        ("client.cluster.heartbeat = 1", "heartbeat_s"),
        ("server.limits.threads = true", "expected a number"),
        ("server.listen = ['htp://a']", "server.listen"),
    ],
)
def test_invalid_options_name_their_key(saved, line, message):
    with pytest.raises(ConfigError, match=message):
        _ = Config(Options, saved(f"[rpcfw]\n{line}\n"), section="rpcfw").current


async def test_connect_uses_the_client_table_unless_an_argument_overrides_it(saved):
    async with rpcfw.serve(Echo()) as server:
        table = f"servers = ['{server.endpoint}']\ntimeout_s = 33\nretries = 0\nbalancer = 'round_robin'\n"
        path = saved(f"[rpcfw.client]\n{table}cluster.wait_s = 20\n")
        async with connect(path) as client:
            assert (await client.stub(Echo).echo("tea"), client.timeout_s) == ("tea", 33)
        async with connect(path, timeout_s=44) as client:
            assert client.timeout_s == 44


async def test_connect_requires_servers(saved):
    with pytest.raises(ConfigError, match=r"rpcfw\.client\.servers: not set"):
        await connect(saved("")).__aenter__()


def test_the_reference_lists_every_key():
    page = (Path(__file__).parents[2] / "docs/reference/configuration-keys.md").read_text()
    keys = {*ServerTable.model_fields, *ClientTable.model_fields, *LogTable.model_fields}
    assert keys <= set(re.findall(r"`(\w+)`", page))
