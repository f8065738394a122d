"""Arguments from the command line reach the handler unchanged, or are rejected."""

import collections
import contextlib
import datetime
import io
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest

import rpcfw
from rpcfw._cli.call.arguments import read_arguments
from rpcfw._cli.call.item_input import ItemInput
from rpcfw._cli.values import ValueProblem, ValueReader, jsonable
from rpcfw.generic import generic_stub, schema_from

DIGITS = "12345678901234567.890123456789"


class Transfer(NamedTuple):
    account: int
    fee: int = 0
    amount: int = 0


class Defaults(NamedTuple):
    price: Decimal = Decimal("1.50")
    note: str | None = "none"
    tags: tuple[str, ...] = ("a",)
    since: datetime.datetime = datetime.datetime(2020, 1, 2, 3, 4, tzinfo=datetime.UTC)
    salt: bytes = b"salt"
    last: int = 0


class Pay(msgspec.Struct, array_like=True, tag=True):
    amount: Decimal
    fee: int = 3
    count: int = 1


class Wait(msgspec.Struct, array_like=True, tag=True):
    seconds: float


class Invoice(pydantic.BaseModel):
    total: Decimal


async def received(declared: Any, *words: str) -> Any:
    """Return the value that a handler receives for a parameter of this type."""
    seen = collections.deque[Any]()

    async def take(self: Any, value: Any) -> None:
        seen.append(value)

    take.__annotations__["value"] = declared
    service: Any = rpcfw.service("Sink")(type("Sink", (), {"take": take}))
    async with rpcfw.serve(service()) as server, rpcfw.connect(server.endpoint) as client:
        schema = await schema_from(client, "Sink")
        arguments = read_arguments(schema["methods"]["take"], schema["definitions"], words)
        await (await generic_stub(client, "Sink")).call("take", **arguments)
    return seen.pop()


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declared", "text", "expected"),
    [
        (Transfer, '{"account": 7, "amount": 500}', Transfer(7, 0, 500)),
        (Transfer, '{"fee": 2, "account": 7}', Transfer(7, 2)),
        (Defaults, '{"salt": "x", "last": 1}', Defaults(salt=b"x", last=1)),
        (Pay, '{"amount": 1.10, "count": 2}', Pay(Decimal("1.10"), 3, 2)),
        (Pay | Wait, '["Wait", 1.5]', Wait(1.5)),
        (Pay | Wait, f'["Pay", {DIGITS}]', Pay(Decimal(DIGITS))),
        (Transfer | dict[str, int], '{"account": 7}', {"account": 7}),
        (Decimal, DIGITS, Decimal(DIGITS)),
        (Decimal, "1" + "0" * 30, Decimal(10**30)),
        (Decimal | None, DIGITS, Decimal(DIGITS)),
        (Decimal | int, DIGITS, Decimal(DIGITS)),
        (Decimal | int, "7", 7),
        (Decimal | float, DIGITS, Decimal(DIGITS)),
        (Decimal | float, "0.10", 0.1),
        (list[Decimal], "[0.10, 1e400]", [Decimal("0.10"), Decimal("1e400")]),
        (Invoice, f'{{"total": {DIGITS}}}', Invoice(total=Decimal(DIGITS))),
        (int, "-9223372036854775501", -9223372036854775501),
        (float, "1" + "0" * 30, 1e30),
        (datetime.timedelta, "-1.5", datetime.timedelta(seconds=-1.5)),
        (list[datetime.timedelta], "[1e-5]", [datetime.timedelta(microseconds=10)]),
        (dict, '{"1.10": 0.5, "true": [1.5]}', {"1.10": 0.5, "true": [1.5]}),
    ],
)
async def test_a_value_arrives_as_it_was_written(declared: Any, text: str, expected: Any):
    for word in (f"value={text}", f'{{"value": {text}}}'):
        assert repr(await received(declared, word)) == repr(expected)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("declared", "text", "message"),
    [
        (Transfer, '{"fee": 1, "amount": 500}', "the field 'account' of Transfer is missing"),
        (Defaults, '{"last": 1}', "the field 'salt' must be specified"),
        (Pay, '["Pay", 1, 2, 3, 4]', "has 5 items, but Pay takes at most 4"),
        (Pay, '{"type": "Wait", "amount": 1}', "Wait"),
        (dict[int, str], '{"1": "a", "01": "b"}', r"duplicate key '01' \(parsed as 1\)"),
        (list[bytes], r'["\ud800"]', "is not valid Unicode"),
        (float, "1e999", "outside the range of a float"),
        (Any, "[1e-999]", "outside the range of a float"),
    ],
)
async def test_a_value_that_would_change_is_rejected(declared: Any, text: str, message: str):
    with pytest.raises((ValueProblem, rpcfw.RpcError), match=message):
        await received(declared, f"value={text}")


async def test_items_of_a_stream_keep_their_digits():
    source = ItemInput("items", lambda: contextlib.nullcontext(io.BytesIO(DIGITS.encode())), raw=False)
    assert [item async for item in source.items(ValueReader({}), {"kind": "decimal"})] == [DIGITS]


def test_a_reply_whose_keys_collide_as_text_is_printed_as_pairs():
    assert jsonable({1: "a", "1": "b"}) == [[1, "a"], ["1", "b"]]
