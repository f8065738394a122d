"""The compiled protobuf codec handles common values itself, and agrees with protobuf's runtime."""

import dataclasses
import datetime
import decimal
import enum
import itertools
import random
import sys
import uuid

import pydantic
import pytest
from google.protobuf.message_factory import GetMessageClass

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


class Invoice(pydantic.BaseModel):
    total: decimal.Decimal = pydantic.Field(ge=0)
    sent_at: datetime.datetime
    prices: dict[str, decimal.Decimal] = pydantic.Field(default_factory=dict)
    key: uuid.UUID | None = None


CHECKED = []


class CheckedInvoice(Invoice):
    reference: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)

    @pydantic.field_validator("total")
    @classmethod
    def record(cls, total):
        CHECKED.append(total)
        return total


@rpcfw.service("fuzz.Invoices")
class Invoices:
    async def plain(self) -> list[Invoice]: ...
    async def checked(self) -> list[CheckedInvoice]: ...


def without_fallback(function):
    """Return a function of the compiled codec that fails instead of calling the codec in Python."""
    if choice.records is None:
        return function
    layout, _, *guard = function.args
    return lambda value: function.func(layout, lambda _: pytest.fail("not handled in C"), *guard, value)


def test_ordinary_rows_are_converted_in_c():
    codec = codec_of(Invoices, "plain").described
    codec.build()
    first = datetime.datetime.min.replace(tzinfo=datetime.UTC)
    times = [first + datetime.timedelta(days, days % 86_400, days % 7) for days in range(0, 3_652_059, 997)]
    rows = [Invoice(total="1.50", sent_at=time, prices={"": "0.10"}, key=uuid.UUID(int=7)) for time in times]
    data = without_fallback(codec.encode_result)(rows)
    assert without_fallback(codec.decode_result)(data) == rows
    message = GetMessageClass(codec.descriptor.output_type).FromString(data)
    assert [row.sent_at.ToDatetime(datetime.UTC) for row in message.value] == times


def test_a_model_with_a_validator_is_encoded_in_c_and_validated_once():
    codec = codec_of(Invoices, "checked").described
    codec.build()
    row = CheckedInvoice(total="1.50", sent_at=datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC))
    CHECKED.clear()
    (received,) = codec.decode_result(without_fallback(codec.encode_result)([row]))
    assert (received, received.model_fields_set) == (row, {"total", "sent_at"})
    assert [row.total] == CHECKED
