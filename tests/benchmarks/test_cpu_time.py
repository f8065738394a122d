import pytest

from benchmarks import __main__ as command
from benchmarks import cpu_time
from benchmarks.cpu_time import COMPARISONS, Comparison, Result, cpu_us, measure
from benchmarks.processes import SubjectFailed
from benchmarks.subject import WARM_UP, Sample
from tests.benchmarks.results import made_up


@pytest.mark.parametrize(
    ("target", "verdict", "status"), [(4, "4x, met", 0), (5, "5x, missed", 1), (None, "none", 0)]
)
def test_the_median_of_the_ratios_of_each_round_is_compared_with_the_target(
    monkeypatch, capsys, target, verdict, status
):
    result = Result(Comparison("a", "b", target), "FastAPI", [10, 20, 100], [40, 200, 100])
    monkeypatch.setattr(cpu_time, "measure", lambda *_: result)
    assert cpu_time.main(["json-get"]) == status
    row = " ".join(capsys.readouterr().out.splitlines()[2].split())
    assert row == f"json-get server FastAPI 20.0 100 4.00x 1.00x to 10.0x {verdict}"


def test_either_side_can_be_compared():
    sample = Sample(1000, 9.0, client_cpu_s=0.5, server_cpu_s=0.25)
    assert (cpu_us(sample, "server"), cpu_us(sample, "client")) == (250, 500)


def test_a_sample_without_cpu_time_is_an_error():
    with pytest.raises(SubjectFailed, match="no server CPU time was measured"):
        cpu_us(Sample(1000, 1.0), "server")


@pytest.mark.parametrize("arguments", [["soap"], ["--rounds", "0"], ["--seconds", "0"]])
def test_invalid_arguments_are_rejected(arguments, capsys):
    with pytest.raises(SystemExit):
        cpu_time.main(arguments)
    assert arguments[0] in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize(("options", "is_included"), [([], True), (["--only", "echo"], False)])
def test_the_full_benchmark_includes_the_further_comparisons(monkeypatch, capsys, options, is_included):
    monkeypatch.setattr("sys.argv", ["benchmarks", *options])
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr(command, "_measure", lambda _: made_up({}))
    monkeypatch.setattr(cpu_time, "measure", lambda comparison, *_: Result(comparison, "FastAPI", [1], [2]))
    monkeypatch.setattr(command.references, "measure", lambda *_: {"rpcfw": [1], "Pyro5": [1], "RPyC": [1]})
    monkeypatch.setattr(command.model_serving, "main", lambda _: print("batching") or 0)
    monkeypatch.setattr(command.production, "main", lambda _: print("production call") or 0)
    assert command.main() == 0
    output = capsys.readouterr().out
    texts = ("json-post", "callbacks per second", "batching", "production call")
    assert [text in output for text in texts] == [is_included] * 4


@pytest.mark.slow
def test_both_servers_return_the_order_and_are_measured(monkeypatch):
    monkeypatch.setenv(WARM_UP, "0")
    result = measure(COMPARISONS["json-post"], rounds=1, seconds=0.5)
    assert (result.library, len(result.ratios)) == ("FastAPI", 1)


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.parametrize("name", ["grpc-64", "grpc-client"])
def test_grpc_subjects_return_the_values_of_the_proto_file_and_are_measured(monkeypatch, name):
    monkeypatch.setenv(WARM_UP, "0")
    result = measure(COMPARISONS[name], rounds=1, seconds=0.2)
    assert (result.library, len(result.ratios)) == ("grpc.aio", 1)
