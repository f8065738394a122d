import pytest

from benchmarks import page
from benchmarks.distance import __main__ as command
from benchmarks.distance.__main__ import main
from benchmarks.distance.results import LIMIT_S, Row, load
from tests.benchmarks.results import distant


def test_a_ratio_above_one_means_faster_for_both_rates_and_times():
    rounds = {"native": [10.0], "gRPC": [40.0], "grpcio": [20.0]}
    rows = [Row(20, "1 download (MB/s)", rounds), Row(100, "small call (ms)", rounds)]
    lines = distant(*rows).table().markdown().splitlines()
    assert "| 1 download (MB/s) | 20 ms | 10.0 | 40.0 | 20.0 | 0.50x | 2.0x |" in lines
    assert "| small call (ms) | 100 ms | 10.0 | 40.0 | 20.0 | 2.0x | 0.50x |" in lines


def test_a_ratio_is_the_quotient_of_the_figures_in_its_row():
    assert Row(1, "small call (ms)", {"native": [1, 2, 9], "grpcio": [1, 6, 9]}).ratio("native") == 3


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


def test_publishing_saves_the_run_and_writes_its_tables(monkeypatch, tmp_path):
    def measure(rtt_ms, *_):
        return [Row(rtt_ms, "small call (ms)", {"native": [7] * 3, "gRPC": [8] * 3, "grpcio": [14] * 3})]

    for name in ("README", "MANUAL", "RESULTS", "DISTANCE"):
        copy = tmp_path / name
        copy.write_bytes(getattr(page, name).read_bytes())
        monkeypatch.setattr(page, name, copy)
    monkeypatch.setattr(command, "check_requirements", lambda: None)
    monkeypatch.setattr(command, "_measure", measure)
    assert main(["--publish", "--rounds", "3"]) == 0
    assert load(page.DISTANCE).rows == [*measure(1), *measure(20), *measure(100)]
    assert "| 7.00 ms | grpc.aio | 2.0x |" in page.README.read_text("utf-8")
    assert "| small call (ms) |" not in page.MANUAL.read_text("utf-8")
    assert (tmp_path / "README.md").read_text("utf-8").count("| small call (ms) |") == 3


@pytest.mark.parametrize(
    "options", ["", "--rounds 3 --only upload", "--rounds 3 --rtt 20", "--rounds 3 --mbit 5"]
)
def test_a_short_or_partial_run_cannot_be_published(capsys, options):
    with pytest.raises(SystemExit, match="2"):
        main(["--publish", *options.split()])
    assert "error: --publish requires" in capsys.readouterr().err
