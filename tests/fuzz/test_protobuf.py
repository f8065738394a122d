"""The compiled protobuf codec handles common values itself, and agrees with protobuf's runtime."""

import dataclasses
import enum
import itertools
import random
import sys

import pydantic
import pytest

import rpcfw
from rpcfw._core.speedups import choice
from tests.fuzz.protobuf import Generator, codecs_of, fuzz
from tests.protocols.grpc.raw import codec_of
from tests.seed import SEED


@pytest.mark.slow
@pytest.mark.parametrize("seed", [SEED, 1])
def test_generated_and_mutated_messages(seed):
    generator = Generator(random.Random(seed))
    if choice.records is None:
        assert not any(hasattr(encode, "args") for encode, *_ in generator.method())
        return
    counts = fuzz(generator, codecs_of(generator, 40), 10_000)
    assert counts["value, equal"] > 10 * counts["value, declined"]
    assert counts["message, equal"] > 10 * counts["message, declined"]
    assert min(counts["mutated, equal"], counts["mutated, invalid"]) > 1000


class Currency(enum.StrEnum):
    EUR = "eur"

    def __eq__(self, other):
        return self.value == other.lower()

    __hash__ = None


class Price(pydantic.BaseModel):
    currency: Currency


Patch = pydantic.create_model("Patch", **{f"f{number}": (int | None, None) for number in range(32)})
NUMBERS = itertools.count()


@dataclasses.dataclass
class Line:
    number: int = dataclasses.field(default_factory=lambda: next(NUMBERS))


@rpcfw.service("fuzz.Unusual")
class Unusual:
    async def price(self) -> Price: ...
    async def patch(self) -> Patch: ...
    async def lines(self) -> list[Line]: ...


def test_an_unhashable_enum_is_left_to_python():
    codec = codec_of(Unusual, "price")
    assert codec.decode_result(codec.encode_result(Price(currency=Currency.EUR))).currency is Currency.EUR


def test_unset_fields_use_no_memory_in_the_set_of_fields():
    decoded = codec_of(Unusual, "patch").decode_result(b"")
    assert sys.getsizeof(decoded.model_fields_set) == sys.getsizeof(set())


def test_a_default_factory_runs_once_for_each_absent_field():
    decode = codec_of(Unusual, "lines").decode_result
    first = next(NUMBERS)
    lines = decode(
        b"\x0a\x00" * 2 + b"\x0a\x04\x08\x01\x08\x02"
    )  # only protobuf merges the last line's fields
    assert [line.number for line in lines] == [first + 1, first + 2, 2]
