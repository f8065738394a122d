"""The transaction state machine: events, states and messages to branches.

This module performs no I/O and reads no clock. `advance` takes a state and an event, and returns the next state and the
resulting messages. The coordinator logs the state before it sends the messages, and retries each until it gets a reply.

A *scheme* is a transaction protocol, such as saga or TCC. Its `step` makes the decisions, and `follow` handles the
events that all schemes treat alike.
"""

from collections.abc import Sequence
from typing import Literal, Protocol

import msgspec
from msgspec.structs import replace

__all__ = [
    "Abandon", "Answer", "Branch", "Decide", "Decisions", "Enlist", "Event", "Expire",
    "Lock", "Message", "Outcome", "Resume", "State", "advance", "decide", "follow", "locked", "pending", "tell",
]  # fmt: skip

Outcome = Literal["open", "committed", "aborted"]
"""The outcome reported to the initiator of a transaction. It changes only once."""


class Branch(msgspec.Struct, frozen=True):
    """One call to a service within a transaction.

    Attributes:
        name: the branch ID, unique within the transaction.
        method: the method that was called, such as ``shop.Stock/reserve``.
        is_pending: whether the branch has yet to complete the current action.
        trouble: why the branch is stuck. The action is resent if the transaction is resumed, but not if it is
            abandoned.
        note: scheme-specific information from the method's marker.
        rows: the globally unique names of the rows that the branch has locked. For a saga step, the ID of its
            database, its server, its trace, and whether it is known to have returned.
    """

    name: str
    method: str
    is_pending: bool = False
    trouble: str = ""
    note: str = ""
    # Saga steps reuse this field for data other than locks, so that the stored format needs no migration.
    rows: tuple[str, ...] = ()


class State(msgspec.Struct, frozen=True):
    """The coordinator's state for one transaction.

    Attributes:
        gid: the global transaction ID.
        timeout_s: how long the transaction may stay open before it expires.
        action: the action most recently sent to the branches. Empty while calls are still being made.
        outcome: the outcome reported to the initiator.
        branches: the branches in call order.
        owner: a token that identifies the initiator. No other caller can start the same transaction.
    """

    gid: str
    timeout_s: float
    action: str = ""
    outcome: Outcome = "open"
    branches: tuple[Branch, ...] = ()
    owner: str = ""

    @property
    def is_over(self) -> bool:
        """Whether the transaction is decided and all branches have finished."""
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
    """The initiator requests a commit or an abort."""

    commit: bool


class Answer(msgspec.Struct, frozen=True, tag=True):
    """A branch has completed an action, or rejected it for the reason in `refusal`."""

    branch: str
    action: str
    refusal: str = ""


class Expire(msgspec.Struct, frozen=True, tag=True):
    """The transaction has been open for `timeout_s`."""


class Resume(msgspec.Struct, frozen=True, tag=True):
    """An operator has asked to retry the stuck branches."""

    why: str = ""


class Abandon(msgspec.Struct, frozen=True, tag=True):
    """An operator has manually resolved the unfinished branches of a decided transaction."""

    why: str


Event = Enlist | Lock | Decide | Answer | Expire | Resume | Abandon


class Message(msgspec.Struct, frozen=True):
    """An instruction for a branch."""

    gid: str
    branch: str
    method: str
    action: str


class Decisions(Protocol):
    """The coordinator's part of a scheme. Both functions are pure."""

    def step(self, state: State, event: Event) -> State:
        """Return the state after an event. Duplicate and late events leave the state unchanged."""
        ...

    def messages(self, state: State) -> Sequence[Message]:
        """Return the messages that are awaiting a reply in this state."""
        ...


def advance(scheme: Decisions, state: State, event: Event) -> tuple[State, list[Message]]:
    """Return the state after an event, and the new messages to send."""
    after = scheme.step(state, event)
    sent = set(scheme.messages(state))
    return after, [message for message in scheme.messages(after) if message not in sent]


def tell(state: State, action: str, outcome: Outcome = "open") -> State:
    """Return a state in which `action` is pending for all branches and the outcome is `outcome`."""
    branches = tuple(replace(branch, is_pending=True, trouble="") for branch in state.branches)
    return replace(state, action=action, outcome=outcome, branches=branches)


def decide(state: State, event: Event, *, commit: str, abort: str) -> State:
    """Return the state after an event, for schemes in which the initiator or the timeout decides the outcome."""
    if state.outcome == "open":
        match event:
            case Decide(commit=True):
                return tell(state, commit, "committed")
            case Decide() | Expire():
                return tell(state, abort, "aborted")
    return follow(state, event)


def follow(state: State, event: Event) -> State:
    """Apply an event that does not decide the outcome. All schemes handle these events alike."""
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
        # The pattern compares with `state.action`, so a late answer to an earlier action is ignored.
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
    """Return the rows that are still locked. Locks last until the commit, or until their branch has rolled back."""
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
    """Return a message for each pending branch that is not stuck."""
    return [
        Message(state.gid, branch.name, branch.method, state.action)
        for branch in state.branches
        if branch.is_pending and not branch.trouble
    ]
