import pytest

from benchmarks.processes import SubjectFailed
from benchmarks.references import __main__ as references
from benchmarks.subject import WARM_UP


@pytest.mark.parametrize(("rpyc", "verdict", "status"), [(20, "5.0x", 0), (25, "4.0x", 1)])
def test_the_median_ratio_must_reach_the_target_for_both_libraries(
    monkeypatch, capsys, rpyc, verdict, status
):
    rates = {"rpcfw": [100, 100, 100], "Pyro5": [10, 10, 10], "RPyC": [1, rpyc, 100]}
    monkeypatch.setattr(references, "measure", lambda *_: rates)
    assert references.main([]) == status
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[2:6]]
    assert [(row[0], row[1], row[3], row[-1]) for row in rows[2:]] == [
        ("callbacks", "Pyro5", "10x", "met"),
        ("callbacks", "RPyC", verdict, "missed" if status else "met"),
    ]


def test_a_failed_subject_is_reported(monkeypatch, capsys):
    def fail(*_):
        raise SubjectFailed("No module named 'Pyro5'")

    monkeypatch.setattr(references, "measure", fail)
    assert references.main([]) == 2
    assert capsys.readouterr().err == "error: calls: No module named 'Pyro5'\n"


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("direction", ["calls", "callbacks"])
def test_rpcfw_is_measured_in_both_directions(monkeypatch, direction):
    monkeypatch.setenv(WARM_UP, "0")
    monkeypatch.setattr(references, "PEERS", ())  # they require the `bench` extra
    (rate,) = references.measure(direction, rounds=1, seconds=0.5)["rpcfw"]
    assert rate > 0
