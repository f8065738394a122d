"""The server scenarios of MCP's conformance suite that apply to a server that only has tools."""

import asyncio
import dataclasses
import re
from asyncio.subprocess import PIPE, STDOUT
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw.mcp import Mcp, tool
from tests.tools import NODE_MODULES, TOOLS

pytestmark = pytest.mark.integration

SCENARIOS = [
    "server-initialize",
    "ping",
    "tools-list",
    "tools-call-simple-text",
    "tools-call-error",
    "tools-call-with-progress",
    "json-schema-2020-12",
    "dns-rebinding-protection",
]


@dataclasses.dataclass
class address:  # the suite expects this name
    street: str
    city: str
    forward_to: "address | None" = None  # the suite expects `$defs`, which only a recursive type has


@rpcfw.service
class Fixtures:
    @tool
    async def test_simple_text(self) -> str:
        return "This is a simple text response for testing."

    @tool
    async def test_error_handling(self) -> str:
        raise rpcfw.RpcError(rpcfw.Code.ABORTED, "This tool intentionally returns an error for testing")

    @tool
    async def test_tool_with_progress(self) -> AsyncIterator[int]:
        for percent in (0, 50, 100):
            yield percent
            await asyncio.sleep(0.05)

    @tool
    async def json_schema_2020_12_tool(self, name: str, address: address) -> None: ...


@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_scenario(scenario, tmp_path):
    mcp = Mcp()
    async with rpcfw.serve(Fixtures(), listen="tcp://127.0.0.1:0", protocols=[mcp]):
        process = await asyncio.create_subprocess_exec(
            *(
                TOOLS / "node/bin/node",
                NODE_MODULES / "@modelcontextprotocol/conformance/dist/index.js",
                "server",
            ),
            *("--url", f"{mcp.endpoints[0]}/mcp", "--scenario", scenario),
            cwd=tmp_path,
            stdout=PIPE,
            stderr=STDOUT,
        )
        output = (await process.communicate())[0].decode()
    assert process.returncode == 0, output
    assert re.search(r"Passed: ([1-9])/\1, 0 failed, 0 warnings", output), output
