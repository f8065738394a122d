"""A coordinator log replicated with Raft. It is available as long as a majority of the coordinators is.

Each member keeps the log in memory and on disk until it is pruned. Every snapshot contains all transactions, so older
finished transactions are reduced to their outcome. States and events are stored as bytes so that members running
different versions hold identical data.
"""

import asyncio
import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

import rpcfw
from examples.transactions.context import new_id
from examples.transactions.contract import Epoch, HistoryEntry
from examples.transactions.log import MOST_ENTRIES, PRUNED_AT_ONCE, Superseded
from examples.transactions.machine import Event, State
from rpcfw.raft import Member, UnknownCommand

MOST_BYTES = 256 * 1024
"""Maximum size of the changes in one command. A single change may be as large as ``max_command_bytes``."""
PAUSE_S = 0.05
"""Delay before proposing a command again."""
WHOLE = 10_000
"""Number of recently finished transactions that keep their full history. It must be the same on all members."""
SHORTENED_AT_ONCE = 100
"""Batch size for shortening histories. Batching is needed because finding the first keys of a dict is slow."""
FORMAT = 2
"""The snapshot format version. Version 1 has no `past` field."""


class _Start(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Start an epoch. The result is its number and the log ID, or 0 if `after` is set and is not the latest epoch."""

    id: str
    after: int


class _Change(msgspec.Struct, frozen=True, array_like=True):
    gid: str
    is_over: bool
    state: bytes
    event: bytes
    outcome: bytes = b""
    """The state with only its stuck branches. Empty unless the transaction has finished."""


class _Write(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Store changes, ignoring duplicates. The result is False if the epoch has ended."""

    epoch: int
    number: int
    at: int
    changes: list[_Change]


class _Prune(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Delete a batch of transactions that finished before a timestamp. The result is whether more may remain."""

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
    """The replicated state machine that holds the log.

    Attributes:
        id: the log's unique name.
        epoch: the epoch of the coordinator that may write.
        written: the sequence number of that coordinator's last write.
        open: unfinished transactions by gid.
        over: recently finished transactions in order of completion, stored encoded to keep snapshots fast.
        past: older finished transactions, each reduced to its outcome and last event.
    """

    def __init__(self) -> None:
        self.id, self.epoch, self.written = "", 0, 0
        self.open: dict[str, _Record] = {}
        self.over: dict[str, bytes] = {}
        self.past: dict[str, bytes] = {}

    def apply(self, command: bytes) -> Any:
        """Apply a command and return its result."""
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
        """Return the record of a transaction, or None if it does not exist."""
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
        """Reduce the oldest finished transactions to their outcomes."""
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
        """See `rpcfw.raft.StateMachine`. Raises ValueError for a snapshot in a newer format."""
        saved = msgspec.msgpack.decode(state, type=_Saved)
        if saved.format > FORMAT:
            raise ValueError(f"format {saved.format} of the log of transactions is newer than this version")
        self.id, self.epoch, self.written = saved.id, saved.epoch, saved.written
        self.open, self.over, self.past = saved.open, saved.over, saved.past


class ReplicatedLog:
    """A `Log` for the coordinator on the Raft leader. It is valid as long as that member remains the leader.

    Args:
        member: the local Raft member.
        machine: the member's replicated state machine.
        now: a function that returns the current Unix timestamp.
    """

    def __init__(self, member: Member, machine: LogMachine, now: Callable[[], float] = time.time) -> None:
        self._member = member
        self._machine = machine
        self._now = now
        self._epoch = 0
        self._written = 0

    async def start(self) -> tuple[Epoch, list[State]]:
        """See `Log.start`."""
        number, id = await self._propose(_Start(new_id(), self._epoch))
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
        """Propose a command, retrying until its result is known. Raises Superseded if another member is the leader."""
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
    """Split changes into ordered batches that each fit into one command."""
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
