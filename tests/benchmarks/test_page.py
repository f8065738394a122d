import pytest

from benchmarks.page import filled
from benchmarks.results import AWAITED, RPCFW
from benchmarks.subject import Workload
from tests.benchmarks.results import made_up

CALL = Workload.GET_ORDER


def test_the_summary_compares_rpcfw_with_the_other_libraries():
    results = made_up({(CALL, 64, RPCFW): [120], (CALL, 64, AWAITED): [100], (CALL, 64, "nats-py"): [30]})
    page = filled("<!-- summary -->\nold\n<!-- end of summary -->\n", results)
    rows = [[cell.strip() for cell in line.split("|")[1:4]] for line in page.splitlines()[4:-2]]
    assert rows == [["rpcfw", "120", ""], ["nats-py", "30", "4x"]]


def test_a_page_without_markers_is_rejected():
    with pytest.raises(ValueError, match="the page needs '<!-- summary -->'"):
        filled("# Benchmarks", made_up({}))
