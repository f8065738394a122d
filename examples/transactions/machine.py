"""A transaction as a state machine: events, states, and the messages to its branches.

No I/O and no clock. `advance` takes a state and an event, and returns the next state and the messages that follow
from it. The coordinator has the state on its disk before it sends them, and repeats each until it is answered. What
is decided when is up to a scheme's `step`; `follow` is what all schemes have in common.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, Protocol

import msgspec
from msgspec.structs import replace

Outcome = Literal["open", "committed", "aborted"]
"""What the initiator of a transaction is told. It changes once."""


class Branch(msgspec.Struct, frozen=True):
    """One call to a service within a transaction.

    Attributes:
        name: tells it from the transaction's other branches.
        method: that was called, such as ``shop.Stock/reserve``.
        is_pending: it has not yet done what the branches were told last.
        trouble: why it cannot do that; it is told again when somebody resumes the transaction, and never if somebody
            abandons it.
        note: what its method's marker has to say to the coordinator, if its scheme needs that.
        rows: that it has locked, by names that tell them from all others.
    """

    name: str
    method: str
    is_pending: bool = False
    trouble: str = ""
    note: str = ""
    rows: tuple[str, ...] = ()


class State(msgspec.Struct, frozen=True):
    """All that a coordinator knows of a transaction.

    Attributes:
        gid: its name everywhere: that of its scheme, a hyphen, and something unique.
        timeout_s: how long it may be open; then it expires.
        action: what its branches were told last; empty while they are called.
        outcome: what the initiator is told.
        branches: in the order of their calls.
        owner: a name for the initiator. Nobody else can begin it again.
    """

    gid: str
    timeout_s: float
    action: str = ""
    outcome: Outcome = "open"
    branches: tuple[Branch, ...] = ()
    owner: str = ""

    @property
    def is_over(self) -> bool:
        """Whether nothing is left to do."""
        return self.outcome != "open" and not any(branch.is_pending for branch in self.branches)


class Enlist(msgspec.Struct, frozen=True, tag=True):
    """A method is about to be called as a branch."""

    branch: str
    method: str
    note: str = ""


class Lock(msgspec.Struct, frozen=True, tag=True):
    """A branch has locked these rows, which it will change."""

    branch: str
    rows: tuple[str, ...]


class Decide(msgspec.Struct, frozen=True, tag=True):
    """The initiator wants the transaction committed, or aborted."""

    commit: bool


class Answer(msgspec.Struct, frozen=True, tag=True):
    """A branch has done what it was told, or cannot do it, for this reason."""

    branch: str
    action: str
    refusal: str = ""


class Expire(msgspec.Struct, frozen=True, tag=True):
    """The transaction was open for its `timeout_s`."""


class Resume(msgspec.Struct, frozen=True, tag=True):
    """What was in the way of branches in trouble has been removed."""

    why: str = ""


class Abandon(msgspec.Struct, frozen=True, tag=True):
    """An operator has settled by hand what branches of a decided transaction have not done."""

    why: str


Event = Enlist | Lock | Decide | Answer | Expire | Resume | Abandon


class Message(msgspec.Struct, frozen=True):
    """What a branch is to be told."""

    gid: str
    branch: str
    method: str
    action: str


class Decisions(Protocol):
    """The coordinator's part of a scheme. Both functions are pure."""

    def step(self, state: State, event: Event) -> State:
        """The state after an event; the same one where the event comes twice, or too late."""
        ...

    def messages(self, state: State) -> Sequence[Message]:
        """What is to be sent in a state, until it is answered."""
        ...


def advance(scheme: Decisions, state: State, event: Event) -> tuple[State, list[Message]]:
    """The state after an event, and the messages that were not sent before."""
    after = scheme.step(state, event)
    sent = set(scheme.messages(state))
    return after, [message for message in scheme.messages(after) if message not in sent]


def tell(state: State, action: str, outcome: Outcome = "open") -> State:
    """The state in which all branches are told this, and in which the outcome is known if it is given."""
    branches = tuple(replace(branch, is_pending=True, trouble="") for branch in state.branches)
    return replace(state, action=action, outcome=outcome, branches=branches)


def decide(state: State, event: Event, *, commit: str, abort: str) -> State:
    """The state after an event, in schemes where the initiator or the timeout decides."""
    if state.outcome == "open":
        match event:
            case Decide(commit=True):
                return tell(state, commit, "committed")
            case Decide() | Expire():
                return tell(state, abort, "aborted")
    return follow(state, event)


def follow(state: State, event: Event) -> State:
    """What all schemes make of the events that decide nothing."""
    match event:
        case Enlist(branch=name, method=method, note=note) if not state.action and state.outcome == "open":
            if all(branch.name != name for branch in state.branches):
                return replace(state, branches=(*state.branches, Branch(name, method, note=note)))
        case Lock(branch=name, rows=rows) if not state.action and state.outcome == "open":
            branches = [
                replace(branch, rows=tuple(sorted({*branch.rows, *rows}))) if branch.name == name else branch
                for branch in state.branches
            ]
            return replace(state, branches=tuple(branches))
        case Answer(branch=name, action=state.action, refusal=refusal):
            return _changed(state, name, is_pending=bool(refusal), trouble=refusal)
        case Resume():
            for branch in state.branches:
                state = _changed(state, branch.name, is_pending=branch.is_pending, trouble="")
        case Abandon(why=why) if state.outcome != "open":
            for branch in state.branches:
                trouble = branch.trouble or f"abandoned: {why}"
                state = _changed(state, branch.name, is_pending=False, trouble=trouble)
    return state


def locked(state: State) -> set[str]:
    """The rows that other transactions have to wait for: until the commit, or until a branch has undone its part."""
    if state.outcome == "committed":
        return set()
    is_open = state.outcome == "open"
    return {row for branch in state.branches if is_open or branch.is_pending for row in branch.rows}


def _changed(state: State, name: str, *, is_pending: bool, trouble: str) -> State:
    branches = tuple(
        replace(branch, is_pending=is_pending, trouble=trouble)
        if branch.name == name and branch.is_pending
        else branch
        for branch in state.branches
    )
    return replace(state, branches=branches)


def pending(state: State) -> list[Message]:
    """A message for each branch that has to answer and is not in trouble."""
    return [
        Message(state.gid, branch.name, branch.method, state.action)
        for branch in state.branches
        if branch.is_pending and not branch.trouble
    ]
