"""The registrations and names that this process wants its registries to keep.

Each change has a number, which registries confirm. `replica` sends the state to a registry.
"""

from __future__ import annotations

import dataclasses

from rpcfw.errors import Code, RpcError
from rpcfw.naming.interface import Claim
from rpcfw.registry import Registration


@dataclasses.dataclass(slots=True, eq=False)
class DesiredEntry:
    """One ``register`` or ``bind`` block.

    Attributes:
        registration: the server to register, or to bind `name` to.
        name: the name of a binding; empty for a registration.
        replace: whether the name may be taken from another process.
        number: the number of the change that added it.
        lost: how another process took the name; empty while it is bound.
    """

    registration: Registration
    name: str = ""
    replace: bool = False
    number: int = 0
    lost: str = ""

    @property
    def what(self) -> tuple[bool, str]:
        """Identifies it in refusals: whether it is a name, and the name or the key of the registration."""
        return bool(self.name), self.name or self.registration.key


class DesiredState:
    """All registrations and names of this process.

    Args:
        lease: the ID of this process's lease at all registries.

    Attributes:
        number: the number of the latest change.
    """

    def __init__(self, lease: str) -> None:
        self.lease = lease
        self.number = 0
        self._held: dict[tuple[bool, str], list[DesiredEntry]] = {}

    def __bool__(self) -> bool:
        return bool(self._held)

    def enter(self, entry: DesiredEntry) -> None:
        """Add a block, which takes precedence over others of the same key. Raises RpcError ALREADY_EXISTS."""
        others = self._held.get(entry.what, [])
        if entry.name and others and not entry.replace:
            message = f"{entry.name!r} is already bound by this process; rebind it, or take another name"
            raise RpcError(Code.ALREADY_EXISTS, message, executed=False)
        if entry.name:
            for other in others:
                other.lost = f"{entry.name!r} was rebound by this process"
            self._held.pop(entry.what, None)
        self.number += 1
        entry.number = self.number
        self._held.setdefault(entry.what, []).append(entry)

    def drop(self, entry: DesiredEntry) -> bool:
        """Remove a block. True when the desired state has changed by it."""
        stack = self._held.get(entry.what, [])
        if entry not in stack:
            return False
        was_wanted = stack[-1] is entry
        stack.remove(entry)
        if not stack:
            del self._held[entry.what]
        if was_wanted:
            self.number += 1
        return was_wanted

    def lose(self, what: tuple[bool, str], message: str) -> None:
        """Remove a name that a registry has given to another process."""
        for entry in self._held.pop(what, []):
            entry.lost = message
            self.number += 1

    def clear(self) -> None:
        """Remove all blocks."""
        if self._held:
            self._held.clear()
            self.number += 1

    def wanted(self) -> tuple[list[str], list[Claim]]:
        """The registrations and names, as `NameService.register` takes them."""
        registrations, claims = [], []
        for stack in self._held.values():
            entry = stack[-1]
            text = entry.registration.to_json().decode()
            if entry.name:
                claims.append(Claim(entry.name, entry.number, text, entry.replace))
            else:
                registrations.append(text)
        return registrations, claims
