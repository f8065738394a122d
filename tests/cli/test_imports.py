"""Pins the modules that `import rpcfw`, `rpcfw --version` and `rpcfw call` load."""

import re
import subprocess
import sys

import pytest

OPTIONAL = re.compile(
    r"(rich|uvloop|numpy|httptools|ngh2|google|jwt|redis|zeroconf|aiohttp|opentelemetry|prometheus_client|rpcfw_codegen"
    r"|rpcfw\.(auth|config|grpc|http|naming|raft|storage|telemetry|testing|transactions)"
    r"|rpcfw\._protocols\.(grpc|http|protobuf)|rpcfw\.registry\.(dns|etcd|redis|zeroconf|zookeeper))\b"
)
MAIN = "from rpcfw._cli.main import main; main()"


def loaded(code, *arguments):
    """Run code in a new interpreter, and return the modules that are loaded when it exits."""
    report = "import atexit, sys; atexit.register(lambda: print(*sys.modules, file=sys.stderr))\n"
    command = [sys.executable, "-c", report + code, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    modules = set(done.stderr.split())
    assert "rpcfw" in modules
    assert not [*filter(OPTIONAL.match, modules)]
    return modules


@pytest.mark.parametrize("code", ["import rpcfw", MAIN])
def test_import_and_version_load_neither_client_nor_server(code):
    assert not loaded(code, "--version") & {
        "pydantic",
        "rpcfw._cli.commands",
        "rpcfw._client",
        "rpcfw._core.interface",
        "rpcfw._server",
    }


@pytest.mark.slow
def test_call_loads_no_other_command_and_neither_server_nor_cluster(shop):
    modules = loaded(MAIN, "call", shop, "rpcfw.Health.check")
    assert {name for name in modules if name.startswith("rpcfw._cli.commands.")} == {
        "rpcfw._cli.commands.calls"
    }
    assert not modules & {"rpcfw._client.cluster.cluster", "rpcfw._protocols.dispatcher", "rpcfw._server"}


@pytest.mark.slow
def test_a_public_name_can_be_patched_before_its_first_use():
    code = """
import rpcfw
from unittest import mock
with mock.patch("rpcfw.connect") as connect:
    assert rpcfw.serve and not hasattr(rpcfw, "missing") and rpcfw.connect is connect
assert rpcfw.connect is not connect
"""
    assert "pydantic" not in loaded(code)


@pytest.mark.slow
@pytest.mark.parametrize(
    "check", ["rpcfw.middleware.Retry", "rpcfw.blocking.connect", "'Server' in dir(rpcfw)"]
)
def test_names_and_submodules_are_visible_after_a_bare_import(check):
    assert "rpcfw._server.server" not in loaded(f"import rpcfw; assert {check}")
