from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from benchmarks.page import filled
from benchmarks.results import AWAITED, RPCFW, save
from benchmarks.subject import Workload
from tests.benchmarks.results import made_up

CALL = Workload.GET_ORDER
PAGE = "".join(f"<!-- {name} -->\n<!-- end of {name} -->\n" for name in ("summary", "others", "tables"))


def test_results_of_each_other_python_have_a_column_beside_the_first(tmp_path: Path) -> None:
    first = made_up({(CALL, 64, RPCFW): [120], (CALL, 64, AWAITED): [100], (CALL, 64, "nats-py"): [30]})
    other = made_up({(CALL, 64, RPCFW): [140], (CALL, 64, AWAITED): [100], (CALL, 64, "grpc.aio"): [35]})
    other = dataclasses.replace(other, machine={**other.machine, "python": "CPython 3.13"})
    save(first, tmp_path / "latest.json", {})
    save(other, tmp_path / "others" / "python-3.13.json", {})
    lines = filled(PAGE, tmp_path / "latest.json").splitlines()
    assert "|  | abacus, CPython 3.11, plain core | abacus, CPython 3.13, plain core |" in lines
    assert "| 64 in flight, of raw uvloop awaited | 1.20x | 1.40x |" in lines
    assert "| 64 in flight, over the fastest peer | 4.00x | 4.00x |" in lines


def test_page_without_marks_is_refused(tmp_path: Path) -> None:
    save(made_up({}), tmp_path / "latest.json", {})
    with pytest.raises(ValueError, match="the page needs '<!-- summary -->'"):
        filled("# Benchmarks", tmp_path / "latest.json")
