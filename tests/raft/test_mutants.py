"""Raft with one rule broken is noticed, by a written scenario or by random seeds."""

import pytest

from examples.consensus.replay.scenario_player import play
from tests.raft.script import SCENARIOS
from tests.sim.raft.mutants import MUTANTS, found_by

WRITTEN = {
    "vote_not_persisted": "vote-remembered",
    "truncation_without_conflict": "repeated",
    "old_term_by_counting": "figure-8-d",
    "restart_breaks_the_promise": "vote-after-restart",
    "lease_despite_a_transfer": "lease-and-transfer",
    "recovering_voters_confirm": "replaced-disk-old-leader",
    "recovering_voters_vote": "replaced-disk",
    "restart_ends_the_recovery": "replaced-disk-restart",
}


@pytest.mark.parametrize(("mutant", "scenario"), WRITTEN.items())
def test_a_scenario_detects_the_mutant(mutant, scenario):
    text = (SCENARIOS / f"{scenario}.txt").read_text(encoding="utf-8")
    with MUTANTS[mutant]():
        assert play(text) != text


@pytest.mark.slow
@pytest.mark.parametrize("mutant", ["ack_before_sync", "local_reads", "reads_before_the_no_op"])
def test_random_seeds_detect_the_mutant(mutant):
    assert found_by(mutant, range(60))
