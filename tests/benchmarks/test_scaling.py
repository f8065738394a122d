import pytest

from benchmarks import scaling
from benchmarks.subject import WARM_UP


@pytest.mark.parametrize(("many", "status"), [(15, 0), (16, 1)])
def test_only_cases_with_equal_batching_have_a_target(monkeypatch, many, status):
    monkeypatch.setattr(scaling, "measure", lambda case, *_: [(10, many if case.has_target else 50)])
    assert scaling.main([]) == status


@pytest.mark.long
@pytest.mark.slow
def test_a_client_is_measured_with_few_and_many_nodes(monkeypatch):
    monkeypatch.setenv(WARM_UP, "0")
    [costs] = scaling.measure(scaling.Case("client", 4, 4), rounds=1, seconds=0.2)
    assert min(costs) > 0
