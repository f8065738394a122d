"""The seeded simulation of `rpcfw.transactions`. `test_transactions.py` runs it for the shop."""

import pytest

from examples.transactions.shop.servers import LIBRARY
from rpcfw.testing import simulate
from rpcfw.transactions._participant import Participant
from tests.sim.transactions import payments
from tests.sim.transactions.shop import play

CLAIM = Participant._claim


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_payments_and_events_match_the_orders_after_faults(seed):
    simulate(payments.scenario, seed=seed)


async def allow_duplicates(self, connection, row):
    found = await CLAIM(self, connection, row)
    return None if row["state"] == "done" else found


async def allow_late_steps(self, connection, row):
    return await (
        self._read(connection, row["id"]) if row["state"] == "undone" else CLAIM(self, connection, row)
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("scheme", "mutant"),
    [("saga", allow_late_steps), ("saga", allow_duplicates), ("outbox", allow_duplicates)],
)
def test_the_audit_finds_a_bug_in_the_guard(scheme, mutant, monkeypatch):
    monkeypatch.setattr(Participant, "_claim", mutant)
    with pytest.raises(AssertionError, match="available"):
        for seed in range(20):
            simulate(lambda simulation: play(simulation, LIBRARY[scheme], orders=5), seed=seed)
