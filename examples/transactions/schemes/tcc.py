"""Try-confirm-cancel (TCC): each call reserves resources, and all reservations are later confirmed or cancelled.

The result is eventually atomic and needs no locks, because each step is a separate local transaction. Reservations are
visible to others in the meantime. The cost is that each operation needs three methods.

Based on the tentative operations in Pat Helland, "Life beyond distributed transactions" (2007).
"""

from typing import Any

from examples.transactions.contract import Refused
from examples.transactions.machine import Event, State, decide
from examples.transactions.scheme import Action, Resource, Scheme, follow_up


class Tcc(Scheme, schema_name="tcc"):
    """Marks a method that makes a reservation, and names the methods that confirm and cancel it.

    Both receive the arguments of the original call. They must succeed, since the resources are already reserved.
    """

    scheme = "tcc"
    undo = "cancel"
    confirm: str
    cancel: str

    @property
    def follow_ups(self) -> dict[str, str]:
        """See `Scheme`."""
        return {"confirm": self.confirm, "cancel": self.cancel}

    @staticmethod
    def step(state: State, event: Event) -> State:
        """Commit or abort as the initiator requests, or abort on timeout."""
        return decide(state, event, commit="confirm", abort="cancel")

    async def act(self, action: Action, resource: Resource, service: Any) -> None:
        """Confirm or cancel the reservation."""
        if action.name == "cancel":
            await follow_up(action, resource, getattr(service, self.cancel))
        elif action.name != "confirm":
            raise Refused(f"tcc has no action {action.name!r}")
        elif not await follow_up(action, resource, getattr(service, self.confirm)):
            raise Refused(f"{action.method.path} was never called as branch {action.branch} of {action.gid}")


tcc = Tcc
