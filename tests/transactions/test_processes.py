"""A short sample of `make faults-sagas`."""

import pytest

from tests.faults.sagas import shop


@pytest.mark.integration
@pytest.mark.time_limit(300)
async def test_the_audit_balances_after_kills_a_database_restart_and_a_deployment():
    async with shop(seed=0) as run:
        assert await run.play(kills=2) == {}
        with run.connect("provider") as provider:
            provider.execute("INSERT INTO ledger VALUES ('another key', 'order-0', 1)")
        assert list(run.audit()) == ["charges differ from orders"]
