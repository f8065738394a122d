"""The base class for transaction schemes: a method marker that implements both sides of a commit protocol."""

import asyncio
import contextlib
import dataclasses
import functools
import inspect
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, ClassVar, cast
from weakref import WeakValueDictionary

import msgspec

import rpcfw
from examples.transactions.contract import Coordinator, Refused
from examples.transactions.database import Database, Held, Tables
from examples.transactions.guard import Guard, Watched
from examples.transactions.machine import Event, Message, State, pending
from examples.transactions.peers import Operational

CALL = ""
"""The action name of a branch's original call."""
GID, BRANCH = "transaction", "transaction-branch"
"""Metadata keys for the transaction ID and branch ID of a call."""
UNCHANGED, PARTIAL = "changed no rows", "was stopped at its second local transaction"
"""Guard rows that mark a call whose compensation must not change any rows."""


def _dump_model(model: Any) -> msgspec.Raw:
    return msgspec.Raw(model.model_dump_json(by_alias=True, round_trip=True))


def _load_model(model: Any, value: Any) -> Any:
    return model.model_validate_json(msgspec.json.encode(value))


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
        """The arguments as a JSON object, for storage."""
        names = [one.name for one in self.method.parameters]
        return msgspec.json.encode(
            dict(zip(names, self.arguments, strict=False)), enc_hook=_dump_model
        ).decode()

    def unpacked(self, text: str) -> tuple[Any, ...]:
        """Decode stored arguments, using the defaults of parameters that were added since."""
        stored = msgspec.json.decode(text, type=dict[str, msgspec.Raw] | list[msgspec.Raw])
        if isinstance(stored, list):  # a stored row may list the arguments by position
            stored = dict(zip((one.name for one in self.method.parameters), stored, strict=False))

        def value(one: rpcfw.Parameter) -> Any:
            if one.name in stored:
                return msgspec.json.decode(stored[one.name], type=one.type, dec_hook=_load_model)
            if one.default is rpcfw.Parameter("", Any).default:
                raise Refused(f"{self.method.path} was called without {one.name!r}; give it a default")
            return one.default

        return tuple(map(value, self.method.parameters))

    def check(self) -> None:
        """Raise RpcError if storing the arguments would change them, as it does with secrets and NaN."""
        with contextlib.suppress(Exception):
            if self.unpacked(self.packed) == tuple(self.arguments):
                return
        raise rpcfw.RpcError(
            rpcfw.Code.INVALID_ARGUMENT, f"{self.method.path}: cannot store the arguments as JSON"
        )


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
        undo: the action that undoes a call, if a service method implements it.
    """

    scheme: ClassVar[str]
    undo: ClassVar[str | None] = None

    @property
    def note(self) -> str:
        """Information about the marked method that the coordinator stores in the `Branch`."""
        return ""

    @property
    def follow_ups(self) -> dict[str, str]:
        """The names of the service methods that `act` calls, by action."""
        return {}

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

        def checked(tables: Tables) -> Any:
            guard, watched = Guard(tables, action.gid, action.branch), Watched(tables)
            result = work(cast(Tables, watched))
            if action.name == CALL and self.undo in self.follow_ups and not watched.has_changes:
                guard.once(UNCHANGED, lambda _: True)
            if action.name == self.undo and watched.has_changes:
                for mark in filter(guard.result, (UNCHANGED, PARTIAL)):
                    raise Refused(f"{action.method.path} {mark}, so its undo must not change any rows")
            return result

        def guarded(tables: Tables) -> Any:
            return Guard(tables, action.gid, action.branch).once(action.name, checked, action.packed)

        return await resource.database.transact(guarded)

    async def act(self, action: Action, resource: Resource, service: Any) -> None:
        """Apply a coordinator's instruction on the participant. Raises Refused if it can never succeed."""
        raise NotImplementedError


def bind(step: rpcfw.MethodSpec, method: Callable[..., Any], values: Sequence[Any]) -> Callable[[], Any]:
    """Bind the arguments of a step to `method`. Raises TypeError if they do not fit its parameters."""
    named = {one.name: value for one, value in zip(step.parameters, values, strict=True) if one.keyword_only}
    try:
        bound = inspect.signature(method).bind(*values[: len(values) - len(named)], **named)
    except TypeError:
        bound = inspect.signature(method).bind(*values)
    return functools.partial(method, *bound.args, **bound.kwargs)


async def follow_up(action: Action, resource: Resource, method: Callable[..., Awaitable[None]]) -> bool:
    """Call `method` with the arguments of the branch's original call.

    If the original call has not arrived, return False without calling it. The original call is then rejected later.
    """
    arguments = await resource.database.transact(
        lambda tables: Guard(tables, action.gid, action.branch).close(CALL)
    )
    if arguments is None:
        return False
    await bind(action.method, method, action.unpacked(arguments))()
    return True
