import contextlib
import dataclasses

import pytest

import rpcfw
from benchmarks import __main__ as command
from benchmarks import cpu_time
from benchmarks.acceptance import criteria
from benchmarks.cpu_time import COMPARISONS, Comparison, cpu_us, measure
from benchmarks.processes import Description, SubjectFailed
from benchmarks.report import whole
from benchmarks.results import PRODUCTION, load
from benchmarks.subject import WARM_UP, Sample, Task, Workload
from tests.benchmarks.results import made_up, series


@pytest.fixture
def turns(monkeypatch):
    """Replace the subjects with fakes whose modules are their CPU times, and return the order of their samples."""
    found = []

    class FakeSubject(contextlib.AbstractContextManager):
        def __init__(self, entry, folder):
            self.entry, self.times = entry, iter(entry.module.split())

        def __exit__(self, *_):
            pass

        def described(self):
            if self.entry.module == "missing":
                raise SubjectFailed("requires Python 3.12")
            return Description("", frozenset(), (), "", {})

        def measure(self, task):
            found.append(self.entry.module)
            return Sample(1_000_000, 1.0, server_cpu_s=float(next(self.times)))

    monkeypatch.setattr(cpu_time, "RunningSubject", FakeSubject)
    return found


@pytest.mark.parametrize(
    ("at_most", "verdict", "status"), [(0.25, " 0.25x, met", 0), (0.2, " 0.2x, missed", 1), (None, "", 0)]
)
def test_the_median_ratio_to_the_fastest_other_subject_is_compared_with_the_target(
    turns, monkeypatch, capsys, at_most, verdict, status
):
    row = Comparison("HTTP", "GET", "10 20 100", {"slow": "1 500 500", "fast": "40 200 100"}, at_most)
    monkeypatch.setitem(COMPARISONS, "json-get", row)
    assert cpu_time.main(["json-get", "--rounds", "3"]) == status
    line = " ".join(capsys.readouterr().out.splitlines()[2].split())
    assert line == f"GET 20.0 µs 500 µs 100 µs 0.25x 0.10x to 1.0x{verdict}"


def test_the_subjects_of_a_table_take_turns_and_rows_share_a_common_one(turns):
    rows = [Comparison("HTTP", "GET", ours, {"peer": "3 3"}) for ours in ("1 1", "2 2")]
    measure(made_up({}), rows, rounds=2, seconds=1)
    assert turns == ["1 1", "3 3", "2 2", "2 2", "3 3", "1 1"]


@pytest.mark.parametrize(("peer", "reason"), [("missing", "requires Python 3.12"), ("5 0", "no server CPU")])
def test_a_failed_peer_is_left_out_with_the_reason_and_the_target_is_not_checked(turns, peer, reason):
    results = made_up({})
    measure(results, [Comparison("HTTP", "GET", "1 1", {"a": peer, "b": "9 9"}, 0.7)], rounds=2, seconds=1)
    assert results.series[0].fastest == "b"
    assert criteria(results)[-1].met is None
    assert reason in whole(results)


def test_a_failure_of_rpcfw_is_an_error(turns):
    with pytest.raises(SubjectFailed, match="missing: requires Python"):
        measure(made_up({}), [Comparison("HTTP", "GET", "missing", {"a": "1"})], rounds=1, seconds=1)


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
def test_the_full_benchmark_includes_the_further_comparisons(
    turns, monkeypatch, capsys, tmp_path, options, is_included
):
    monkeypatch.setattr("sys.argv", ["benchmarks", "--quick", "--json", str(tmp_path / "new.json"), *options])
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr(command, "_measure", lambda _: made_up({}))
    monkeypatch.setattr(cpu_time, "COMPARISONS", {"": Comparison("HTTP", "POST, pydantic", "1", {"a": "2"})})
    monkeypatch.setattr(command.references, "measure", lambda *_: {"rpcfw": [1], "Pyro5": [1], "RPyC": [1]})
    monkeypatch.setattr(command.model_serving, "main", lambda _: print("batching") or 0)
    production = series(PRODUCTION, "production call", {"rpcfw": [1]})
    monkeypatch.setattr(command.production, "measure", lambda *_: production)
    script = series("scripts", "one call", {"rpcfw": [1]})
    monkeypatch.setattr(command.short_scripts, "measure", lambda _: [script])
    assert command.main() == 0
    output = capsys.readouterr().out
    texts = ("POST, pydantic", "callbacks per second", "batching", "production call")
    assert [text in output for text in texts] == [is_included] * 4
    saved = [each.table for each in load(tmp_path / "new.json").series]
    assert saved == ([PRODUCTION, "HTTP", "scripts"] if is_included else [])


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "peer"),
    [
        ("json-post", None),
        ("json-post-pydantic", "FastAPI"),
        *(
            pytest.param(name, "grpc.aio", marks=pytest.mark.integration)
            for name in ("grpc-64", "grpc-bursts-pydantic", "grpc-client", "grpc-text-server")
        ),
        *(
            pytest.param(name, "grpcio", marks=pytest.mark.integration)
            for name in ("grpc-blocking-pydantic", "grpc-text-server", "grpc-text-blocking")
        ),
    ],
)
def test_the_servers_return_the_order_and_are_measured(monkeypatch, name, peer):
    monkeypatch.setenv(WARM_UP, "0")
    results, row = made_up({}), COMPARISONS[name]
    others = {peer: row.others[peer]} if peer else {}  # the rest require the `bench` extra
    measure(results, [dataclasses.replace(row, others=others)], rounds=1, seconds=0.3)
    assert [len(rounds) for rounds in results.series[0].rounds.values()] == [1] * (1 + len(others))


@pytest.mark.slow
@pytest.mark.integration
async def test_the_burst_client_reports_a_failed_call():
    from benchmarks import grpc_calls  # runs protoc

    @rpcfw.service("bench.Orders")
    class Failing:
        async def get_order(self, value: int) -> int:
            raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "no such order")

    async with rpcfw.serve(Failing(), listen="tcp://127.0.0.1:0", protocols=[rpcfw.grpc.Grpc()]) as server:
        with pytest.raises(RuntimeError, match="without the status OK"):
            await grpc_calls.send_bursts(server.endpoint.port, Task(Workload.GET_ORDER, 64, 0.0))
