"""The coordinator's log on several coordinators at once, by Raft: it is there as long as a majority of them is.

All of it is in memory and on the disk of each, until it is pruned. Of transactions that were over long ago that is only
what callers may ask for: a snapshot has all of them. States and events are bytes here, so that members of two versions
have the same.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

import rpcfw
from examples.transactions.contract import Epoch, HistoryEntry
from examples.transactions.log import MOST_ENTRIES, PRUNED_AT_ONCE, Superseded
from examples.transactions.machine import Event, State
from rpcfw.raft import Member, UnknownCommand

MOST_BYTES = 256 * 1024
"""Of changes in one command; a single change may be larger, up to the member's ``max_command_bytes``."""
PAUSE_S = 0.05
"""Before a command is proposed again."""
WHOLE = 10_000
"""Transactions that are over and have their whole history: the latest ones. All members need the same number."""
SHORTENED_AT_ONCE = 100
"""Of the others, as the first ones of a dict are slow to find."""
FORMAT = 2
"""Of snapshots. Those of format 1 have no `past`."""


class _Start(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Begin an epoch. Gives its number and the log's id; 0 where `after` is given, and is not the latest one."""

    id: str
    after: int


class _Change(msgspec.Struct, frozen=True, array_like=True):
    gid: str
    is_over: bool
    state: bytes
    event: bytes
    outcome: bytes = b""
    """The state without its branches, but for those in trouble. Only of a transaction that is over."""


class _Write(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Keep changes, once. Gives False where the epoch is over."""

    epoch: int
    number: int
    at: int
    changes: list[_Change]


class _Prune(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Forget some transactions that were over before. Gives whether there may be more."""

    before: int


class _Record(msgspec.Struct, array_like=True):
    """A transaction, with the time of its latest change and each event with its time."""

    at: int
    state: bytes
    events: list[tuple[int, bytes]]
    outcome: bytes = b""


class _Saved(msgspec.Struct, array_like=True):
    format: int
    id: str
    epoch: int
    written: int
    open: dict[str, _Record]
    over: dict[str, bytes]
    past: dict[str, bytes] = {}


class LogMachine:
    """What is replicated.

    Attributes:
        id: the log's name.
        epoch: of the coordinator that may write.
        written: the number of its last write.
        open: transactions that are unfinished, by their gids.
        over: the latest of the others, in the order of their ends, packed: a snapshot must not take long.
        past: those before them, each with its outcome and its last event.
    """

    def __init__(self) -> None:
        self.id, self.epoch, self.written = "", 0, 0
        self.open: dict[str, _Record] = {}
        self.over: dict[str, bytes] = {}
        self.past: dict[str, bytes] = {}

    def apply(self, command: bytes) -> Any:
        """Do what a command says."""
        try:
            parsed = _decoder.decode(command)
        except msgspec.MsgspecError as error:
            raise UnknownCommand(
                f"a newer version has written to the log of transactions: update this one ({error})"
            ) from error
        match parsed:
            case _Start(id=id, after=after):
                if after and after != self.epoch:
                    return 0, ""
                self.id = self.id or id
                self.epoch, self.written = self.epoch + 1, 0
                return self.epoch, self.id
            case _Write(epoch=epoch, number=number, at=at, changes=changes):
                if epoch == self.epoch and number > self.written:
                    self.written = number
                    for change in changes:
                        self._change(change, at)
                return epoch == self.epoch
            case _Prune(before=before):
                oldest = itertools.islice(
                    itertools.chain(self.past.items(), self.over.items()), PRUNED_AT_ONCE
                )
                old = [gid for gid, packed in oldest if _unpack(packed).at < before]
                for gid in old:
                    self._forget(gid)
                return len(old) == PRUNED_AT_ONCE

    def find(self, gid: str) -> _Record | None:
        """The record of a transaction."""
        packed = self.over.get(gid) or self.past.get(gid)
        return self.open.get(gid) if packed is None else _unpack(packed)

    def _change(self, change: _Change, at: int) -> None:
        record = self.find(change.gid) or _Record(at, b"", [])
        record.at, record.state, record.outcome = at, change.state, change.outcome
        if len(record.events) < MOST_ENTRIES:
            record.events.append((at, change.event))
        self.open.pop(change.gid, None)
        self._forget(change.gid)
        if change.is_over:
            self.over[change.gid] = msgspec.msgpack.encode(record)
            self._shorten()
        else:
            self.open[change.gid] = record

    def _forget(self, gid: str) -> None:
        self.over.pop(gid, None)
        self.past.pop(gid, None)

    def _shorten(self) -> None:
        """Keep only the outcomes of those that were over first."""
        if len(self.over) < WHOLE + SHORTENED_AT_ONCE:
            return
        for gid in [*itertools.islice(self.over, SHORTENED_AT_ONCE)]:
            record = _unpack(self.over.pop(gid))
            short = _Record(record.at, record.outcome or record.state, record.events[-1:])
            self.past[gid] = msgspec.msgpack.encode(short)

    def save(self) -> bytes:
        """See `rpcfw.raft.StateMachine`."""
        saved = _Saved(FORMAT, self.id, self.epoch, self.written, self.open, self.over, self.past)
        return msgspec.msgpack.encode(saved)

    def load(self, state: bytes) -> None:
        """See `rpcfw.raft.StateMachine`. Raises ValueError for what a newer version wrote."""
        saved = msgspec.msgpack.decode(state, type=_Saved)
        if saved.format > FORMAT:
            raise ValueError(f"format {saved.format} of the log of transactions is newer than this version")
        self.id, self.epoch, self.written = saved.id, saved.epoch, saved.written
        self.open, self.over, self.past = saved.open, saved.over, saved.past


class ReplicatedLog:
    """A log for the coordinator beside the member that leads. It lasts as long as that one leads.

    Args:
        member: keeps the machine.
        machine: what it has in common with the other members.
        now: gives the time in seconds since 1970.
    """

    def __init__(self, member: Member, machine: LogMachine, now: Callable[[], float] = time.time) -> None:
        self._member = member
        self._machine = machine
        self._now = now
        self._epoch = 0
        self._written = 0

    async def start(self) -> tuple[Epoch, list[State]]:
        """See `Log.start`."""
        number, id = await self._propose(_Start(random.randbytes(8).hex(), self._epoch))
        if not number:
            raise Superseded
        self._epoch, self._written = number, 0
        return Epoch(id, number), [_state(record) for record in self._machine.open.values()]

    async def write(self, changes: Sequence[tuple[State, Event | None]]) -> None:
        """See `Log.write`."""
        now = int(self._now())
        for some in _divided(changes):
            self._written += 1
            if not await self._propose(_Write(self._epoch, self._written, now, some)):
                raise Superseded

    async def read(self, gid: str) -> State | None:
        """See `Log.read`."""
        record = self._machine.find(gid)
        return None if record is None else _state(record)

    async def history(self, gid: str) -> list[HistoryEntry]:
        """See `Log.history`."""
        record = self._machine.find(gid)
        events = () if record is None else record.events
        return [HistoryEntry(at, msgspec.msgpack.decode(event, type=Event | None)) for at, event in events]

    async def prune(self, keep_s: float) -> bool:
        """See `Log.prune`."""
        return bool(await self._propose(_Prune(int(self._now() - keep_s))))

    async def _propose(self, command: _Start | _Write | _Prune) -> Any:
        """Propose a command until it is known what became of it. Raises Superseded if another member leads."""
        data = msgspec.msgpack.encode(command)
        while True:
            try:
                return await self._member.propose(data)
            except rpcfw.Redirect:
                raise Superseded from None
            except rpcfw.RpcError as error:
                if error.code not in {rpcfw.Code.UNAVAILABLE, rpcfw.Code.RESOURCE_EXHAUSTED}:
                    raise
            await asyncio.sleep(PAUSE_S)


_decoder = msgspec.msgpack.Decoder(_Start | _Write | _Prune)
_unpack = msgspec.msgpack.Decoder(_Record).decode


def _divided(changes: Sequence[tuple[State, Event | None]]) -> Iterator[list[_Change]]:
    """All changes in their order, as many at a time as fit into a command."""
    some: list[_Change] = []
    size = 0
    for state, event in changes:
        change = _Change(
            state.gid,
            state.is_over,
            msgspec.msgpack.encode(state),
            msgspec.msgpack.encode(event),
            _outcome(state),
        )
        length = len(change.state) + len(change.event) + len(change.outcome)
        if some and size + length > MOST_BYTES:
            yield some
            some, size = [], 0
        some.append(change)
        size += length
    yield some


def _outcome(state: State) -> bytes:
    if not state.is_over:
        return b""
    in_trouble = tuple(branch for branch in state.branches if branch.trouble)
    return msgspec.msgpack.encode(msgspec.structs.replace(state, branches=in_trouble))


def _state(record: _Record) -> State:
    return msgspec.msgpack.decode(record.state, type=State)
