"""A new cluster with the state of another one: from a backup, or from what was left when a majority was lost."""

from __future__ import annotations

from collections.abc import Iterable

from rpcfw.raft.core import Configuration, HardState, Ready, Snapshot
from rpcfw.raft.journal import Journal
from rpcfw.raft.machine import StateMachine, UnknownCommand
from rpcfw.storage import Storage


async def restore(storage: Storage, state: bytes, voters: Iterable[str]) -> None:
    """Prepare the storage of a voter of a new cluster. Do so for each of them, with the same state and voters.

    Args:
        storage: empty; for one member.
        state: from `Member.backup`.
        voters: the addresses of the new cluster. Those of the old one must not be running any more.

    Raises:
        FileExistsError: the storage has a journal.
    """
    if found := await storage.list_files():
        raise FileExistsError(f"the storage has files, such as {found[0]}: restore into an empty one")
    snapshot = Snapshot(1, 1, Configuration(tuple(sorted(set(voters)))))
    journal, _ = await Journal.open(storage)
    await journal.save_state(snapshot, state)
    await journal.write(Ready(HardState(1), snapshot, (), (), (), (), (), (1, 0)))
    await journal.close()


async def salvage(storage: Storage, machine: StateMachine) -> bytes:
    """The state that a member's disk leads to, for `restore`, where a majority of its cluster is lost for good.

    It has everything that this member had confirmed, and perhaps commands that nobody was told of. The members that are
    left may differ: take the one whose machine has the most.

    Args:
        storage: of a member that does not run.
        machine: a new one, as the member had it.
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
            except Exception:  # it was the command's outcome
                pass
    return machine.save()
