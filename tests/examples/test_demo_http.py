"""The end of the demo: its curl command and the address of /docs work."""

import asyncio
import io
import re

import httpx
import pytest
from rich.console import Console

from examples.search.demo_http import show_http
from examples.search.index import Index
from examples.search.server import keep_index

pytestmark = pytest.mark.integration


@pytest.fixture
def index_file(tmp_path):
    index = Index()
    index.add("a.py", "import os\nimport re\n")
    keep_index(tmp_path / "index", index)
    return tmp_path / "index"


async def test_the_demo_runs_curl_and_ends_with_commands_to_try(index_file):
    output = io.StringIO()
    await show_http(index_file, Console(file=output), "rpcfw", stay=False)
    assert '/search.Search/count\n  {"files":1,"occurrences":2}\n' in output.getvalue()
    assert output.getvalue().endswith("7000/search.Search/count\n  API docs: http://127.0.0.1:7000/docs\n")


async def test_with_stay_the_documentation_is_served_until_the_demo_is_stopped(index_file):
    output = io.StringIO()
    demo = asyncio.create_task(show_http(index_file, Console(file=output), "rpcfw", stay=True))
    try:
        while not (found := re.search(r"API docs: (\S+)", output.getvalue())):
            await asyncio.wait([demo], timeout=0.02)
            assert not demo.done()
        async with httpx.AsyncClient(trust_env=False, timeout=30) as client:
            response = await client.get(found[1])
    finally:
        demo.cancel()
        await asyncio.wait([demo])
    assert (response.status_code, response.headers["content-type"][:9]) == (200, "text/html")
