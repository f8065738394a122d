"""The base class for transaction schemes: a method marker that implements both sides of a commit protocol."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, ClassVar
from weakref import WeakValueDictionary

import msgspec

import rpcfw
from examples.transactions.contract import Coordinator
from examples.transactions.database import Database, Held, Tables
from examples.transactions.guard import Guard
from examples.transactions.machine import Event, Message, State, pending
from examples.transactions.peers import Operational

CALL = ""
"""The action name of a branch's original call."""
GID, BRANCH = "transaction", "transaction-branch"
"""Metadata keys for the transaction ID and branch ID of a call."""


@dataclasses.dataclass(frozen=True, slots=True)
class Action:
    """An action that a participant performs for a branch.

    Attributes:
        gid: the global transaction ID.
        branch: the branch ID.
        method: the method whose call created the branch.
        name: the name of the action, or `CALL` for the original call.
        arguments: the arguments of the original call. Only set if `name` is `CALL`.
    """

    gid: str
    branch: str
    method: rpcfw.MethodSpec
    name: str = CALL
    arguments: tuple[Any, ...] = ()

    @property
    def packed(self) -> str:
        """The arguments encoded as JSON for storage. Their types must be supported by msgspec."""
        return msgspec.json.encode(self.arguments).decode()

    def unpacked(self, text: str) -> tuple[Any, ...]:
        """Decode stored arguments into the types that the method declares."""
        types = tuple(parameter.type for parameter in self.method.parameters)
        arguments: tuple[Any, ...] = msgspec.json.decode(text, type=tuple[types])  # type: ignore[valid-type]
        return arguments


@dataclasses.dataclass(frozen=True, slots=True)
class Resource:
    """A participant's database and the related state that schemes need.

    Attributes:
        database: the underlying database.
        held: local transactions that are being kept open, by gid. They do not survive a crash.
        turns: named locks that serve waiting calls in arrival order.
        name: a name that is unique among the services' databases.
        coordinator: the stub used by schemes that lock rows on the coordinator.
        operational: state for schemes whose participants can decide without a coordinator.
    """

    database: Database
    held: dict[str, Held] = dataclasses.field(default_factory=dict)
    turns: WeakValueDictionary[str, asyncio.Lock] = dataclasses.field(default_factory=WeakValueDictionary)
    name: str = ""
    coordinator: Coordinator | None = None
    operational: Operational = dataclasses.field(default_factory=Operational)


class Scheme(rpcfw.Marker):
    """Base class for schemes. An instance decorates a method that can be a branch of the scheme's transactions.

    Attributes:
        scheme: the scheme's name, which is also the prefix of its gids.
    """

    scheme: ClassVar[str]

    @property
    def note(self) -> str:
        """Information about the marked method that the coordinator stores in the `Branch`."""
        return ""

    @staticmethod
    def step(state: State, event: Event) -> State:
        """Return the state after an event. Runs on the coordinator. See `machine`."""
        raise NotImplementedError

    @staticmethod
    def messages(state: State) -> Sequence[Message]:
        """Return the messages to send to the branches in this state. Runs on the coordinator."""
        return pending(state)

    async def run(self, action: Action, resource: Resource, work: Callable[[Tables], Any]) -> Any:
        """Run the local transaction of an action on the participant.

        By default it commits immediately and takes effect only once, even if the call or message is repeated.
        """

        def guarded(tables: Tables) -> Any:
            return Guard(tables, action.gid, action.branch).once(action.name, work, action.packed)

        return await resource.database.transact(guarded)

    async def act(self, action: Action, resource: Resource, service: Any) -> None:
        """Apply a coordinator's instruction on the participant. Raises Refused if it can never succeed."""
        raise NotImplementedError


async def follow_up(action: Action, resource: Resource, method: Callable[..., Awaitable[None]]) -> bool:
    """Call `method` with the arguments of the branch's original call.

    If the original call has not arrived, return False without calling it. The original call is then rejected later.
    """
    arguments = await resource.database.transact(
        lambda tables: Guard(tables, action.gid, action.branch).close(CALL)
    )
    if arguments is None:
        return False
    await method(*action.unpacked(arguments))
    return True
