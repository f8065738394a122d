"""A sample of `python -m tests.lifetimes`, which combines features and call endings at random."""

import pytest

from tests.lifetimes.plan import INTERRUPTIONS, OUTCOMES, RUNNERS, plan_of
from tests.lifetimes.scenario import run_seed
from tests.seed import SEED

SAMPLE = 200


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEED, SEED + 4))
def test_callers_get_their_own_data_and_each_cleanup_runs_once(seed):
    faults = {}
    for each in range(seed * SAMPLE, (seed + 1) * SAMPLE):
        for fault in run_seed(each).faults:
            faults.setdefault(fault, f"{fault}: python -m tests.lifetimes --seeds 1 --first {each}")
    assert not faults, "\n".join(faults.values())


def test_the_default_sample_combines_each_feature_with_each_ending():
    plans = [plan_of(seed) for seed in range(SAMPLE)]
    features = {f"runner={runner}" for runner in RUNNERS} | {"after_reply=True", "cache=keys", "kind=stream"}
    features |= {"dependency=async", "dependency=sync", "middleware=awaits", "middleware=edits"}
    features |= {
        "policy=retry",
        "policy=hedge",
        "protocol=http",
        "protocol=grpc",
        "value=array",
        "value=reference",
    }
    for ending in (*OUTCOMES, *INTERRUPTIONS):
        matching = [plan for plan in plans if any(ending in each for each in plan.endings)]
        assert features <= {feature for plan in matching for feature in plan.features()}, ending
    rare = {"runner=process", "kind=oneway", "value=table"}
    assert rare <= {feature for plan in plans for feature in plan.features()}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1124, 1540, 4140, 4272, 4885])
def test_rare_combinations_with_a_wrong_field_have_no_effect(seed):
    assert not run_seed(seed).faults


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2204, 2735, 4475])
def test_background_work_of_a_failed_cached_call_does_not_keep_its_proxies(seed):
    assert not run_seed(seed).faults
