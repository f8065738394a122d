"""Master and slaves with one rule broken, to see whether seeds notice: `python -m tests.sim.replication.mutants`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from unittest import mock

from examples.replication.master_slave.master import Master
from examples.replication.master_slave.messages import Change
from examples.replication.master_slave.replica import Replica
from rpcfw.testing import simulate
from tests.sim.replication.master_slave import scenario


@contextlib.contextmanager
def no_fencing() -> Iterator[None]:
    """Keep a master active until it is notified of its successor."""
    with mock.patch.object(Replica, "_leads", lambda replica, master: replica._master is master):
        yield


@contextlib.contextmanager
def copied_before_sync() -> Iterator[None]:
    """Make a slave acknowledge entries before syncing them."""

    async def keep(replica: Replica, changes: list[Change]) -> None:
        replica._disk.write(changes).add_done_callback(
            lambda written: written.cancelled() or written.exception()
        )

    with mock.patch.object(Replica, "_keep", keep):
        yield


@contextlib.contextmanager
def acknowledged_alone() -> Iterator[None]:
    """A semi-synchronous master does not wait for slaves."""
    with mock.patch.object(Master, "committed", property(lambda master: master.synced)):
        yield


MUTANTS: dict[str, Callable[[], contextlib.AbstractContextManager[None]]] = {
    mutant.__name__: mutant for mutant in (no_fencing, copied_before_sync, acknowledged_alone)
}


def found_by(mutant: str, seeds: range) -> tuple[int, str] | None:
    """Return the first seed that fails with this rule broken, and its error."""
    with MUTANTS[mutant]():
        for seed in seeds:
            try:
                simulate(scenario, seed=seed)
            except Exception as error:
                return seed, f"{type(error).__name__}: {error}".partition("\n")[0]
    return None


if __name__ == "__main__":
    for name in MUTANTS:
        found = found_by(name, range(100))
        print(f"{name:20} " + (f"seed {found[0]:3}  {found[1]}" if found else "not found"), flush=True)
