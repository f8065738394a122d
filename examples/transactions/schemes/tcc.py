"""Try, confirm, cancel: each call reserves what it needs, and later all reservations are used, or all are given back.

All or nothing in the end, and no locks: each step is a local transaction of its own. Until the end others see that
something is reserved. The price is three methods in place of one.

After Pat Helland, "Life beyond distributed transactions" (2007), and his tentative operations.
"""

from __future__ import annotations

from typing import Any

from examples.transactions.contract import Refused
from examples.transactions.machine import Event, State, decide
from examples.transactions.scheme import Action, Resource, Scheme, follow_up


class Tcc(Scheme, schema_name="tcc"):
    """Marks a method that reserves, and names those that use the reservation and give it back.

    Both get the arguments of the call. They have to succeed, as the reservation is there.
    """

    scheme = "tcc"
    confirm: str
    cancel: str

    @staticmethod
    def step(state: State, event: Event) -> State:
        """The initiator decides, or the timeout."""
        return decide(state, event, commit="confirm", abort="cancel")

    async def act(self, action: Action, resource: Resource, service: Any) -> None:
        """Use the reservation, or give it back."""
        if action.name == "cancel":
            await follow_up(action, resource, getattr(service, self.cancel))
        elif action.name != "confirm":
            raise Refused(f"tcc has no action {action.name!r}")
        elif not await follow_up(action, resource, getattr(service, self.confirm)):
            raise Refused(f"{action.method.path} was never called as branch {action.branch} of {action.gid}")


tcc = Tcc
