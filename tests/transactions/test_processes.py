"""A short sample of `make faults-sagas`."""

import pytest

from tests.faults.sagas import shop

DAMAGE = {
    "charges differ from orders": ("provider", "INSERT INTO ledger VALUES ('another key', 'order-0', 1)"),
    "messages have changed": ("stock_1", "UPDATE received SET note = ''"),
    "messages are out of order": ("orders", "UPDATE received SET arrival = -arrival"),
}


@pytest.mark.long
@pytest.mark.integration
@pytest.mark.time_limit(300)
async def test_the_audit_balances_after_faults_and_detects_damage():
    async with shop(seed=0, faults=["shards", "pgbouncer", "deploy", "silence", "failover"]) as run:
        assert await run.play(kills=1) == {}
        for database, statement in DAMAGE.values():
            run.cluster.query(database, f"{statement} RETURNING 1")
        for shard, change in ("stock_1", 1), ("stock_2", -1):  # the total stays the same
            run.cluster.query(shard, "UPDATE units SET units = units + %s RETURNING 1", change)
        run.effects["shards"] = False
        assert set(run.audit()) == {*DAMAGE, "stock levels differ from orders", "faults never took effect"}
