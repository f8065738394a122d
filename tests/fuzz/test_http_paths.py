"""A sample of the differential HTTP fuzzer, without sanitizers."""

import random

import pytest

from rpcfw._core import speedups
from tests.fuzz.http_paths import fuzz
from tests.seed import SEED


@pytest.mark.slow
async def test_both_paths_respond_alike_and_the_core_runs_many_of_the_calls():
    requests, calls_in_core = await fuzz(3000, random.Random(SEED))
    assert (calls_in_core > requests / 10) == (speedups.FORM == "compiled")
