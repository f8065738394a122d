import re
import runpy

import pytest

from benchmarks import __main__ as command
from benchmarks.catalog import entries
from benchmarks.distance import results as distance
from benchmarks.page import (
    BLOCKING_CLIENTS,
    DISTANCE,
    HANDLERS,
    STARTED_SERVERS,
    all_figures,
    blocking_calls,
    filled,
    headline,
    with_headline,
    with_too_few_rounds,
)
from benchmarks.processes import ROOT
from benchmarks.results import AWAITED, PRODUCTION, RPCFW, load
from benchmarks.subject import Workload
from benchmarks.tables import times
from tests.benchmarks.results import distant, made_up, series

CALL = Workload.GET_ORDER


def complete_run():
    """Return results with seven rounds of everything that the manual shows."""
    libraries = (RPCFW, "grpc.aio", "FastAPI", "Pyro5")
    keys = [(CALL, 64, name) for name in (*libraries, *HANDLERS)]
    keys += [(CALL, 1, name) for name in (*libraries, *BLOCKING_CLIENTS)]
    keys += [(Workload.COLD_START, 1, name) for name in STARTED_SERVERS]
    results = made_up(dict.fromkeys(keys, [10] * 7))
    results.series.append(series(PRODUCTION, "", dict.fromkeys(libraries[:3], [10] * 7)))
    return results


def test_the_summary_has_the_rate_of_rpcfw_and_the_full_report_has_the_table():
    results = made_up({(CALL, 64, RPCFW): [120], (CALL, 64, AWAITED): [100], (CALL, 64, "nats-py"): [30]})
    page = filled("<!-- summary -->\nold\n<!-- end of summary -->\n", results)
    assert "rpcfw makes **120 calls" in page
    assert "|" not in page
    assert "| 4.0x |" in all_figures(results, distant())


def test_the_manual_repeats_no_row_of_the_full_report():
    def subjects(page):
        return set(re.findall(r"(?m)^\| ([^|]+) \|", (ROOT / page).read_text(encoding="utf-8")))

    manual = subjects("docs/internals/benchmarks.md")
    assert {*BLOCKING_CLIENTS, *STARTED_SERVERS} <= subjects("benchmarks/results/README.md") - manual


def test_a_ratio_is_the_median_of_its_rounds_and_has_their_range_and_number():
    results = made_up({(CALL, 64, RPCFW): [150, 160, 90], (CALL, 64, "grpc.aio"): [3, 2, 2]})
    results.series.append(series(PRODUCTION, "", {RPCFW: [10, 20, 40], "grpc.aio": [100, 400, 100]}))
    page = filled(
        "<!-- summary -->\n<!-- end of summary --><!-- production -->\n<!-- end of production -->", results
    )
    assert headline(results, distant()).rows[-2][-2:] == ["50x", "45x to 80x"]
    assert "| grpc.aio | 100 µs | 100 µs | 10x | 2.5x to 20x |" in page
    assert page.count("Measured in 3 rounds") == 2


def test_the_readme_and_the_full_report_show_the_same_rounded_rate_and_ratio():
    results = made_up(
        {(CALL, 64, RPCFW): [102_708, 160_000, 90_000], (CALL, 64, "grpc.aio"): [3000, 2000, 2428]}
    )
    for text in (
        headline(results, distant()).markdown(),
        all_figures(results, distant()),
    ):
        assert "100,000 " in text
        assert "| 37x |" in text


def test_the_summary_shows_handlers_that_suspend_or_build_their_result():
    rates = {RPCFW: [120], "rpcfw, handlers that wait": [60], "rpcfw, built": [80]}
    results = made_up({(CALL, 64, name): rate for name, rate in rates.items()})
    page = filled("<!-- summary -->\n<!-- end of summary -->", results)
    assert "It makes 80 if the handler builds its result, and 60 if the handler suspends.\n" in page
    assert "| rpcfw, " not in page


