"""What a server does, as lines in a file that survives its end: calls that it makes, crash points, what others can see.

It sees calls as an observer of the server's clients, and stands where a simulated host would for `crash_point`.
"""

from __future__ import annotations

import itertools
import os
import re
import signal
import time
from collections.abc import Callable, Mapping
from typing import IO, Any, Literal, TypeVar

import msgspec

import rpcfw
from examples.transactions.contract import Branches
from examples.transactions.database import Database, Held, Tables
from examples.transactions.messages.contract import Envelope
from examples.transactions.scheme import GID

T = TypeVar("T")
Kind = Literal["call", "reply", "point", "change", "killed", "started"]
LOOKS = {
    "stock": "SELECT sku, available, frozen FROM stock",
    "accounts": "SELECT owner, available, frozen FROM accounts",
    "orders": "SELECT number, is_confirmed, 0 FROM orders",
}
"""What others can see in the database of each server."""
_ACT = rpcfw.spec_of(Branches).methods["act"].path
_RANDOM = re.compile(r"[0-9a-f]{8,16}")
_LONGEST = 120


class RecordedEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """One thing that happened.

    Attributes:
        at: seconds of a clock that all processes share.
        who: the server, or the customer.
        kind: of event: a call begins, or its reply is there; a crash point; others can see a change; the process was
            killed, or serves again.
        what: the call's method, or what it tells; the name of the crash point.
        to: who is called.
        text: what is changed, or how a call failed.
        call: tells the reply of which call this is.
        gid: the transaction, where it is known.
        is_framework: the call is none of the shop's own.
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
    """Writes down what one process does, and ends it where that was asked for.

    Args:
        who: the process is.
        file: opened unbuffered and for appending, so that each line is one write, which no other process divides.
    """

    def __init__(self, who: str, file: IO[bytes]) -> None:
        self._who = who
        self._file = file
        self._calls = (f"{who}-{os.getpid()}-{number}" for number in itertools.count())
        self._seen: dict[str, tuple[int, ...]] = {}
        self._doom = "", "", 0

    def die_at(self, kind: Kind, what: str, nth: int = 1) -> None:
        """End this process as a loss of power does, at the next event of this kind, or a later one."""
        self._doom = kind, what, nth

    def note(self, kind: Kind, what: str = "", **more: Any) -> None:
        """Write an event down."""
        doomed_kind, doomed_what, left = self._doom
        is_killed = False
        if (kind, what) == (doomed_kind, doomed_what):
            self._doom = kind, what, left - 1
            is_killed = left == 1
        if kind != "call" or not is_killed:  # that is not sent any more
            self._write(RecordedEvent(time.monotonic(), self._who, kind, what, **more))
        if is_killed:
            self._write(RecordedEvent(time.monotonic(), self._who, "killed", what))
            os.kill(os.getpid(), signal.SIGKILL)

    def _write(self, event: RecordedEvent) -> None:
        self._file.write(msgspec.json.encode(event) + b"\n")

    # what `crash_point` asks of a host

    def reach(self, point: str) -> None:
        """The code is at a crash point."""
        self.note("point", point, gid=_gid())

    def raised(self, error: BaseException) -> None:
        """A handler has failed, which its caller is told."""

    # what it sees

    def connect(self, names: Mapping[str, str]) -> Callable[..., rpcfw.Client]:
        """`rpcfw.connect`, for clients whose calls are written down. What coordinators say to each other is not.

        Args:
            names: of the servers, by their URLs, those of several coordinators with commas in between.
        """
        known = {url: name for several, name in names.items() for url in several.split(",")}

        def connect(*urls: str, **options: Any) -> rpcfw.Client:
            name = known[urls[0]]
            if name == self._who == "coordinator":
                return rpcfw.connect(*urls, **options)
            return rpcfw.connect(*urls, observers=[_Calls(self, urls[0], name)], **options)

        return connect

    def call(self, call: rpcfw.Call, to: str) -> str:
        """A call is about to be sent. Returns a name for it."""
        name = next(self._calls)
        what, text = _described(call)
        is_framework = call.method.service.startswith("transactions.")
        self.note("call", what, to=to, text=text, call=name, gid=_gid_of(call), is_framework=is_framework)
        return name

    def saw(self, rows: list[tuple[Any, ...]]) -> None:
        """Others can see these rows from now on."""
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
        what, _, _ = f"{kind}{error}".replace(self._url, self._to).partition(
            "; "
        )  # which is what to do about it
        return _cut(what)


def _described(call: rpcfw.Call) -> tuple[str, str]:
    """What a call is about, and with which arguments, without the names that only programs need."""
    if call.method.path == _ACT:
        said = dict(zip((each.name for each in call.method.parameters), call.arguments, strict=False))
        return said["action"], said["method"]
    first = next(iter(call.arguments), None)
    if isinstance(first, list) and first:
        first = first[0]
    if isinstance(first, Envelope):
        return first.topic, call.method.name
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
    """The transaction that the running code is about, where a call tells."""
    try:
        return _gid_of(rpcfw.current_call())
    except LookupError:
        return ""


def _gid_of(call: rpcfw.Call) -> str:
    gid = call.metadata.get(GID) or next(iter(call.arguments), "")
    return gid if isinstance(gid, str) else ""


class SeenDatabase:
    """A database whose recorder is told what others can see after each local transaction."""

    def __init__(self, database: Database, recorder: ProcessRecorder, look: str) -> None:
        self._database = database
        self._recorder = recorder
        self._look = look

    def __getattr__(self, name: str) -> Any:
        return getattr(self._database, name)

    async def transact(self, work: Callable[[Tables], T]) -> T:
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

    async def run(self, work: Callable[[Tables], T]) -> T:
        return await self._held.run(work)

    async def commit(self) -> None:
        rows = await self._held.run(lambda tables: tables.rows(self._look))
        await self._held.commit()
        self._recorder.saw(rows)

    async def rollback(self) -> None:
        await self._held.rollback()
