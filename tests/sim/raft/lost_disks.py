"""Limits lost disks to half of any voter set. Beyond that, committed entries could not be recovered."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TypeAlias

from examples.consensus.replay.disk import Disk
from rpcfw.raft.core import Configuration, Ready

Disks: TypeAlias = Mapping[str, tuple[Disk, Iterable[Ready]]]
"""By node, with what is yet to be synced."""


def may_be_lost(node: str, disks: Disks) -> bool:
    """Return whether enough other disks are intact for this one to be replaced."""
    lost = {node, *(name for name, (disk, _) in disks.items() if is_recovering(disk))}
    groups = {group for found in _configurations(disks) for group in (found.voters, found.outgoing)}
    return all(len(lost.intersection(group)) * 2 <= len(group) for group in groups)


def may_vote(voters: Iterable[str], disks: Disks) -> bool:
    """Return whether these nodes may become the voters: fewer than half may be recovering."""
    chosen = [*voters]
    return sum(is_recovering(disks[voter][0]) for voter in chosen) * 2 < len(chosen)


def is_recovering(disk: Disk) -> bool:
    """Return whether a node that starts from this disk does not count towards a majority."""
    return disk.hard_state.recovery != 0 or not disk.hard_state.term


def _configurations(disks: Disks) -> Iterator[Configuration]:
    for disk, writes in disks.values():
        yield disk.snapshot.configuration
        for entry in (*disk.entries, *(entry for ready in writes for entry in ready.entries)):
            if entry.configuration is not None:
                yield entry.configuration
