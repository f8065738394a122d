"""The gRPC example: its generated files are current, and its Node client prints what the README shows."""

import asyncio
import os
import shutil

import pytest

import rpcfw
from examples.grpc.warehouse import Warehouse
from rpcfw_codegen import generate_proto
from tests.docs.pages import ROOT, blocks_of
from tests.examples.http_clients.programs import run
from tests.tools import NODE_MODULES

EXAMPLE = ROOT / "examples/grpc"


def test_the_proto_file_and_its_lock_are_current(monkeypatch):
    monkeypatch.chdir(ROOT)
    files = generate_proto("examples.grpc.warehouse", EXAMPLE.relative_to(ROOT) / "protos")
    assert [file.path.name for file in files if file.path.read_text() == file.text] == [
        "shop.proto",
        "warehouse_proto_lock.py",
    ]


@pytest.mark.integration
async def test_the_node_client_prints_what_the_readme_shows(tmp_path):
    shutil.copy(EXAMPLE / "client.mjs", tmp_path)
    shutil.copytree(EXAMPLE / "protos", tmp_path / "protos")
    (tmp_path / "node_modules").symlink_to(NODE_MODULES)
    environment = {**os.environ, "no_grpc_proxy": "127.0.0.1", "FORCE_COLOR": "0"}
    async with rpcfw.serve(Warehouse(), protocols=[rpcfw.grpc.Grpc()]) as server:
        address = f"127.0.0.1:{server.endpoint.port}"
        output = await asyncio.to_thread(run, "node", "client.mjs", address, cwd=tmp_path, env=environment)
    (shown,) = [block.text for block in blocks_of(EXAMPLE / "README.md") if block.marker == "output"]
    assert output == shown
