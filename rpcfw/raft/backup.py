"""Functions for creating a new cluster from a backup or from the data of a surviving member."""

from __future__ import annotations

from collections.abc import Iterable

from rpcfw.raft.core import Configuration, HardState, Ready, Snapshot
from rpcfw.raft.identity import save_backup_digest
from rpcfw.raft.journal import Journal
from rpcfw.raft.machine import StateMachine, UnknownCommand
from rpcfw.storage import Storage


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
    snapshot = Snapshot(1, 1, Configuration(tuple(sorted(set(voters)))))
    await save_backup_digest(storage, state)
    journal, _ = await Journal.open(storage)
    await journal.save_state(snapshot, state)
    await journal.write(Ready(HardState(1), snapshot, (), (), (), (), (), (1, 0)))
    await journal.close()


async def salvage(storage: Storage, machine: StateMachine) -> bytes:
    """Recover the state from a member's disk after the majority of its cluster was permanently lost.

    The state includes every command that this member acknowledged, and may include commands that were never confirmed
    to a client. Surviving members can differ, so choose the one with the most recent state.

    Args:
        storage: the storage of a stopped member.
        machine: a new instance of the member's state machine.

    Returns:
        The serialized state, to pass to `restore`.
    """
    journal, stored = await Journal.open(storage)
    state = await journal.load_state(stored.snapshot)
    if state is not None:
        machine.load(state)
    for entry in stored.entries:
        if entry.data is not None and entry.index > stored.snapshot.index:
            try:
                machine.apply(entry.data)
            except UnknownCommand:
                raise
            except Exception:  # the error was the command's outcome
                pass
    return machine.save()
