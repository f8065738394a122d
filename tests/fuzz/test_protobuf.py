"""The compiled protobuf codec handles common values itself, and agrees with protobuf's runtime."""

import random

import pytest

from rpcfw._core.speedups import choice
from tests.fuzz.protobuf import Generator, codecs_of, fuzz
from tests.seed import SEED


@pytest.mark.parametrize("seed", [SEED, 1])
def test_generated_and_mutated_messages(seed):
    generator = Generator(random.Random(seed))
    if choice.records is None:
        assert not any(hasattr(encode, "args") for encode, _, _ in generator.method())
        return
    counts = fuzz(generator, codecs_of(generator, 40), 10_000)
    assert counts["value, equal"] > 10 * counts["value, declined"]
    assert counts["message, equal"] > 10 * counts["message, declined"]
    assert min(counts["mutated, equal"], counts["mutated, invalid"]) > 1000
