import pytest

from benchmarks.processes import SubjectFailed
from benchmarks.sagas import __main__ as sagas
from benchmarks.sagas import postgresql


@pytest.mark.parametrize(("rate", "ratio", "is_met"), [(100, "1.0x", True), (125, "0.80x", False)])
def test_rpcfw_must_match_the_fastest_configuration_of_dbos(capsys, rate, ratio, is_met):
    rates = {"rpcfw": [100] * 3, "rpcfw, other": [200] * 3, "DBOS, a": [1, rate, 999], "DBOS, b": [50] * 3}
    samples = {name: [sagas.Sample(each, 1, 1) for each in own] for name, own in rates.items()}
    assert sagas.report(samples, "") is is_met
    assert capsys.readouterr().out.splitlines()[4].split()[5] == ratio


@pytest.mark.long
@pytest.mark.integration
def test_rpcfw_is_measured_and_its_counters_are_checked(monkeypatch):
    monkeypatch.setattr(
        sagas, "SUBJECTS", {"rpcfw": sagas.SUBJECTS["rpcfw"]}
    )  # DBOS requires the `bench` extra
    with postgresql.running(fsync="off") as server:
        (sample,) = sagas.measure(server, rounds=1, seconds=0.5, in_flight=2)["rpcfw"]
        assert sample.rate > 0
        with pytest.raises(SubjectFailed, match="0 sagas committed, but the counters add up to"):
            server.check("sized_pool", 0)


@pytest.mark.long
@pytest.mark.integration
def test_a_growth_run_has_aborts_and_messages(monkeypatch, capsys):
    monkeypatch.setattr(sagas.growth, "_REPORTS", 1)
    monkeypatch.setattr(sagas.growth, "KEEP_S", 600.0)  # a stalled test must not lose its records
    assert sagas.main(["--growth", "20", "--in-flight", "2", "--fsync", "off"]) == 0
    *_, sizes, summary = capsys.readouterr().out.splitlines()
    assert sizes.split()[:2] == ["20", "100%"]
    assert summary == "18 committed, 2 compensated, 2 messages; the counters match"
