import pytest

from benchmarks.page import filled
from benchmarks.results import AWAITED, RPCFW
from benchmarks.subject import Workload
from tests.benchmarks.results import made_up, series

CALL = Workload.GET_ORDER


def test_the_summary_compares_rpcfw_with_the_other_libraries():
    results = made_up({(CALL, 64, RPCFW): [120], (CALL, 64, AWAITED): [100], (CALL, 64, "nats-py"): [30]})
    page = filled("<!-- summary -->\nold\n<!-- end of summary -->\n", results)
    rows = [[cell.strip() for cell in line.split("|")[1:4]] for line in page.splitlines()[4:-2]]
    assert rows == [["rpcfw", "120", ""], ["nats-py", "30", "4x"]]


def test_each_table_goes_between_its_own_markers():
    results = made_up({})
    results.series.append(series("HTTP", "GET", {RPCFW: [10], "BlackSheep": [20], "Django-Bolt": []}))
    page = "".join(
        f"<!-- {name} -->\nold\n<!-- end of {name} -->\nprose\n" for name in ("summary", "HTTP", "gRPC")
    )
    _, http, grpc, _ = filled(page, results).split("prose")
    assert "| GET | 10.0 µs | 20.0 µs | not measured | 0.50x |" in http
    assert grpc == "\n<!-- gRPC -->\n\nNot measured in this run.\n\n<!-- end of gRPC -->\n"


def test_a_page_without_markers_is_rejected():
    with pytest.raises(ValueError, match="the page needs '<!-- summary -->'"):
        filled("# Benchmarks", made_up({}))
