"""Saga: each call takes effect immediately. If a later call fails, earlier ones are compensated in reverse order.

The commit decision is the pivot. Steps before it can be compensated, and steps after it are retried until they succeed.
There are no locks or reservations, so other transactions may see and use changes that are later undone.

Based on Hector Garcia-Molina and Kenneth Salem, "Sagas" (1987), with both backward and forward recovery.
"""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from examples.transactions.contract import Refused
from examples.transactions.machine import Decide, Event, Expire, Message, State, follow, pending, tell
from examples.transactions.scheme import Action, Resource, Scheme, follow_up

RETRIABLE = "retriable"


class Saga(Scheme, schema_name="saga"):
    """Marks a method as a saga step.

    Attributes:
        compensate: the name of the compensating method, which receives the same arguments. Leave it empty if the step
            has no side effects.
        retriable: whether the step runs after the commit and is retried until it succeeds. It must not be able to fail
            permanently. The original call only stores its arguments and returns None.
    """

    scheme = "saga"
    undo = "compensate"
    compensate: str = ""
    retriable: bool = False

    def __post_init__(self) -> None:
        """Raise ValueError if both `compensate` and `retriable` are set."""
        if self.retriable and self.compensate:
            raise ValueError(
                f"{self!r}: a retriable step runs after the commit, so it is never compensated; "
                "set only one of `compensate` and `retriable`"
            )

    @property
    def note(self) -> str:
        """See `Scheme`."""
        return RETRIABLE if self.retriable else ""

    @property
    def follow_ups(self) -> dict[str, str]:
        """See `Scheme`."""
        return {"compensate": self.compensate} if self.compensate else {}

    @staticmethod
    def step(state: State, event: Event) -> State:
        """Run the retriable steps after a commit, or compensate after an abort."""
        if state.outcome == "open":
            match event:
                case Decide(commit=True):
                    told = tell(state, "complete", "committed")
                    branches = [replace(one, is_pending=one.note == RETRIABLE) for one in told.branches]
                    return replace(told, branches=tuple(branches))
                case Decide() | Expire():
                    return tell(state, "compensate", "aborted")
        return follow(state, event)

    @staticmethod
    def messages(state: State) -> Sequence[Message]:
        """Send compensations one at a time, in reverse call order. A stuck one does not block the others."""
        waiting = pending(state)
        return waiting[-1:] if state.action == "compensate" else waiting

    async def act(self, action: Action, resource: Resource, service: Any) -> None:
        """Compensate the call, or run a deferred retriable step."""
        if action.name == "compensate":
            await follow_up(
                action, resource, getattr(service, self.compensate) if self.compensate else _nothing
            )
        elif action.name != "complete" or not self.retriable:
            raise Refused(f"{action.method.path} has no action {action.name!r}")
        elif not await follow_up(action, resource, getattr(service, action.method.attribute)):
            raise Refused(f"{action.method.path} was never called as branch {action.branch} of {action.gid}")


async def _nothing(*_: Any) -> None:
    """Do nothing. This compensates a step that has no side effects."""


saga = Saga
