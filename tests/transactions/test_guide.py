"""The example in the saga guide. `tests/docs` runs it on SQLite."""

import textwrap

import psycopg
import pytest

from tests.codegen.conftest import run_tool
from tests.docs.pages import ROOT, blocks_of

GUIDE = ROOT / "docs/data/sagas.md"
TYPOS = """
transactions.serve(Stock(), listne="")  # type: ignore[call-arg]
transactions.stub(Stock, timeout_s="1")  # type: ignore[arg-type]
stock.tkae  # type: ignore[attr-defined]
"""

pytestmark = pytest.mark.integration


@pytest.mark.time_limit(300)
def test_the_example_passes_mypy_strict(tmp_path, monkeypatch):
    shop, program, _ = (block.text for block in blocks_of(GUIDE) if block.language == "python")
    (tmp_path / "shop.py").write_text(shop + TYPOS)
    (tmp_path / "program.py").write_text(f"async def main() -> None:\n{textwrap.indent(program, '    ')}")
    monkeypatch.setenv("MYPYPATH", str(ROOT))
    options = ["--strict", "--config-file=", "--follow-imports=silent"]
    assert "Success" in run_tool("mypy", *options, "shop.py", "program.py", cwd=tmp_path)


def test_the_example_runs_on_postgresql(postgresql, monkeypatch):
    url = postgresql.new_url()
    monkeypatch.setenv("DATABASE_URL", url)
    run_tool("tests.docs.run_page", str(GUIDE), cwd=ROOT)  # it compares the output with the page
    with psycopg.connect(url) as connection:
        assert connection.execute("SELECT sku, units FROM stock").fetchall() == [("tea", 9)]
