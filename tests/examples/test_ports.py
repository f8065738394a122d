"""Ports that are chosen before their servers start: no two servers get the same one."""

import subprocess
import sys

import pytest

import rpcfw
from examples import ports
from examples.processes import PROJECT


@rpcfw.service
class Echo:
    async def echo(self, text: str) -> str:
        return text


def test_a_port_is_not_given_twice(monkeypatch):
    port = ports.free_port()
    monkeypatch.setattr(ports, "_PORTS", range(port, port + 1))
    with pytest.raises(OSError, match=f"no free port from {port} to {port}"):
        ports.free_port()


def test_another_process_does_not_get_it_either():
    program = f"from examples import ports; ports._PORTS = [{ports.free_port()}]; ports.free_port()"
    other = subprocess.run([sys.executable, "-c", program], cwd=PROJECT, capture_output=True, check=False)
    assert b"OSError: no free port" in other.stderr


@pytest.mark.both_loops
async def test_calls_are_refused_until_its_server_listens():
    url = ports.free_url()
    async with rpcfw.connect(url, retry=None) as client:
        with pytest.raises(rpcfw.RpcError, match="refused"):
            await client.stub(Echo).echo("early")
    async with rpcfw.serve(Echo(), listen=url), rpcfw.connect(url) as client:
        assert await client.stub(Echo).echo("now") == "now"
