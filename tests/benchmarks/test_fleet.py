import pytest

from benchmarks.fleet.__main__ import replacement


@pytest.mark.long
@pytest.mark.slow
async def test_a_client_with_a_subset_follows_a_rolling_replacement():
    outcomes = await replacement(500)
    assert outcomes.keys() == {"old", "new"}
