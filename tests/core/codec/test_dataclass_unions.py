"""Unions of dataclasses, pydantic's `Field` as a default, and the configurable limits of a message."""

import dataclasses
import datetime
import enum
from dataclasses import dataclass
from typing import Generic, Literal, TypeVar

import msgspec
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray

import rpcfw
from rpcfw._core.codec import MessageError, json_encoder, plan_of
from rpcfw._core.codec.limits.bounds import LIMITS
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.protocols.callers import HttpCaller

T = TypeVar("T")


@dataclass
class Card:
    number: str
    note: str = ""


@dataclass(frozen=True, slots=True)
class Transfer:
    iban: str
    on: datetime.date
    proof: bytes = b""
    note: str = ""


@dataclass
class Cash:
    pass


@dataclass
class Started:
    job: int
    kind: Literal["started"] = "started"


@dataclass
class Finished:
    job: int
    kind: Literal["finished"] = dataclasses.field(default="finished", init=False)


@dataclass
class Restarted(Started):
    job: str
    kind: Literal["restarted"] = "restarted"
    attempt: int = 2


class Bid(enum.Enum):
    BUY = "buy"


class Offer(enum.Enum):
    SELL = "sell"


@dataclass
class Buy:
    side: Bid


@dataclass
class Sell:
    side: Offer


@dataclass
class Number:
    value: int


@dataclass
class Sum:
    left: "Number | Sum"
    right: "Number | Sum"


@dataclass
class Ok(Generic[T]):
    value: T


@dataclass
class Gold(Card):
    secret: str = "hidden"


Payment = Card | Transfer | Cash
Event = Started | Finished
TRANSFER = Transfer("DE02", datetime.date(2026, 1, 2), b"\xff")


class Order(pydantic.BaseModel):
    payment: Payment
    events: list[Event]


class StrictOrder(Order):
    model_config = pydantic.ConfigDict(strict=True)


CASES = [
    (Payment, Card("4")),
    (Payment, TRANSFER),
    (Payment, Cash()),
    (Payment | int | None, None),
    (Payment | int | None, 3),
    (Event, Started(1)),
    (Event, Finished(1)),
    (Started | Restarted, Restarted("a")),
    (Restarted | Started, Started(1)),
    (str | Card | Cash | None, Card("4")),
    (Buy | Sell, Sell(Offer.SELL)),
    (list[Event], [Finished(1), Started(2)]),
    (dict[str, Payment], {"a": TRANSFER, "b": Cash()}),
    (Number | Sum, Sum(Sum(Number(1), Number(2)), Number(3))),
    (Ok[Event] | Card, Ok(Finished(3))),
    (Order, Order(payment=Card("4"), events=[Finished(1), Started(2)])),
    (Order, Order(payment=Cash(), events=[])),
    (StrictOrder, StrictOrder(payment=Card("4"), events=[Finished(1)])),
]


@pytest.mark.slow_cases
@pytest.mark.parametrize(("declared", "value"), CASES, ids=str)
async def test_member_arrives_as_its_own_class(declared, value):
    @rpcfw.service("Echo")
    class Echo:
        async def echo(self, given: declared) -> declared:
            assert given == value
            return given

    async with rpcfw.serve(Echo(), protocols=[Grpc(), Http()]) as server:
        for url in (server.endpoint, f"grpc://{server.endpoint.host}:{server.endpoint.port}"):
            async with rpcfw.connect(url) as client:
                assert await client.stub(Echo).echo(value) == value
        document = msgspec.json.decode(json_encoder(declared)(value))
        async with HttpCaller(server.endpoint) as caller:
            assert await caller.call((Echo, "echo"), {"given": document}) == document


def test_subclass_and_dict_are_sent_as_the_matching_member():
    plan = plan_of(Transfer | Card)
    assert b"hidden" not in plan.encode(Gold("4"))
    assert plan.decode(plan.encode(Gold("4"))) == plan.decode(plan.encode({"number": "4"})) == Card("4")


