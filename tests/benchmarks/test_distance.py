import pytest

from benchmarks.distance.__main__ import main
from benchmarks.distance.results import LIMIT_S, Row, table


def test_a_ratio_above_one_means_slower_for_both_rates_and_times():
    rounds = {"native": [10.0], "gRPC": [40.0], "grpcio": [20.0]}
    rows = [Row(20, "1 download (MB/s)", rounds), Row(100, "small call (ms)", rounds)]
    lines = table(rows, 200).markdown().splitlines()
    assert "| 1 download (MB/s) | 20 ms | 10.0 | 40.0 | 20.0 | 2.0x | 0.50x |" in lines
    assert "| small call (ms) | 100 ms | 10.0 | 40.0 | 20.0 | 0.50x | 2.0x |" in lines


def test_a_ratio_is_the_quotient_of_the_figures_in_its_row():
    assert Row(1, "small call (ms)", {"native": [1, 6, 9], "grpcio": [1, 2, 9]}).ratio("native") == 3


def test_a_cancelled_call_is_shown_as_a_lower_bound():
    row = Row(1, "small call (ms)", {"native": [1], "gRPC": [LIMIT_S * 1000], "grpcio": [1]})
    assert row.cells()[3] == "over 10,000"


def test_missing_programs_are_named(monkeypatch, capsys):
    monkeypatch.setattr("shutil.which", lambda _: None)
    assert main([]) == 2
    assert capsys.readouterr().err.endswith("cc, nsenter\n")


def test_an_unknown_workload_is_rejected_with_the_labels(capsys):
    with pytest.raises(SystemExit):
        main(["--only", "sideload"])
    assert "8 uploads (MB/s)" in capsys.readouterr().err
