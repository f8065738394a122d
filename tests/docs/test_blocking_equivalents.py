"""The client reference shows a working way to reach each async feature from synchronous code."""

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import naming
from rpcfw.files import read_file, write_file
from rpcfw.generic import generic_stub, services_of
from tests.docs.pages import ROOT, blocks_of

PAGE = ROOT / "docs/reference/clients.md"
SECTION = PAGE.read_text(encoding="utf-8").partition("### Async and blocking APIs")[2].partition("\n### ")[0]


@rpcfw.service("shop.Stock")
class Stock:
    async def left(self, sku: str) -> int:
        return 3

    async def skus(self) -> AsyncIterator[str]:
        yield "tea"

    async def upload(self, pieces: AsyncIterator[bytes]) -> int:
        return sum([len(piece) async for piece in pieces])

    async def download(self) -> AsyncIterator[bytes]:
        yield b"tea,3"


@pytest.mark.parametrize("cls", [rpcfw.Client, rpcfw.Server])
def test_the_comparison_has_every_public_name(cls):
    public = {name for name in dir(cls) if not name.startswith("_")}
    assert public - set(re.findall(r"(\w+)`", SECTION)) == set()


def test_each_line_of_the_table_runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("stock.csv").write_bytes(b"tea,3")
    table = SECTION.partition("| From synchronous code |")[2].partition("\n\n")[0]
    lines = re.findall(r"`((?:\w+ = )?client\.[^`]+)`", table)
    [definitions] = [block.text for block in blocks_of(PAGE) if "def subscribe" in block.text]
    names = {"rpcfw": rpcfw, "Stock": Stock}
    names |= {each.__name__: each for each in (generic_stub, services_of, read_file, write_file)}
    results = []

    with (
        rpcfw.blocking.BlockingServer(naming.serve("tcp://127.0.0.1:0")) as registry,
        rpcfw.blocking.serve(Stock()) as server,
        rpcfw.blocking.connect(server.endpoint) as client,
    ):
        names |= {"server": server, "client": client, "url": f"rpcfw://127.0.0.1:{registry.endpoint.port}"}
        exec(definitions, names)
        for line in lines:
            target, _, expression = line.rpartition(" = ")
            results.append(eval(expression, names))
            names[target] = results[-1]
        client.run(names["events"].aclose)

    assert all(expected in results for expected in (3, ["tea"], "tea", 5))
    assert Path("copy.csv").read_bytes() == b"tea,3"
