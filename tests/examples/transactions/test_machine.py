"""The decisions of each scheme's state machine, event by event."""

from __future__ import annotations

import pytest

from examples.transactions.machine import Answer, Decide, Enlist, Event, Expire, Resume, State, advance
from examples.transactions.schemes.tcc import Tcc

TWO = Enlist("a", "shop.Stock/reserve"), Enlist("b", "shop.Accounts/reserve")


def played(*events: Event) -> tuple[State, list[str]]:
    """Apply the events. Return the state and the actions sent to branches."""
    state, told = State("tcc-1", 5.0), []
    for event in events:
        state, messages = advance(Tcc, state, event)
        told += [f"{message.action} {message.branch}" for message in messages]
    return state, told


@pytest.mark.parametrize(
    ("events", "outcome", "told"),
    [
        ([Decide(True)], "committed", ["confirm a", "confirm b"]),
        ([Decide(False)], "aborted", ["cancel a", "cancel b"]),
        ([Expire()], "aborted", ["cancel a", "cancel b"]),
        ([Expire(), Decide(True)], "aborted", ["cancel a", "cancel b"]),
        ([Decide(True), Expire(), Decide(False)], "committed", ["confirm a", "confirm b"]),
        ([Decide(True), Decide(True)], "committed", ["confirm a", "confirm b"]),
    ],
)
def test_the_first_decision_wins_and_is_sent_once(events: list[Event], outcome: str, told: list[str]) -> None:
    state, all_told = played(*TWO, *events)
    assert (state.outcome, all_told) == (outcome, told)


def test_a_transaction_is_over_when_each_branch_has_answered() -> None:
    events = [*TWO, Decide(True), Answer("a", "confirm"), Answer("a", "confirm")]
    assert not played(*events)[0].is_over
    assert not played(*events, Answer("b", "cancel"))[0].is_over
    assert played(*events, Answer("b", "confirm"))[0].is_over


def test_a_transaction_without_branches_is_over_at_once() -> None:
    assert played(Decide(True))[0].is_over


def test_a_decided_transaction_takes_no_more_branches() -> None:
    state, _ = played(*TWO, Decide(True), Enlist("c", "shop.Orders/write"))
    assert len(state.branches) == 2


def test_resuming_resends_the_decision_to_a_stuck_branch() -> None:
    state, told = played(*TWO, Decide(True), Answer("a", "confirm", "no such column"), Answer("b", "confirm"))
    assert (state.is_over, state.branches[0].trouble, told) == (
        False,
        "no such column",
        ["confirm a", "confirm b"],
    )
    state, [message] = advance(Tcc, state, Resume())
    assert (message.branch, state.branches[0].trouble) == ("a", "")
    assert advance(Tcc, state, Answer("a", "confirm"))[0].is_over
