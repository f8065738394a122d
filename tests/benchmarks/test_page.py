import re

import pytest

from benchmarks.catalog import entries
from benchmarks.page import BLOCKING_CLIENTS, STARTED_SERVERS, filled, write_script_tables
from benchmarks.processes import ROOT
from benchmarks.results import AWAITED, RPCFW
from benchmarks.subject import Workload
from tests.benchmarks.results import made_up, series

CALL = Workload.GET_ORDER


def test_the_summary_compares_rpcfw_with_the_other_libraries():
    results = made_up({(CALL, 64, RPCFW): [120], (CALL, 64, AWAITED): [100], (CALL, 64, "nats-py"): [30]})
    page = filled("<!-- summary -->\nold\n<!-- end of summary -->\n", results)
    rows = [[cell.strip() for cell in line.split("|")[1:4]] for line in page.splitlines()[4:-4]]
    assert rows == [["rpcfw", "120", ""], ["nats-py", "30", "4x"]]


@pytest.mark.parametrize(("rate", "is_shown"), [(30, True), (10, False)])
def test_the_summary_shows_a_less_known_library_only_if_it_is_the_fastest(rate, is_shown):
    results = made_up({(CALL, 64, "Pyro5"): [20], (CALL, 64, "nats-py"): [rate]})
    page = filled("<!-- summary -->\n<!-- end of summary -->", results)
    assert "Pyro5" in page
    assert ("nats-py" in page) is is_shown


def test_each_section_names_the_machine_and_the_version():
    results = made_up({})
    results.series.append(series("production", "", {RPCFW: [10]}))
    names = ("summary", "protocols", "production")
    page = filled("".join(f"<!-- {name} -->\n<!-- end of {name} -->" for name in names), results)
    assert page.count("abacus, 2 cores, CPython 3.11, rpcfw 0 with the plain core.") == len(names)


def test_the_manual_has_measured_figures_only_between_markers():
    page = (ROOT / "docs/internals/benchmarks.md").read_text(encoding="utf-8")
    prose = re.sub(r"(?s)<!-- ([^\n]+) -->\n.*?<!-- end of \1 -->", "", page)
    assert re.findall(r"[\d.]+(?:x\b|%| µs| ms\b| times)|!\[.*", prose) == []


def test_each_table_goes_between_its_own_markers():
    results = made_up({})
    results.series.append(series("HTTP", "GET", {RPCFW: [10], "BlackSheep": [20], "Django-Bolt": []}))
    page = "".join(
        f"<!-- {name} -->\nold\n<!-- end of {name} -->\nprose\n" for name in ("summary", "HTTP", "gRPC")
    )
    _, http, grpc, _ = filled(page, results).split("prose")
    assert "| GET | 10.0 µs | 20.0 µs | not measured | 0.50x |" in http
    assert grpc == "\n<!-- gRPC -->\n\nNot measured in this run.\n\n<!-- end of gRPC -->\n"


def test_the_tables_for_scripts_name_existing_subjects():
    assert {*BLOCKING_CLIENTS, *STARTED_SERVERS} <= {entry.name for entry in entries()}


def test_blocking_calls_are_compared_with_pyro5_and_an_unmeasured_table_is_kept(tmp_path):
    results = made_up(
        {(CALL, 1, name): [us] for name, us in zip(BLOCKING_CLIENTS, (150, 130, 200, 100), strict=True)}
    )
    for cell, cpu_us in zip(results.cells, (120, 110, 100, 50), strict=True):
        cell.rounds[0].client_cpu_us = cpu_us
    section = "<!-- scripts: {0} -->\nold\n<!-- end of scripts: {0} -->\n".format
    page = tmp_path / "page.md"
    page.write_text(section("blocking calls") + section("startup"))
    write_script_tables(results, page)
    text = page.read_text(encoding="utf-8")
    assert "| rpcfw, blocking stub | 150 µs | 0.75x | 120 µs | 1.20x |" in text
    assert text.endswith(section("startup"))


def test_a_page_without_markers_is_rejected():
    with pytest.raises(ValueError, match="the page needs '<!-- summary -->'"):
        filled("# Benchmarks", made_up({}))