def test_rpcfw_is_never_shown_as_faster_than_itself():
    results = made_up({(CALL, 64, RPCFW): [120], (CALL, 64, "rpcfw, built"): [40]})
    results.series.append(series(PRODUCTION, "", {RPCFW: [10], "rpcfw, tracing 1% of calls": [30]}))
    page = filled(
        "<!-- summary -->\n<!-- end of summary --><!-- production -->\n<!-- end of production -->", results
    )
    assert "**100,000 calls per second**. It makes 33,000 if 1% of the calls are traced.\n" in page
    assert "3.0x" not in page + all_figures(results, distant())


@pytest.mark.parametrize(("rate", "is_required"), [(30, True), (5, False)])
def test_a_less_known_library_needs_all_rounds_only_if_it_is_the_fastest(rate, is_required):
    results = made_up({(CALL, 64, "Pyro5"): [20], (CALL, 64, "nats-py"): [rate]})
    assert ("nats-py" in with_too_few_rounds(results)) is is_required


def test_each_section_names_the_machine_and_the_version():
    results = made_up({})
    results.series.append(series("production", "", {RPCFW: [10]}))
    names = ("summary", "protocols", "production")
    page = filled("".join(f"<!-- {name} -->\n<!-- end of {name} -->" for name in names), results)
    assert page.count("abacus, 2 cores, CPython 3.11, rpcfw 0 with the plain core.") == len(names)


def test_the_figures_of_the_readme_are_those_of_the_committed_results():
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    assert (
        with_headline(readme, load(ROOT / "benchmarks/results/latest.json"), distance.load(DISTANCE))
        == readme
    )
    section = readme.partition("## Performance")[2].partition("\n## ")[0]
    prose = re.sub(r"(?s)<!-- ([^\n]+) -->\n.*?<!-- end of \1 -->", "", section)
    assert "(docs/internals/benchmarks.md)" in prose
    assert re.findall(r"\b\d+", prose) == []


def test_the_manual_has_measured_figures_only_between_markers():
    page = (ROOT / "docs/internals/benchmarks.md").read_text(encoding="utf-8")
    prose = re.sub(r"(?s)<!-- ([^\n]+) -->\n.*?<!-- end of \1 -->", "", page)
    assert re.findall(r"[\d.]+(?:x\b|%| µs| ms\b| times)|!\[.*", prose) == []


def test_a_section_that_was_not_measured_says_so():
    page = "".join(
        f"<!-- {name} -->\nold\n<!-- end of {name} -->\nprose\n" for name in ("summary", "production")
    )
    _, production, _ = filled(page, made_up({})).split("prose")
    assert production == "\n<!-- production -->\n\nNot measured in this run.\n\n<!-- end of production -->\n"


def test_the_full_report_shows_cpu_times_and_their_ratios_in_separate_tables():
    results = made_up({})
    results.series.append(series("HTTP", "GET", {RPCFW: [10], "BlackSheep": [20], "Django-Bolt": []}))
    lines = all_figures(results, distant()).splitlines()
    assert "| GET | 10.0 µs | 20.0 µs | not measured |" in lines
    assert "| GET | 0.50x |  |" in lines


def test_the_headline_has_one_rate_in_a_row_and_a_distant_call_even_if_it_is_slower():
    found = headline(complete_run(), distant())
    assert found.rows[-2][1:] == ["10 calls/s", "grpc.aio", "1.0x", ""]
    assert found.rows[-1][1:] == ["1,250 ms", "grpc.aio", "0.80x", ""]


def test_the_production_call_is_only_in_the_manual():
    results = made_up({})
    results.series.append(series(PRODUCTION, "", {RPCFW: [10], "grpc.aio": [100]}))
    page = "<!-- summary -->\n<!-- end of summary --><!-- production -->\n<!-- end of production -->"
    assert "| grpc.aio | 100 µs |" in filled(page, results)
    assert "| 100 µs |" not in all_figures(results, distant())


def test_the_headline_requires_the_distant_small_call():
    with pytest.raises(ValueError, match="need the small call at 100 ms"):
        headline(complete_run(), distant(distance.Row(20, "small call (ms)")))


