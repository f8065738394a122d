import re

import pytest

from benchmarks import model_serving
from benchmarks.processes import SubjectFailed
from benchmarks.subject import WARM_UP, Sample, Task, Workload

CALLS = {
    "array": 90,
    "bytes": 100,
    "grpc": 20,
    "batched": 4000,
    "unbatched": 200,
    "dependency": 10**5,
    "plain": 2 * 10**5,
}


@pytest.mark.parametrize(
    ("changed", "results", "missed"),
    [
        ({}, ["0.90x", "4.5x", "20x", "5.0 µs"], []),
        ({"array": 50}, ["0.50x", "2.5x", "20x", "5.0 µs"], [0, 1]),
        ({"batched": 1000}, ["0.90x", "4.5x", "5.0x", "5.0 µs"], [2]),
        ({"dependency": 50_000}, ["0.90x", "4.5x", "20x", "15.0 µs"], [3]),
    ],
)
def test_each_result_is_compared_with_its_target(monkeypatch, capsys, changed, results, missed):
    samples = {name: [Sample(count, 2.0, server_cpu_s=1.0)] for name, count in (CALLS | changed).items()}
    monkeypatch.setattr(model_serving, "measure", lambda *_: samples)
    assert model_serving.main([]) == (1 if missed else 0)
    rows = [re.split(r"\s{2,}", line.strip()) for line in capsys.readouterr().out.splitlines()[2:6]]
    assert [row[3] for row in rows] == results
    assert [index for index, row in enumerate(rows) if row[-1] == "missed"] == missed


def test_a_failed_subject_is_reported(monkeypatch, capsys):
    def fail(*_):
        raise SubjectFailed("No module named 'grpc'")

    monkeypatch.setattr(model_serving, "measure", fail)
    assert model_serving.main([]) == 2
    assert capsys.readouterr().err == "error: array, bytes, grpc: No module named 'grpc'\n"


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("name", ["array", pytest.param("grpc", marks=pytest.mark.integration)])
def test_an_array_is_echoed_between_two_processes(monkeypatch, name):
    monkeypatch.setenv(WARM_UP, "0")
    (sample,) = model_serving.measure([name], Task(Workload.ECHO, 1, 0.3), rounds=1)[name]
    assert sample.count > 0


@pytest.mark.parametrize("method", ["batched", "unbatched", "dependency", "plain"])
async def test_the_small_methods_return_their_argument(rpcfw_memory, method):
    async with rpcfw_memory(model_serving.Echo()) as client:
        assert await getattr(client.stub(model_serving.Echo), method)(7) == 7
