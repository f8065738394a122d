import contextlib
import dataclasses
import functools
import types

import pytest

from benchmarks import cpu_time
from benchmarks.processes import Description
from benchmarks.subject import WARM_UP, Sample, Task, Workload
from benchmarks.ways import __main__ as command
from benchmarks.ways.cases import WAYS
from benchmarks.ways.subject import BlockingWays
from tests.benchmarks.results import made_up


def test_the_table_compares_the_sum_of_client_and_server(monkeypatch, capsys):
    def fake_subject(entry, folder):
        server_cpu_s = 5 if entry.module == WAYS["error"].ours else 2
        subject = types.SimpleNamespace(
            described=functools.partial(Description, "", frozenset(), (), "", {}),
            measure=lambda task: Sample(1_000_000, 1.0, client_cpu_s=1, server_cpu_s=server_cpu_s),
            entry=entry,
        )
        return contextlib.nullcontext(subject)

    monkeypatch.setattr(cpu_time, "RunningSubject", fake_subject)
    assert command.main(["error"]) == 1
    line = " ".join(capsys.readouterr().out.splitlines()[2].split())
    assert line == "Declared error, async 6.00 thriftpy2 3.00 2.0x 1x, missed"


def test_a_wrong_answer_is_an_error():
    def echo(size):
        return size - 1

    subject = BlockingWays(print, lambda address: types.SimpleNamespace(echo=echo, close=list))
    with pytest.raises(RuntimeError, match="echo returned 8 instead of 9"):
        subject.measure("", Task(Workload.GET_ORDER, case="echo 9"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [
        ["download", "upload", "relay"],
        ["error", "bytes", "numpy", "rows", "connect", "connect-tls"],
        pytest.param(["def", "blocking", "threads", "run", "gen"], marks=pytest.mark.long),
    ],
    ids=" ".join,
)
def test_rpcfw_is_measured(monkeypatch, names):
    monkeypatch.setenv(WARM_UP, "0")
    results = made_up({})
    rows = [dataclasses.replace(WAYS[name], others={}) for name in names]  # they require the `bench` extra
    cpu_time.measure(results, rows, rounds=1, seconds=0.2)
    assert [len(series.cpu_us("rpcfw")) for series in results.series] == [1] * len(names)
