"""A sample of `python -m tests.codegen.evolution`, and proof that its oracle detects wrong verdicts."""

import collections
import copy

import pytest

from rpcfw._core.interface.versions import comparison
from tests.codegen.evolution.constraints import LADDERS, TIGHT, Constrained
from tests.codegen.evolution.edits import EDITS
from tests.codegen.evolution.generator import Generator
from tests.codegen.evolution.interfaces import Interface, Method
from tests.codegen.evolution.pairs import Pair, pair_of
from tests.codegen.evolution.scenario import run_pair
from tests.codegen.evolution.shapes import Enumeration, Scalar, Slot, Union
from tests.seed import SEED

pytestmark = pytest.mark.slow

NOTE = Slot("note", Scalar("str"), default_index=0)
STATUS = Slot("status", Enumeration("Status", "Enum", dict.fromkeys(["PAID", "FAILED"], "enum.auto()")))
COUNT = Slot("count", Constrained(LADDERS[0], TIGHT))


def pair_with(edit, parameter):
    old = Interface([Method("place", [parameter], Slot("result", Scalar("bool")))], None)
    new = copy.deepcopy(old)
    EDITS[edit](Generator(1), new)
    return Pair(edit, old, new, lock="never")


async def test_calls_confirm_the_verdict_for_every_kind_of_edit():
    first = 2 * SEED * len(EDITS)
    pairs = {seed: pair_of(seed) for seed in range(first, first + len(EDITS))}
    outcomes = {seed: await run_pair(pair) for seed, pair in pairs.items()}

    failures = [f"seed {seed}: {pairs[seed]}\n{each}" for seed, each in outcomes.items() if each.violations]
    assert not failures, "\n\n".join(failures)
    assert {pair.edit for pair in pairs.values()} == EDITS.keys()
    verdicts = collections.Counter(each.verdict for each in outcomes.values())
    assert min(verdicts["safe"], verdicts["breaking"]) >= 10
    routes = {route for each in outcomes.values() if each.verdict == "safe" for route in each.calls}
    for protocol in ("native", "gRPC"):
        assert routes >= {
            f"old to new, {protocol}, runtime stub",
            f"old to new, {protocol}, generated stub",
            f"new to old, {protocol}, runtime stub",
            f"new to old, {protocol}, stale stub",
            f"new to new, {protocol}, stale stub",
        }


@pytest.mark.parametrize(
    ("edit", "parameter"), [("insert optional parameter", NOTE), ("insert enum member", STATUS)]
)
async def test_an_insertion_does_not_shift_values_unnoticed(edit, parameter):
    outcome = await run_pair(pair_with(edit, parameter))
    assert not outcome.violations, str(outcome)


@pytest.mark.parametrize(
    ("edit", "parameter"),
    [("rename parameter", NOTE), ("reorder enum members", STATUS), ("loosen constraint", COUNT)],
)
async def test_a_wrong_verdict_is_detected(edit, parameter):
    outcome = await run_pair(pair_with(edit, parameter), verdict="safe")
    assert "new to old, native, runtime stub" in outcome.violations


def generated_pair(edit):
    return pair_of(list(EDITS).index(edit))


@pytest.mark.parametrize(
    "edit",
    ["add required parameter", "remove enum member", "add required error field", "refer to another service"],
)
async def test_a_breaking_change_that_is_reported_as_a_warning_is_detected(edit):
    outcome = await run_pair(generated_pair(edit), verdict="warning")
    assert any("native, runtime stub" in route for route in outcome.violations)


async def test_a_hidden_reordering_of_positional_fields_is_detected(monkeypatch):
    monkeypatch.setattr(comparison, "drifts_of_positions", lambda *_: [])
    outcome = await run_pair(generated_pair("swap positional fields"))
    assert "arrived as" in outcome.violations["old to new, native, runtime stub"]


async def test_adding_int_to_a_union_with_float_warns_of_rounding():
    amount = Slot("amount", Union([Scalar("float"), Scalar("date")]))
    old = Interface([Method("place", [amount], amount)], None)
    new = copy.deepcopy(old)
    new.find(Union)[0].members.append(Scalar("int"))
    pair = Pair("add union member", old, new, lock="never")
    outcome = await run_pair(pair)
    assert (outcome.verdict, outcome.violations) == ("warning", {})
    unannounced = await run_pair(pair, verdict="warning")
    assert unannounced.violations


async def test_a_tag_that_the_other_version_rejects_is_breaking():
    pair = pair_of(893)
    assert "forbid_unknown_fields" in str(pair), "the generator has changed; choose another seed"
    outcome = await run_pair(pair)
    assert (outcome.verdict, outcome.violations) == ("breaking", {})
