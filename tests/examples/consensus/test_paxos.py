"""Paxos's roles: scenarios, random orders of events, rules that are broken on purpose, duels."""

from pathlib import Path

import pytest

from examples.consensus.paxos import Acceptor, Ballot, Chosen, Learner, Proposer, TwoValuesChosen
from examples.consensus.paxos.script import Script
from examples.consensus.replay.scenario_player import play
from tests.sim.paxos.mutants import MUTANTS, found_by
from tests.sim.paxos.shuffle import Shuffle

SCENARIOS = Path(__file__).parent / "paxos"


@pytest.mark.parametrize("file", sorted(SCENARIOS.glob("*.txt")), ids=lambda file: file.stem)
def test_roles_behave_as_the_scenario_specifies(file):
    """After a change, regenerate the output with `write_scenarios` and review the diff."""
    text = file.read_text(encoding="utf-8")
    assert play(text, Script()) == text


def test_a_scenario_notices_an_acceptor_that_forgets_its_promise():
    text = (SCENARIOS / "promise-after-restart.txt").read_text(encoding="utf-8")
    with MUTANTS["promise_forgotten"]():
        assert "accept 1.p1 tea     accepted\n  chosen: tea" in play(text, Script())


@pytest.mark.slow_cases
@pytest.mark.parametrize("mutant", MUTANTS)
def test_random_seeds_notice_a_broken_rule(mutant):
    assert found_by(mutant, range(200))


def test_one_value_is_chosen_for_each_slot_in_any_order_of_events():
    assert sum(len(Shuffle(seed).play().chosen) for seed in range(25)) > 100


@pytest.mark.long
@pytest.mark.time_limit(900)
def test_one_value_is_chosen_for_each_slot_with_ten_thousand_seeds():
    for seed in range(10_000):
        Shuffle(seed).play()


def test_duelling_proposers_decide_nothing_and_a_distinguished_one_needs_two_round_trips():
    script = Script()
    script.run("acceptors a1 a2 a3")
    script.run("prepare p1")
    for number in range(1000):
        mine, other = ("p1", "p2") if number % 2 == 0 else ("p2", "p1")
        script.run(f"prepare {other}")
        script.run(f"accept {mine} {mine}")
        assert script.value is None
    before = script.round_trips
    script.run("prepare p1")
    script.run("accept p1 tea")
    assert (script.value, script.round_trips - before) == ("tea", 2)


def test_one_phase_1_serves_all_slots_and_gaps_get_no_ops():
    acceptors = [Acceptor(name) for name in ("a1", "a2", "a3")]
    names = [acceptor.name for acceptor in acceptors]
    first = Proposer(Ballot(1, "p1"), names)
    for acceptor in acceptors:
        first.on_reply(acceptor.on_prepare(first.prepare))
    assert [first.append(value).slot for value in ("tea", "coffee", "milk")] == [1, 2, 3]
    acceptors[0].on_proposal(first.proposals[1])
    acceptors[0].on_proposal(first.proposals[3])

    second = Proposer(Ballot(2, "p2"), names)
    for acceptor in acceptors[:2]:
        second.on_reply(acceptor.on_prepare(second.prepare))
    assert [proposal.value for proposal in second.fill_gaps()] == ["tea", None, "milk"]
    assert second.append("water").slot == 4


def test_a_learner_catches_up_after_an_outage_and_detects_a_conflicting_value():
    learner, behind = Learner(3, [Chosen(slot, f"{slot}") for slot in (1, 2, 3, 5)]), Learner(3)
    assert learner.since(2) == [Chosen(2, "2"), Chosen(3, "3")]
    assert learner.since(1, most_characters=60) == [Chosen(1, "1")]
    behind.on_chosen(Chosen(5, "5"))
    for chosen in learner.since(behind.first_unknown):
        assert behind.on_chosen(chosen)
    assert behind.first_unknown == 4
    with pytest.raises(TwoValuesChosen, match="slot 5 has the values '5' and 'tea'"):
        behind.on_chosen(Chosen(5, "tea"))


def write_scenarios():
    """`python -c 'from tests.examples.consensus.test_paxos import *; write_scenarios()'`."""
    for file in SCENARIOS.glob("*.txt"):
        file.write_text(play(file.read_text(encoding="utf-8"), Script()), encoding="utf-8")