@pytest.mark.parametrize(
    "page",
    ["README.md", "docs/internals/benchmarks.md", "benchmarks/README.md", "benchmarks/results/README.md"],
)
def test_a_page_has_ratios_with_two_digits_and_explains_medians_once(page):
    text = (ROOT / page).read_text(encoding="utf-8")
    ratios = re.findall(r"\b(\d[\d.,]*)x\b", text)
    assert [ratio for ratio in ratios if times(float(ratio.replace(",", ""))) != f"{ratio}x"] == []
    has_method = page != "README.md"
    assert " ".join(text.split()).count("medians of the rounds") == int(has_method)
    assert re.findall(r"(?<![\d.,])([\d.,]+x) to \1", text) == []


def test_no_published_figure_comes_from_a_development_version():
    pages = [ROOT / "README.md", *ROOT.glob("benchmarks/**/README.md"), ROOT / "docs/internals/benchmarks.md"]
    assert [page for page in pages if re.search(r"\d\.dev\d", page.read_text(encoding="utf-8"))] == []


def test_the_tables_name_existing_subjects():
    assert {*BLOCKING_CLIENTS, *STARTED_SERVERS, *HANDLERS} <= {entry.name for entry in entries()}


def test_blocking_calls_are_compared_with_pyro5():
    results = made_up(
        {(CALL, 1, name): [us] for name, us in zip(BLOCKING_CLIENTS, (150, 130, 200, 100), strict=True)}
    )
    for cell, cpu_us in zip(results.cells, (120, 110, 100, 50), strict=True):
        cell.rounds[0].client_cpu_us = cpu_us
    text = blocking_calls(results).markdown()
    assert "| rpcfw, blocking stub | 150 µs | 0.75x |  | 120 µs | 1.2x |  |" in text


@pytest.mark.parametrize("options", ["--rounds 6", "--scripts", "--quick", "--only echo", "--subjects tls"])
def test_a_short_or_partial_run_cannot_be_published(monkeypatch, capsys, tmp_path, options):
    monkeypatch.setattr(
        "sys.argv", ["benchmarks", "--publish", f"--json={tmp_path}/new.json", *options.split()]
    )
    monkeypatch.setattr(command, "_measure", lambda _: pytest.fail("the run was started"))
    with pytest.raises(SystemExit, match="2"):
        command.main()
    assert "error: --publish requires" in capsys.readouterr().err


def test_a_failed_round_or_a_missing_subject_leaves_too_few_rounds():
    results = complete_run()
    assert with_too_few_rounds(results) == []
    results.cell(CALL, 64, "grpc.aio").rounds[0] = None
    results.cells.remove(results.cell(CALL, 1, "thriftpy2"))
    results.series.clear()
    assert with_too_few_rounds(results) == [
        "thriftpy2",
        "grpc.aio",
        "the production call",
    ]


def test_a_run_with_too_few_successful_rounds_is_not_published(monkeypatch, capsys, tmp_path):
    monkeypatch.setattr("sys.argv", ["benchmarks", "--publish", f"--json={tmp_path}/new.json"])
    monkeypatch.setattr(command, "_add_series", lambda *_: None)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr(command, "_measure", lambda _: made_up({}))
    monkeypatch.setattr("benchmarks.page.MANUAL", tmp_path / "missing.md")
    assert command.main() == 2
    assert "nothing was published" in capsys.readouterr().err


def test_the_links_and_images_of_the_reports_work_on_the_site():
    convert = runpy.run_path(str(ROOT / ".ci/site_pages.py"))["convert_links"]
    text = "![chart](../docs/images/chart.svg) [report](results/README.md#workers)"
    site = {"images/chart.svg", "benchmarks/results/README.md"}
    assert convert(text, "benchmarks/README.md", site) == text.replace("docs/", "")


def test_a_page_without_markers_is_rejected():
    with pytest.raises(ValueError, match="the page needs '<!-- summary -->'"):
        filled("# Benchmarks", made_up({}))
