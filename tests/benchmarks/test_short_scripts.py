import pytest

from benchmarks import short_scripts
from benchmarks.page import all_figures, filled
from benchmarks.processes import SubjectFailed
from benchmarks.report import series_tables
from benchmarks.results import RPCFW, SHORT_SCRIPTS, Round, Series, load
from tests.benchmarks.results import distant


def rounds(*cpu_ms):
    return [Round(1, 1.0, 1.0, client_cpu_us=each * 1e3) for each in cpu_ms]


def test_saved_rounds_reach_the_manual_as_ratios_within_each_round(monkeypatch, capsys, tmp_path):
    series = Series(
        SHORT_SCRIPTS, "Async", {RPCFW: rounds(150, 200, 600), "grpcio": rounds(100, 100, 200)}, "client"
    )
    monkeypatch.setattr(short_scripts, "measure", lambda _: [series])
    assert short_scripts.main(["--json", str(tmp_path / "run.json")]) == 0
    assert "1.5x to 3.0x" in capsys.readouterr().out
    results = load(tmp_path / "run.json")
    page = "<!-- summary -->\n<!-- end of summary --><!-- short scripts -->\n<!-- end of short scripts -->"
    assert "| Async | 200 ms | 2.0x | 1.5x to 3.0x |" in filled(page, results)
    assert "Async" not in all_figures(results, distant())
    assert "2.0x" in series_tables(results.series)[SHORT_SCRIPTS].text()


@pytest.mark.parametrize("code", ["print('Hello, Ada!'); exit(1)", "print('Goodbye')"])
def test_a_script_that_fails_or_prints_another_reply_is_not_measured(code):
    with pytest.raises(SubjectFailed, match="no greeting"):
        short_scripts.run(["-c", code])


@pytest.mark.long
@pytest.mark.slow
def test_every_script_is_measured_with_both_libraries():
    measured = short_scripts.measure(rounds=1)
    assert [len(series.ratios) for series in measured] == [1] * len(short_scripts.SCRIPTS)
