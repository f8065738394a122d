"""Record a server's calls, crash points and visible changes in a file that survives a crash.

The recorder observes the server's clients, and takes the place of a simulated host for `crash_point`.
"""

import itertools
import os
import re
import signal
import time
from collections.abc import Callable, Mapping
from typing import IO, Any, Literal

import msgspec

import rpcfw
from examples.transactions.context import ID
from examples.transactions.database import Database, Held, Tables
from examples.transactions.messages.contract import Envelope
from examples.transactions.scheme import GID

Kind = Literal["call", "reply", "point", "change", "killed", "started"]
LOOKS = {
    "stock": "SELECT sku, available, frozen FROM stock",
    "accounts": "SELECT owner, available, frozen FROM accounts",
    "orders": "SELECT number, is_confirmed, 0 FROM orders",
}
"""The query that returns the externally visible state of each server's database."""
_RANDOM = re.compile(r"[0-9a-f]{8,16}")
_LONGEST = 120


class RecordedEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """A recorded event.

    Attributes:
        at: the time in seconds, on a clock shared by all processes.
        who: the name of the server or customer.
        kind: a call, a reply, a crash point, a visible change, a kill or a restart.
        what: the method or action of a call, or the name of a crash point.
        to: the server that is called.
        text: a description of the change, or the error of a failed call.
        call: an ID that links a reply to its call.
        gid: the transaction ID, if known.
        is_framework: whether the call belongs to the transaction framework rather than the shop.
    """

    at: float
    who: str
    kind: Kind
    what: str = ""
    to: str = ""
    text: str = ""
    call: str = ""
    gid: str = ""
    is_framework: bool = False


class ProcessRecorder:
    """Records the events of one process and kills it at a chosen event.

    Args:
        who: the name of the process.
        file: an unbuffered file in append mode, so that lines from different processes do not interleave.
    """

    def __init__(self, who: str, file: IO[bytes]) -> None:
        self._who = who
        self._file = file
        self._calls = (f"{who}-{os.getpid()}-{number}" for number in itertools.count())
        self._seen: dict[str, tuple[int, ...]] = {}
        self._doom = "", "", 0

    def die_at(self, kind: Kind, what: str, nth: int = 1) -> None:
        """Kill this process with SIGKILL at the `nth` matching event from now."""
        self._doom = kind, what, nth

    def note(self, kind: Kind, what: str = "", **more: Any) -> None:
        """Record an event."""
        doomed_kind, doomed_what, left = self._doom
        is_killed = False
        if (kind, what) == (doomed_kind, doomed_what):
            self._doom = kind, what, left - 1
            is_killed = left == 1
        if kind != "call" or not is_killed:  # a call that triggers the kill is never sent
            self._write(RecordedEvent(time.monotonic(), self._who, kind, what, **more))
        if is_killed:
            self._write(RecordedEvent(time.monotonic(), self._who, "killed", what))
            os.kill(os.getpid(), signal.SIGKILL)

    def _write(self, event: RecordedEvent) -> None:
        self._file.write(msgspec.json.encode(event) + b"\n")

    # The host interface used by `crash_point`.

    def reach(self, point: str) -> None:
        """Record that a crash point was reached."""
        self.note("point", point, gid=_gid())

    def raised(self, error: BaseException) -> None:
        """Ignore a handler error, which is already reported to the caller."""

    # Observation of calls and changes.

    def connect(self, names: Mapping[str, str]) -> Callable[..., rpcfw.Client]:
        """Return a version of `rpcfw.connect` whose clients record their calls, except those between coordinators.

        Args:
            names: server names by URL. The URLs of multiple coordinators are separated by commas.
        """
        known = {url: name for several, name in names.items() for url in several.split(",")}

        def connect(*urls: str, **options: Any) -> rpcfw.Client:
            name = known[urls[0]]
            if name == self._who == "coordinator":
                return rpcfw.connect(*urls, **options)
            return rpcfw.connect(*urls, observers=self.observers(urls[0], name), **options)

        return connect

    def observers(self, url: str, name: str) -> list[rpcfw.Observer]:
        """Return observers that record the calls to a server."""
        return [_Calls(self, url, name)]

    def call(self, call: rpcfw.Call, to: str) -> str:
        """Record a call that is about to be sent, and return its ID."""
        name = next(self._calls)
        what, text = _described(call)
        is_framework = "transactions" in call.method.service.lower().split(".")
        self.note("call", what, to=to, text=text, call=name, gid=_gid_of(call), is_framework=is_framework)
        return name

    def saw(self, rows: list[tuple[Any, ...]]) -> None:
        """Record the changes in the externally visible rows."""
        now = {str(name): tuple(numbers) for name, *numbers in rows}
        before, self._seen = self._seen, now
        changes = [
            _told(self._who, name, now.get(name))
            for name in {**before, **now}
            if before.get(name) != now.get(name)
        ]
        if changes and before:
            self.note("change", text=", ".join(changes), gid=_gid())