@pytest.mark.parametrize(
    ("declared", "document", "message"),
    [
        (Payment, b'{"note": "x"}', r"exactly one member of the union: `number` \(Card\), `iban`"),
        (Payment, b'{"number": "4", "iban": "x"}', "exactly one member"),
        (list[Payment], b'[{"number": 4}]', r"\[0\]\.number: expected `str`, got `int`"),
        (Payment, b"[]", "expected `Card|expected `object"),
        (Event, b'{"job": 1, "kind": []}', "`kind` must be one of 'started', 'finished'"),
    ],
)
def test_invalid_member_is_rejected(declared, document, message):
    with pytest.raises(MessageError, match=message):
        plan_of(declared).json_decoder()(document)


def test_members_without_a_field_of_their_own_are_rejected_at_declaration():
    with pytest.raises(rpcfw.InterfaceError, match="give each a field with its own Literal value"):

        @rpcfw.service
        class Till:
            async def pay(self, how: Card | Gold) -> None: ...


async def test_old_server_rejects_a_new_member_and_accepts_the_others():
    @rpcfw.service("Till")
    class Old:
        async def pay(self, how: Card | Cash) -> str:
            return type(how).__name__

    @rpcfw.service("Till")
    class New:
        async def pay(self, how: Transfer | Cash | Card) -> str: ...

    async with rpcfw.serve(Old()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(New).pay(Card("4")) == "Card"
        with pytest.raises(rpcfw.RpcError, match="exactly one member"):
            await client.stub(New).pay(TRANSFER)


@pytest.mark.parametrize(
    ("field", "form"),
    [
        (pydantic.Field(20, le=100), "Annotated[int, Field(le=100)] = 20"),
        (pydantic.Field(gt=0), "Annotated[int, Field(gt=0)]`"),
    ],
)
def test_field_as_a_default_shows_the_annotated_form(field, form):
    with pytest.raises(rpcfw.InterfaceError) as raised:

        @rpcfw.service
        class Search:
            async def find(self, limit: int = field) -> None: ...

    assert form in str(raised.value)


class Vectors(pydantic.BaseModel):
    rows: list[list[float]]


@pytest.mark.parametrize("as_json", [False, True])
def test_value_limit_allows_embeddings_and_can_be_changed(as_json, monkeypatch):
    monkeypatch.setattr(LIMITS, "max_values", LIMITS.max_values)  # restores it afterwards
    value, plan = Vectors(rows=[[0.5] * 1536] * 128), plan_of(Vectors)
    data = json_encoder(Vectors)(value) if as_json else plan.encode(value)
    decode = plan.json_decoder() if as_json else plan.decode
    assert decode(data) == value
    rpcfw.set_message_limits(max_values=100_000)
    with pytest.raises(ValueError, match=r"more than 100,000 values.*set_message_limits\(max_values"):
        decode(data)
    with pytest.raises(ValueError, match="max_values must be an integer of at least 65,536, got 1"):
        rpcfw.set_message_limits(max_values=1)


class CustomVectors(Vectors):
    def __init__(self, **fields):  # it makes pydantic keep all errors
        super().__init__(**fields)


@pytest.mark.parametrize("declared", [CustomVectors, list[CustomVectors]])
def test_many_invalid_values_are_summarized(declared):
    document = {"rows": [[None] * 20_000]}
    with pytest.raises(MessageError, match=r"rows\[0\]\[0\]: .*and 19,999 more values are invalid"):
        plan_of(declared).json_decoder()(
            msgspec.json.encode(document if declared is CustomVectors else [document])
        )


@dataclass
class Image:
    pixels: NDArray[np.uint8]


@dataclass
class Sound:
    samples: NDArray[np.float32]


class Media(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    item: Image | Sound


@pytest.mark.parametrize("declared", [Image | Sound, Media])
def test_members_can_contain_arrays(declared):
    sound, plan = Sound(np.ones(20_000, np.float32)), plan_of(declared)
    parts = plan.encode(Media(item=sound) if declared is Media else sound)
    sound.samples[:] = 0  # another call reuses the buffer before the result is sent
    received = plan.decode(parts if isinstance(parts, bytes) else b"".join(parts))
    assert getattr(received, "item", received).samples.sum() == 20_000
