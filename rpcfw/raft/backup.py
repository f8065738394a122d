"""Functions for creating a new cluster from a backup or from the data of a surviving member."""

from collections import deque
from collections.abc import Iterable
from typing import Any

from rpcfw._core.text.logs import get_logger
from rpcfw.raft.core import Configuration, HardState, Ready, Snapshot, Stored
from rpcfw.raft.identity import save_backup_digest
from rpcfw.raft.journal import Journal, JournalContents, snapshots_in, unreached_snapshot
from rpcfw.raft.machine import Diverged, UnknownCommand
from rpcfw.raft.records import JournalDamaged, is_torn
from rpcfw.raft.services.declaration import is_replicated
from rpcfw.raft.services.ledger import Votes
from rpcfw.raft.services.state_machine import ServiceMachine
from rpcfw.storage import Storage

logger = get_logger("rpcfw_raft")


async def restore(storage: Storage, state: bytes, voters: Iterable[str]) -> None:
    """Initialize the storage of one voter of a new cluster from a backup.

    Call this for every voter, with the same `state` and `voters`. The old cluster must be stopped first. The new
    cluster gets a new ID, so it rejects members and directories of the old one, and members that were restored
    from a different backup.

    Args:
        storage: the member's storage. It must be empty.
        state: the result of `Member.backup` or `salvage`.
        voters: the addresses of the voters of the new cluster.

    Raises:
        FileExistsError: if the storage is not empty.
    """
    if found := await storage.list_files():
        raise FileExistsError(f"cannot restore the backup because the storage is not empty: found {found[0]}")
    # The backup becomes the first snapshot. Its index must be above 0, which means "no snapshot".
    snapshot = Snapshot(index=1, term=1, configuration=Configuration(tuple(sorted(set(voters)))))
    await save_backup_digest(storage, state)
    journal, _ = await Journal.open(storage)
    await journal.save_state(snapshot, state)
    ready = Ready(
        HardState(term=1),
        snapshot,
        entries=(),
        messages=(),
        messages_after_sync=(),
        committed=(),
        reads=(),
        # Only `Node.advance` reads `written`, so its value has no effect here.
        written=(snapshot.index, 0),
    )
    await journal.write(ready)
    await journal.close()


async def salvage(storage: Storage, machine: Any, *, force: bool = False) -> bytes:
    """Recover the state from a member's disk after the majority of its cluster was permanently lost.

    The state includes every command that this member acknowledged, and may include commands that were never confirmed
    to a client. Surviving members can differ, so choose the one with the most recent state.

    Args:
        storage: the storage of a stopped member. It is not modified.
        machine: the class of a replicated service, or a new instance of the member's `StateMachine`.
        force: whether to accept changed results, and to drop a corrupt record and everything after it.

    Returns:
        The serialized state, to pass to `restore`.

    Raises:
        Diverged: if a command has another result than the one that was acknowledged.
        JournalDamaged: if the files are corrupt.
    """
    return (await replay(storage, machine, force))[0]


async def replay(storage: Storage, machine: Any, force: bool) -> tuple[bytes, int, int]:
    """Return the salvaged state, and the term and index of its last log entry."""
    cls = machine if isinstance(machine, type) else type(machine)
    if isinstance(machine, type) or is_replicated(cls):
        machine = ServiceMachine(cls, verifies=not force)
    stored = await _read(storage, force)
    # `Journal.open` would rewrite the last segment. This journal only reads the snapshot, so it needs no segments.
    state = await Journal(storage, stored, segments={}, segment_bytes=0).load_state(stored.snapshot)
    if state is not None:
        machine.load(state)
    entries = deque(entry for entry in stored.entries if entry.index > stored.snapshot.index)
    last = entries[-1] if entries else stored.snapshot
    if isinstance(machine, ServiceMachine):
        # The machine looks ahead in these entries to skip redundant comparisons of its state.
        machine.upcoming = entries
    while entries:
        entry = entries.popleft()
        try:
            if entry.data is not None:
                machine.apply(entry.data)
        except Diverged as error:
            if not force:
                raise Diverged(
                    f"{error}. Salvage with the code that wrote the log, or accept the new results with --force "
                    "(force=True)"
                ) from error
        except Exception as error:
            # An exception is normally just the command's outcome. A `ServiceMachine` returns those errors as values,
            # so anything that it raises is fatal.
            if isinstance(error, UnknownCommand) or isinstance(machine, ServiceMachine):
                raise
    if isinstance(machine, ServiceMachine) and not force:
        # Check the replay against the checksums of the results that this member had acknowledged.
        votes = Votes(machine.ledger, storage)
        await votes.load()
        if last.index < votes.index:
            raise JournalDamaged(
                f"the journal ends before entry {votes.index}, which was acknowledged. "
                "Use another member's directory, or accept the loss with --force (force=True)"
            )
        if number := votes.contradiction():
            raise machine.ledger.diverged(number)
    return machine.save(), last.term, last.index


async def _read(storage: Storage, force: bool) -> Stored:
    log = JournalContents(Stored())
    try:
        name, content, end = await log.read(storage)
        # `end` is where the readable records stop. A write that a crash cut off after that point is not damage.
        if not is_torn(content, end):
            raise JournalDamaged(f"journal file {name} is damaged at byte {end}")
    except JournalDamaged as error:
        if not force:
            raise JournalDamaged(
                f"{error}. Use another member's directory, or try --force (force=True) to drop all later commands"
            ) from None
        log = JournalContents(Stored())
        await log.read(storage, force=True)
        logger.warning("%s; dropped all later commands", error)
    if force and (snapshot_files := await snapshots_in(storage)):
        # The dropped records may have included that of a snapshot whose file remains.
        oldest = snapshot_files[0]
        recorded_file_is_gone = 0 < log.snapshot.index < oldest.index
        log_ends_earlier = log.snapshot.index == 0 and log.last_index < oldest.index
        if recorded_file_is_gone or log_ends_earlier:
            log.snapshot = oldest
    if not force and (damage := await unreached_snapshot(storage, log.stored())):
        raise JournalDamaged(f"{damage}. Restore a backup, or recover what remains with --force (force=True)")
    if log.hard_state.recovery:
        logger.warning("this member had not caught up, so acknowledged commands may be missing")
    return log.stored()
