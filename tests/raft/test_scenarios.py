import re

import pytest

from examples.consensus.replay.scenario_player import play
from tests.raft.script import SCENARIOS

FILES = sorted(SCENARIOS.glob("*.txt"))


@pytest.mark.sampled
@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_nodes_behave_as_the_scenario_specifies(file):
    text = file.read_text(encoding="utf-8")
    assert play(text) == text, "see scenarios/README.md for --rewrite, if this is what it should do"


@pytest.mark.parametrize(("case", "diverging_terms"), list(zip("abcdef", (1, 1, 0, 0, 1, 2), strict=True)))
def test_figure_7_is_repaired_with_at_most_one_rejection_per_diverging_term(case, diverging_terms):
    told = play((SCENARIOS / f"figure-7-{case}.txt").read_text(encoding="utf-8"))
    assert len(re.findall("refused", told)) <= diverging_terms
    leader, follower = told.splitlines()[-2:]
    assert leader.removeprefix("n1") == follower.removeprefix("n3")
