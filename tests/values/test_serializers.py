"""Serializers around classes agree with pydantic, and leave the rules of those classes intact."""

import copy
import dataclasses
import enum
import json
import re
import uuid
from decimal import Decimal
from typing import Annotated, Any, Generic, NamedTuple, TypeVar

import msgspec
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray
from pydantic import BaseModel, Json, PlainSerializer, WrapSerializer
from typing_extensions import TypedDict

from rpcfw._core.codec import json_encoder, plan_of
from tests.values.test_known_values import serving


class Tag(BaseModel, frozen=True):
    name: str


class Card(BaseModel):
    number: str
    note: str = ""

    @pydantic.field_serializer("number", when_used="json")
    def mask(self, number):
        return number[-4:]


class Attachment(BaseModel):
    data: pydantic.Base64Bytes
    label: bytes
    tags: frozenset[Tag]
    pattern: re.Pattern


class Embedding(BaseModel, arbitrary_types_allowed=True):
    vector: NDArray[np.float64]


@dataclasses.dataclass
class Offer:
    cents: Annotated[int, PlainSerializer(lambda cents: cents // 100)]
    card: Card
    data: bytes = b"\xff"


@dataclasses.dataclass
class Patch:
    count: int | msgspec.UnsetType = msgspec.UNSET


class Row(TypedDict):
    data: pydantic.Base64Bytes
    number: Annotated[str, PlainSerializer(lambda number: number[-4:])]


class Pair(NamedTuple):
    card: Card
    number: Annotated[str, PlainSerializer(lambda number: number[-4:])]


Item = TypeVar("Item")


@dataclasses.dataclass
class Page(Generic[Item]):
    items: list[Item]


class Color(enum.Enum):
    RED = 1


CARD = Card(number="4111111111111111")
TRANSPARENT = {
    "plain": PlainSerializer(lambda items: items[:9]),
    "info": PlainSerializer(lambda items, info: items[:9]),
    "generator": PlainSerializer(lambda items: (item for item in items)),
    "wrap": WrapSerializer(lambda items, handler: handler(items[:9])),
    "annotated": WrapSerializer(lambda items, handler: handler(items), return_type=list[Row]),
    "copy": WrapSerializer(lambda items, handler, info: [copy.copy(item) for item in handler(items)]),
}
ITEMS = {
    "model": (Card, CARD),
    "encoded": (Attachment, Attachment(data=b"YWJj", label=b"abcd", tags={Tag(name="a")}, pattern="a+")),
    "array": (Embedding, Embedding(vector=np.ones(2))),
    "dataclass": (Offer, Offer(20_000, CARD)),
    "base64": (pydantic.Base64Bytes, b"abcd"),
    "unset": (Patch, Patch()),
    "typed dict": (Row, {"data": b"password", "number": CARD.number}),
    "named tuple": (Pair, Pair(CARD, CARD.number)),
    "annotated": (Annotated[Tag, PlainSerializer(lambda tag: Tag(name="*"))], Tag(name="a")),
    "generic": (tuple[Page[Tag], Page[Card]], (Page([Tag(name="a")]), Page([CARD]))),
    "keys": (dict[Annotated[str, PlainSerializer(str.upper)], Card], {"key": CARD}),
    "optional": (Offer | None, Offer(20_000, CARD)),
}


async def results(declared, value):
    async with serving(declared, value) as (stubs, web, _):
        return [await stub.give() for stub in stubs.values()], (await web.post("/Values/give")).json()


@pytest.mark.slow_cases
@pytest.mark.parametrize("item", ITEMS)
@pytest.mark.parametrize("name", TRANSPARENT)
async def test_a_serializer_that_changes_nothing_has_no_effect(name, item):
    declared, value = ITEMS[item]
    plain = await results(list[declared], [value])
    assert repr(await results(Annotated[list[declared], TRANSPARENT[name]], [value])) == repr(plain)


async def test_a_wrap_serializer_can_edit_lists_and_rebuild_keys():
    class Profile(BaseModel):
        roles: list[str]
        note: str = ""

    def edit(profile, handler):
        (data := handler(profile))["roles"].remove("staff")
        return {name.lower(): part for name, part in data.items()}

    received, _ = await results(Annotated[Profile, WrapSerializer(edit)], Profile(roles=["staff"]))
    assert [each.model_dump(exclude_unset=True) for each in received] == [{"roles": []}] * 2


async def test_unset_fields_follow_their_model_through_a_wrap_serializer():
    reverse = WrapSerializer(lambda cards, handler: handler(cards)[::-1])
    received, _ = await results(Annotated[list[Card], reverse], [CARD, Card(number=CARD.number, note="")])
    assert [["note" in card.model_fields_set for card in cards] for cards in received] == [[True, False]] * 2


def without_note_in_json(card, handler, info):
    return {name: part for name, part in handler(card).items() if name != "note" or info.mode != "json"}


class LongTag(Tag):
    secret: str


def as_tag(card) -> Tag:
    return LongTag(name="a", secret=card.number)


Hundreds = Annotated[int, PlainSerializer(lambda number: number // 100)]


class Note(TypedDict):
    note: str


def as_note(card) -> Note:
    return card.model_dump()


@pydantic.dataclasses.dataclass
class View:
    note: str
    number: str = pydantic.Field(exclude=True)


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (Annotated[Card, PlainSerializer(as_note)], CARD),
        (Annotated[Card, PlainSerializer(lambda card: [100], return_type=list[Hundreds])], CARD),
        (Annotated[Card, PlainSerializer(lambda card: View("", card.number))], CARD),
        (Annotated[Card, PlainSerializer(lambda card: {None: card, (1, 2): 1})], CARD),
        (Annotated[bytes, PlainSerializer(lambda data: data.hex().encode(), return_type=str)], b"\xff"),
        (
            Annotated[Offer, PlainSerializer(lambda offer: {"cents": offer.cents, "a": 1})],
            Offer(20_000, CARD),
        ),
        (Annotated[Card, WrapSerializer(without_note_in_json)], CARD),
        (Annotated[Card, PlainSerializer(as_tag)], CARD),
        (Annotated[Color, PlainSerializer(lambda color, info: info.mode)], Color.RED),
    ],
)
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_json_equals_that_of_pydantic(declared, value):
    assert json_encoder(declared)(value) == pydantic.TypeAdapter(declared).dump_json(value, warnings=False)


class Line(BaseModel):
    tag: Tag
    amount: int = 1
    note: str | None = None


class Cart(BaseModel):
    lines: list[Line]
    count: int = 0
    gift: Any = None
    limit: float = float("inf")

    @pydantic.field_serializer("lines")
    def sort(self, lines) -> list[Line]:
        return sorted(lines, key=lambda line: line.tag.name)

    @pydantic.field_serializer("count")
    def add(self, _):
        return len(self.lines)


@pytest.mark.parametrize("declared", [Cart, Json[Cart]], ids=["model", "text"])
async def test_sorting_by_a_nested_field_keeps_values_and_set_fields(declared):
    lines = [Line(tag=Tag(name="b"), note=None), Line(tag=Tag(name="a"), amount=1)]
    for cart in (await results(declared, Cart(lines=lines, gift=lines[0])))[0]:
        assert [line.model_fields_set for line in cart.lines] == [{"tag", "amount"}, {"tag", "note"}]
        assert (cart.count, cart.gift) == (2, lines[0].model_dump())


async def test_typed_extra_fields_are_written_like_declared_fields():
    class Groups(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, frozenset[Tag] | Card]

    received, _ = await results(Groups, Groups(tags={Tag(name="a")}, card=CARD))
    assert received == [Groups(tags={Tag(name="a")}, card=Card(number="1111"))] * 2


async def test_a_reordered_list_in_any_keeps_its_order_next_to_a_set():
    class Options(BaseModel):
        tags: set[str] = set()
        order: Any = ["a", "b"]

    class Query(BaseModel):
        options: Options = Options()

    (query := Query()).options.order.reverse()
    assert [each.options.order for each in (await results(Query, query))[0]] == [["b", "a"]] * 2


def test_a_brace_in_text_does_not_reject_the_infinity_of_a_model():
    class Limit(BaseModel, ser_json_inf_nan="constants"):
        upper: float

    written = json_encoder(tuple[str, Limit])(("{}", Limit(upper=float("inf"))))
    assert json.loads(written) == ["{}", {"upper": float("inf")}]


async def test_a_model_in_a_tuple_keeps_its_defaults_in_any_and_in_extra_fields():
    class Groups(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, tuple[Line, ...]]

    line = Line(tag=Tag(name="a"))
    assert (await results(Groups, Groups(lines=[line])))[0] == [Groups(lines=[line])] * 2
    assert (await results(Any, [(line, 0.5)]))[0] == [[[line.model_dump(), 0.5]]] * 2


async def test_binary_data_next_to_a_secret_is_sent():
    class Key(BaseModel):
        parts: tuple[pydantic.SecretStr, bytes]

    async with serving(Key) as (stubs, _, received):
        for stub in stubs.values():
            await stub.take(Key(parts=("a", b"\xff")))
    assert received == [Key(parts=("a", b"\xff"))] * 2


@dataclasses.dataclass
class File:
    data: pydantic.Base64Bytes


class Renamed(BaseModel):
    user_name: str = pydantic.Field("", alias="userName")
    friends: list["Renamed"] = []


@pytest.mark.parametrize(
    ("value", "dump"),
    [
        (File(b"abcd"), lambda file: {**vars(file)}),
        (Renamed(userName="a", friends=[Renamed(userName="b")]), lambda user: user.model_dump(by_alias=True)),
        (File(b"abcd"), lambda file: pydantic.TypeAdapter(type(file)).dump_python(file)),
    ],
    ids=["base64", "aliases", "already encoded"],
)
async def test_an_object_that_is_serialized_as_a_dict_arrives_unchanged(value, dump):
    received, _ = await results(Annotated[type(value), PlainSerializer(dump)], value)
    assert received == [value, value]


async def test_the_return_type_of_a_wrap_serializer_removes_fields():
    replace = WrapSerializer(lambda tags, handler: [*handler(tags), as_tag(CARD)], return_type=list[Tag])
    _, body = await results(Annotated[list[Tag], replace], [Tag(name="b")])
    assert body == [{"name": "b"}, {"name": "a"}]


def sent(declared, value):
    plan = plan_of(declared, reveal=True)
    return plan.decode(plan.encode(value))


@pytest.mark.parametrize("step", [1, -1])
def test_renumbered_items_keep_their_secrets(step):
    class Account(BaseModel):
        position: int
        tag: Tag
        password: pydantic.SecretStr

    class Accounts(BaseModel):
        items: list[Account]

        @pydantic.field_serializer("items", when_used="json")
        def renumber(self, items):
            return [item.model_copy(update={"position": place}) for place, item in enumerate(items[::step])]

    items = [
        Account(position=place, tag=Tag(name=name), password=name) for place, name in [(1, "a"), (0, "b")]
    ]
    received = sent(Accounts, Accounts(items=items)).items
    assert [item.password.get_secret_value() for item in received] == ["a", "b"][::step]


def test_unset_fields_follow_items_with_urls_through_a_validator():
    class Link(BaseModel):
        id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)
        url: pydantic.HttpUrl

    class Links(BaseModel):
        items: Annotated[list[Link], pydantic.AfterValidator(lambda items: items[::-1])]

    links = Links(items=[Link(url="http://a.example"), Link(url="http://b.example", id=uuid.UUID(int=1))])
    assert [link.model_fields_set for link in sent(Links, links).items] == [{"url"}, {"id", "url"}]


def test_a_named_tuple_in_a_dict_for_a_model_is_not_decoded_again():
    class Part(NamedTuple):
        data: pydantic.Base64Bytes

    class Mail(BaseModel):
        part: Part

    assert sent(Mail, {"part": Part(b"abcd")}).part.data == b"abcd"


def test_a_serializer_for_json_leaves_base64_intact_in_other_formats():
    declared = Annotated[pydantic.Base64Bytes, PlainSerializer(lambda data: data.hex(), when_used="json")]
    assert sent(declared, b"abcd") == sent(declared | None, b"abcd") == b"abcd"


def test_a_wrap_serializer_can_replace_nan():
    @dataclasses.dataclass
    class Mean:
        value: float

    as_text = WrapSerializer(lambda mean, handler: str(handler(mean)["value"]))
    assert json_encoder(Annotated[Mean, as_text])(Mean(float("nan"))) == b'"nan"'
    with pytest.raises(ValueError, match="cannot represent NaN"):
        json_encoder(Annotated[list[Mean], TRANSPARENT["wrap"]])([Mean(float("nan"))])


def test_masks_are_never_sent_as_the_secrets_of_an_argument():
    class Keys(BaseModel):
        keys: Annotated[list[pydantic.SecretStr], PlainSerializer(lambda keys: keys[1:], when_used="json")]

    with pytest.raises(ValueError, match="masks a list of secrets"):
        sent(Keys, Keys(keys=["a", "b"]))
    assert msgspec.msgpack.decode(plan_of(Keys).encode(Keys(keys=["a", "b"]))) == {"keys": ["**********"]}


@pytest.mark.parametrize(("text", "cls"), [("12.5", float), ("12.50", str), ("1.000000000000000001", str)])
def test_the_validator_of_a_decimal_receives_a_json_number_as_text_only_to_keep_its_digits(text, cls):
    seen = []

    class Price(BaseModel):
        amount: Annotated[
            Decimal | None, pydantic.BeforeValidator(lambda given: seen.append(type(given)) or given)
        ]
        weight: float

    price = plan_of(Price).json_decoder()(f'{{"amount": {text}, "weight": 2.0}}'.encode())
    assert (str(price.amount), seen) == (text, [cls])


def test_a_json_value_can_have_a_serializer():
    assert sent(Annotated[pydantic.JsonValue, PlainSerializer(lambda value: [value])], {"a": 1}) == [{"a": 1}]
