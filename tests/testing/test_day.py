"""A few hours of the day of `tests.sim.day`, as the suite has no time for all of it."""

from __future__ import annotations

import pytest

from rpcfw.testing._simulation import Simulation
from tests.seed import SEED
from tests.sim import day


@pytest.mark.long
@pytest.mark.parametrize("number", range(2))
def test_hours_of_faults_leak_no_resources(number: int) -> None:
    seed = SEED + number
    print(f"replay with RPCFW_TEST_SEED={SEED}")
    simulation = Simulation(seed, keep_events=1000)
    lived = simulation.run(lambda simulation: day.scenario(simulation, hours=3))
    first, last = lived.counts
    assert last.all_objects < first.all_objects + 1_000  # one kept of each call would be 1,400
    assert (last.connections, last.open_ends) == (3, 6)
    assert (last.handlers, last.calls) == (0, 0)
    assert sum(host.crashes for host in simulation.hosts.values()) > 0
    assert set(lived.ends) == {"reply", "declared error", "given up", "UNAVAILABLE", "DEADLINE_EXCEEDED"}