def _told(who: str, name: str, numbers: tuple[int, ...] | None) -> str:
    if who == "orders":
        return "the order is gone" if numbers is None else "an order, confirmed" if numbers[0] else "an order"
    available, frozen = numbers or (0, 0)
    return f"{name} {available:,}" + (f" and {frozen:,} reserved" if frozen else "")


class _Calls(rpcfw.Observer):
    sides = frozenset({rpcfw.Side.ATTEMPT})

    def __init__(self, recorder: ProcessRecorder, url: str, to: str) -> None:
        self._recorder = recorder
        self._url = url
        self._to = to

    def begin(self, seen: rpcfw.ObservedCall) -> str:
        return self._recorder.call(seen.call, self._to)

    def end(self, seen: rpcfw.ObservedCall, token: str) -> None:
        error = "" if seen.error is None else self._told(seen.error)
        self._recorder.note("reply", to=self._to, text=error, call=token)

    def _told(self, error: BaseException) -> str:
        kind = "" if isinstance(error, rpcfw.RpcError) else f"{type(error).__name__}: "
        # Drop the advice that follows the semicolon.
        what, _, _ = f"{kind}{error}".replace(self._url, self._to).partition("; ")
        return _cut(what)


def _described(call: rpcfw.Call) -> tuple[str, str]:
    """Return a call's name and a summary of its arguments, without generated IDs."""
    if call.method.name == "act":  # the examples and the library use the same order of arguments
        return call.arguments[3], call.arguments[2]
    first = next(iter(call.arguments), None)
    if isinstance(first, list) and first:
        first = first[0]
    if isinstance(first, Envelope):
        return first.topic, call.method.name
    if isinstance(first, msgspec.Struct) and hasattr(first, "order"):
        return type(first).__name__, call.method.name
    gid = _gid_of(call)
    arguments = [
        f"{parameter.name}={value}" if isinstance(value, bool | float) else str(value)
        for parameter, value in zip(call.method.parameters, call.arguments, strict=False)
        if str(value) not in ("", gid) and not _RANDOM.fullmatch(str(value))
    ]
    return call.method.name, _cut(", ".join(arguments))


def _cut(text: str) -> str:
    return text if len(text) <= _LONGEST else f"{text[: _LONGEST - 3]}..."


def _gid() -> str:
    """Return the gid of the current call, or "" if there is none."""
    try:
        return _gid_of(rpcfw.current_call())
    except LookupError:
        return ""


def _gid_of(call: rpcfw.Call) -> str:
    gid = call.metadata.get(GID) or call.metadata.get(ID) or next(iter(call.arguments), "")
    return gid if isinstance(gid, str) else ""


class SeenDatabase:
    """A database wrapper that reports the visible rows to a recorder after each local transaction."""

    def __init__(self, database: Database, recorder: ProcessRecorder, look: str) -> None:
        self._database = database
        self._recorder = recorder
        self._look = look

    def __getattr__(self, name: str) -> Any:
        return getattr(self._database, name)

    async def transact[T](self, work: Callable[[Tables], T]) -> T:
        """See `Database.transact`."""
        result, rows = await self._database.transact(lambda tables: (work(tables), tables.rows(self._look)))
        self._recorder.saw(rows)
        return result

    async def hold(self) -> Held:
        """See `Database.hold`."""
        return _SeenHeld(await self._database.hold(), self._recorder, self._look)

    async def close(self) -> None:
        """See `Database.close`."""
        await self._database.close()


class _SeenHeld:
    def __init__(self, held: Held, recorder: ProcessRecorder, look: str) -> None:
        self._held = held
        self._recorder = recorder
        self._look = look

    def __getattr__(self, name: str) -> Any:
        return getattr(self._held, name)

    async def run[T](self, work: Callable[[Tables], T]) -> T:
        return await self._held.run(work)

    async def commit(self) -> None:
        rows = await self._held.run(lambda tables: tables.rows(self._look))
        await self._held.commit()
        self._recorder.saw(rows)

    async def rollback(self) -> None:
        await self._held.rollback()
