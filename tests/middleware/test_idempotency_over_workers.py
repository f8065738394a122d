"""A sample of `make faults-idempotency`."""

from __future__ import annotations

import pytest

from tests.faults.idempotency import PROTOCOLS, run


@pytest.mark.integration
async def test_no_key_runs_twice_on_workers_that_share_redis_and_are_killed() -> None:
    totals, violations = await run(keys=100, kills=1)
    assert not violations
    assert totals["kills"] == 1
    assert totals["unknown replies"]
    assert all(totals[f"{protocol} results"] for protocol in PROTOCOLS)
