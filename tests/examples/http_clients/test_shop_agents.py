"""The official MCP clients use the shop, whose services require tokens and have two workers each."""

import contextlib
import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.tools import NODE_MODULES, program

pytestmark = pytest.mark.integration

CUSTOMER_TOOLS = ["search", "product", "watch_price"]


@contextlib.asynccontextmanager
async def agent(url, token, mode):
    import httpx2
    import mcp
    from mcp.client.streamable_http import streamable_http_client

    options = {"headers": {"Authorization": f"Bearer {token}"}, "timeout": 60, "trust_env": False}
    limits = httpx2.Limits(max_keepalive_connections=0)  # each request can reach either worker
    async with (
        httpx2.AsyncClient(**options, limits=limits) as http,
        mcp.Client(streamable_http_client(f"{url}/mcp", http_client=http), mode=mode) as client,
    ):
        yield client


@pytest.mark.parametrize(("mode", "version"), [("auto", "2026-07-28"), ("legacy", "2025-11-25")])
async def test_the_python_sdk(shop, mode, version):
    from mcp import MCPError

    progress = []

    async def on_progress(done, total, message):
        progress.append((done, message))

    async with agent(shop.catalog, shop.customer, mode) as catalog:
        assert catalog.protocol_version == version
        assert [tool.name for tool in (await catalog.list_tools()).tools] == CUSTOMER_TOOLS
        (product,) = (await catalog.call_tool("search", {"text": "", "limit": 1})).structured_content[
            "result"
        ]
        sku, price = product["sku"], product["price_cents"]
        prices = await catalog.call_tool(
            "watch_price", {"sku": sku, "limit": 1}, progress_callback=on_progress
        )
        assert (prices.structured_content, progress) == ({"result": [price]}, [(1, str(price))])
        for name, arguments, reason in [
            ("product", {"sku": "none"}, "UNKNOWN_PRODUCT"),
            ("search", {}, "INVALID"),
        ]:
            failed = await catalog.call_tool(name, arguments)
            assert failed.is_error
            assert reason in failed.content[0].text
        with pytest.raises(MCPError, match="requires the role 'staff'"):
            await catalog.call_tool("set_price", {"sku": sku, "price_cents": 1})
    async with agent(shop.catalog, shop.staff, mode) as catalog:
        assert (
            await catalog.call_tool("set_price", {"sku": sku, "price_cents": price})
        ).structured_content == product
    async with agent(shop.cart, shop.customer, mode) as cart:
        await cart.call_tool("set_quantity", {"sku": sku, "quantity": 2})
        assert (await cart.call_tool("place_order")).structured_content["total_cents"] == 2 * price
    with pytest.RaisesGroup(pytest.RaisesExc(MCPError, match="invalid credentials"), flatten_subgroups=True):
        async with agent(shop.catalog, "wrong", mode):
            pass


@pytest.mark.parametrize(
    ("mode", "version"), [("auto", "2026-07-28"), ("legacy", "2025-11-25"), ("v1", "2025-11-25")]
)
def test_the_typescript_sdk(shop, tmp_path, mode, version):
    (tmp_path / "node_modules").symlink_to(NODE_MODULES)
    script = shutil.copy(Path(__file__).with_name("agent.mjs"), tmp_path)
    command = [program("node"), script, f"{shop.catalog}/mcp", shop.customer, mode]
    report = json.loads(subprocess.check_output(command, timeout=120))
    assert (report["version"], report["tools"]) == (version, CUSTOMER_TOOLS)
    assert (report["prices"], report["progress"]) == ([report["product"]["price_cents"]], [1])
    assert report["missing"]["isError"]
    assert "UNKNOWN_PRODUCT" in report["missing"]["content"][0]["text"]
    assert (report["denied"], report["anonymous"]) == (True, "rejected")
