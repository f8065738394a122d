"""Specific values that the generated test does not draw, or whose exact result matters."""

import asyncio
import contextlib
import dataclasses
import datetime
import enum
import uuid
from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

import httpx
import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

import rpcfw
from rpcfw._core.codec import encode_revealing, encode_value, json_encoder, plan_of
from rpcfw._core.codec.common.marks import marked_name
from rpcfw._protocols.protobuf import model_fields
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.protocols.amplifiers import nested, record

SCHEMES = ["tcp", "grpc"]


@contextlib.asynccontextmanager
async def serving(declared, result=None):
    """Serve `take`, which records its argument, and `give`, which returns `result`."""
    received = []

    @rpcfw.service("Values")
    class Values:
        @rpcfw.http.get("/take")
        async def take(self, value: declared) -> None:
            received.append(value)

        async def give(self) -> declared:
            return result

    http = Http()
    async with (
        rpcfw.serve(Values(), protocols=[http, Grpc()]) as server,
        contextlib.AsyncExitStack() as stack,
    ):
        stubs = {}
        for scheme in SCHEMES:
            client = await stack.enter_async_context(
                rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}")
            )
            stubs[scheme] = client.stub(Values)
        web = httpx.AsyncClient(
            base_url=http.endpoints[0], headers={"content-type": "application/json"}, verify=False
        )
        yield stubs, await stack.enter_async_context(web), received


class Level(enum.IntEnum):
    LOW = 1


class Price(pydantic.BaseModel, from_attributes=True):
    cents: int = 100

    @pydantic.field_serializer("cents")
    def in_euros(self, value):
        return value / 100


class StoredPrice(Price):
    margin: int = 3


class PriceRow:
    cents = 20_000


class Change(pydantic.BaseModel):
    email: str | None = None
    roles: list[str] = []
    credit: Decimal = Decimal(0)


class Point(msgspec.Struct):
    x: int


class Mixed(pydantic.BaseModel, arbitrary_types_allowed=True):
    amount: int | Decimal
    level: Decimal | Level
    point: Point


@dataclasses.dataclass
class Reading:
    count: int = 0
    amount: Decimal = Decimal(0)
    other: Any = None
    at: datetime.datetime | None = None
    change: Change | None = None


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "sent", [Price(cents=20_000), StoredPrice(cents=20_000), PriceRow(), {"cents": 20_000}]
)
async def test_a_serializer_runs_once_whatever_the_method_returns(sent):
    async with serving(Price, sent) as (stubs, web, _):
        assert (await web.post("/Values/give")).json() == {"cents": 200}
        assert [(await stub.give()).cents for stub in stubs.values()] == [200, 200]


async def test_an_unset_field_arrives_with_its_default_although_it_has_a_serializer():
    async with serving(Price, Price()) as (stubs, _, received):
        for stub in stubs.values():
            await stub.take(await stub.give())
    assert [(each.cents, each.model_fields_set) for each in received] == [(100, set())] * 2


async def test_a_name_that_is_not_a_field_does_not_mark_another_field_as_set():
    change = Change.model_construct({"email", "roles", "csrf_token"}, email=None, roles=[], credit=Decimal(0))
    async with serving(list[Change]) as (stubs, _, received):
        for stub in [*stubs.values()] * 2:
            await stub.take([change])
    assert [each.model_fields_set for (each,) in received] == [{"email", "roles"}] * 4


async def test_a_model_keeps_the_members_of_its_unions_and_can_hold_a_struct():
    sent = Mixed(amount=Decimal(5), level=Level.LOW, point=Point(1))
    async with serving(Mixed, sent) as (stubs, web, _):
        assert [repr(await stub.give()) for stub in stubs.values()] == [repr(sent)] * 2
        assert (await web.post("/Values/give")).json() == {"amount": "5", "level": 1, "point": {"x": 1}}


@pytest.mark.slow_cases
@pytest.mark.parametrize("sent", [{"emial": "a"}, Point(1)])
@pytest.mark.parametrize("declared", [Change, Reading])
@pytest.mark.parametrize("scheme", SCHEMES)
async def test_an_object_without_any_declared_field_is_rejected(scheme, declared, sent):
    async with serving(declared) as (stubs, _, received):
        with pytest.raises(
            rpcfw.RpcError, match=f"value: expected {declared.__name__}, .* none of its fields"
        ):
            await stubs[scheme].take(sent)
    assert not received


async def test_json_literals_change_only_where_the_type_requires_it():
    body = (
        '{"value": {"count": 2.0, "amount": 1.10, "other": [2.0, "23:59:59.9999999"], '
        '"at": "2026-12-31T23:59:59.9999999+02:00", "change": {"credit": 1.000000000000000001}}}'
    )
    async with serving(Reading) as (_, web, received):
        assert (await web.post("/Values/take", content=body)).status_code == 200
    (reading,) = received
    assert repr((reading.count, reading.other)) == "(2, [2.0, '23:59:59.9999999'])"
    assert (str(reading.amount), str(reading.change.credit)) == ("1.10", "1.000000000000000001")
    assert reading.at.isoformat() == "2026-12-31T23:59:59.999999+02:00"


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "text", ["NaN", "-sNaN12", " inf", "+Infinity ", "N_aN", "\\u004eaN", "\\tnan", "\u2003nan"]
)
async def test_json_rejects_every_spelling_of_a_decimal_that_is_not_finite(text):
    async with serving(Reading) as (_, web, received):
        response = await web.post("/Values/take", content=f'{{"value": {{"amount": "{text}"}}}}')
    assert (response.status_code, response.json()["details"], received) == (
        400,
        {"field": "value.amount"},
        [],
    )


def from_hex(value):
    return int(value, 16) if isinstance(value, str) else value


def split(values):
    return [part for value in values for part in value.split(",")]


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declared", "query", "expected"),
    [
        (Annotated[int, pydantic.BeforeValidator(from_hex)], "value=10", 16),
        (Annotated[bool, pydantic.BeforeValidator(str.strip)], "value=on", True),
        (Annotated[int, pydantic.BeforeValidator(from_hex)] | None, "value=ff", 255),
        (list[Annotated[int, pydantic.BeforeValidator(from_hex)]], "value=10&value=a", [16, 10]),
        (Annotated[list[int], pydantic.BeforeValidator(split)], "value=1,2&value=3", [1, 2, 3]),
    ],
)
async def test_a_before_validator_receives_the_text_of_the_query(declared, query, expected):
    async with serving(declared) as (_, web, received):
        assert (await web.get(f"/take?{query}")).status_code == 200
    assert received == [expected]


@pytest.mark.parametrize("is_application_first", [True, False])
async def test_the_application_can_decode_the_same_class_with_msgspec(is_application_first):
    document = dataclasses.make_dataclass("Document", [("blob", pydantic.Base64Bytes)])
    own = [msgspec.json.decode(b'{"blob":"aGk="}', type=document)] if is_application_first else []
    async with serving(document) as (stubs, _, received):
        await stubs["tcp"].take(document(b"hello"))
    own.append(msgspec.json.decode(b'{"blob":"aGk="}', type=document))
    assert (received, {each.blob for each in own}) == ([document(b"hello")], {b"hi"})


async def test_a_dataclass_is_received_without_calling_its_init():
    @dataclasses.dataclass(init=False)
    class Counter:
        count: Annotated[int, pydantic.Field(gt=0)]

        def __init__(self, count):
            self.count = count + 1

    async with serving(Counter) as (stubs, web, received):
        for stub in stubs.values():
            await stub.take(Counter(1))
        await web.post("/Values/take", json={"value": {"count": 2}})
    assert [each.count for each in received] == [2, 2, 2]


async def test_another_language_can_clear_fields_and_only_gets_the_additional_fields_on_request():
    async with serving(Change, Change(email=None)) as (_, web, received):
        await web.post("/Values/Take", json={"value": {"rpcfwSet": [1, 2]}})
        assert (await web.post("/Values/Give", json={})).json() == {"credit": "0"}
        described = await web.post("/Values/Give", json={}, headers={"rpcfw-model-fields": "1"})
    assert received[0].model_dump(exclude_unset=True) == {"email": None, "roles": []}
    assert described.json() == {"credit": "0", "rpcfwSet": [1], "rpcfwReplyUnset": [3]}


class Account(pydantic.BaseModel):
    name: str


class StoredAccount(Account):
    password: str = "hunter2"


class Envelope(pydantic.BaseModel):
    account: Account

    @pydantic.model_serializer
    def write(self):
        return {"account": self.account}


class Anything(pydantic.BaseModel):
    account: pydantic.SerializeAsAny[Account]


class Page(pydantic.BaseModel):
    accounts: Annotated[list[Account], pydantic.PlainSerializer(lambda accounts: accounts[:10])]


def hide_in_json(value, info):
    return "***" if info.mode_is_json() else value[:1]


@dataclasses.dataclass
class Team:
    members: list[Account]


@dataclasses.dataclass
class Found:
    name: str


@dataclasses.dataclass
class Missing:
    reason: str


class AccountRow(NamedTuple):
    password: str
    name: str


class Name(NamedTuple):
    name: str


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declared", "sent", "is_valid"),
    [
        (str, pydantic.SecretStr("hunter2"), True),
        (Account, {"name": pydantic.SecretStr("hunter2")}, True),
        (Found, {"name": pydantic.SecretStr("hunter2")}, True),
        (Envelope, Envelope(account=StoredAccount(name="a")), True),
        (Anything, Anything(account=StoredAccount(name="a")), True),
        (list[Found | Missing], [AccountRow("hunter2", "a")], True),
        (Name, AccountRow("hunter2", "a"), True),
        (Page, Page(accounts=[StoredAccount(name="a")]), True),
        (pydantic.Json[Account], {"name": "a", "password": "hunter2"}, True),
        (dict[str, str], StoredAccount(name="a"), False),
        (Team, Team({"a": StoredAccount(name="a")}), False),
        (Team, Team(StoredAccount(name="a")), False),
    ],
    ids=str,
)
async def test_no_protocol_sends_a_secret_or_an_undeclared_field_in_a_result(declared, sent, is_valid):
    async with serving(declared, sent) as (stubs, web, _):
        response = await web.post("/Values/give")
        replies = await asyncio.gather(*(stub.give() for stub in stubs.values()), return_exceptions=True)
    assert [response.is_success, *(not isinstance(each, Exception) for each in replies)] == [is_valid] * 3
    assert "hunter2" not in f"{response.text} {replies}"


@pytest.mark.parametrize("declared", [Account, Found])
async def test_a_secret_in_an_argument_keeps_its_value_in_a_plain_field(declared):
    async with serving(declared) as (stubs, _, received):
        for stub in stubs.values():
            await stub.take({"name": pydantic.SecretStr("hunter2")})
    assert [each.name for each in received] == ["hunter2"] * 2


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declared", "sent", "message"),
    [
        (Account, StoredAccount(name="a"), "value=Account(name='a')"),
        (pydantic.SecretStr, "hunter2", "Taken"),
        (Annotated[str, pydantic.PlainSerializer(lambda _: "***")], "hunter2", "Taken"),
    ],
)
async def test_a_declared_error_has_only_declared_and_serialized_values(declared, sent, message):
    class Taken(rpcfw.ServiceError):
        value: declared

    @rpcfw.service("Accounts")
    class Accounts:
        @rpcfw.method(raises=[Taken])
        async def add(self) -> None:
            raise Taken(sent)

    http = Http()
    async with (
        rpcfw.serve(Accounts(), protocols=[http]),
        httpx.AsyncClient(base_url=http.endpoints[0], verify=False) as web,
    ):
        response = await web.post("/Accounts/add")
    assert response.json()["message"] == message
    assert "hunter2" not in response.text


class Public(pydantic.BaseModel, from_attributes=True):
    name: str = pydantic.Field(validation_alias="reason")
    city: str | None = pydantic.Field(None, validation_alias=pydantic.AliasPath("address", "city"))


@dataclasses.dataclass
class Both(Found, Missing):
    city: str | None = None


@pytest.mark.parametrize(
    "sent", [Both("public", "own"), {"name": "own", "reason": "public", "address": {"city": "Oslo"}}]
)
async def test_a_row_or_dict_is_read_as_pydantic_reads_it(sent):
    async with serving(Public, sent) as (stubs, _, _):
        assert [dict(await stub.give()) for stub in stubs.values()] == [dict(Public.model_validate(sent))] * 2


async def test_a_validator_that_sorts_models_does_not_change_their_set_fields():
    declared = pydantic.RootModel[Annotated[list[Change], pydantic.AfterValidator(lambda items: items[::-1])]]
    async with serving(declared, declared([Change(), Change(email="a")])) as (stubs, _, _):
        for stub in stubs.values():
            assert [each.model_fields_set for each in (await stub.give()).root] == [set(), {"email"}]


async def test_an_upload_over_http_runs_the_validators_of_its_chunks():
    @rpcfw.service("Files")
    class Files:
        async def put(self, chunks: AsyncIterator[Annotated[bytes, pydantic.Field(min_length=4)]]) -> int:
            return len([chunk async for chunk in chunks])

    http = Http()
    async with (
        rpcfw.serve(Files(), protocols=[http]),
        httpx.AsyncClient(base_url=http.endpoints[0], verify=False) as web,
    ):
        assert [(await web.post("/Files/put", content=body)).status_code for body in (b"abcd", b"abc")] == [
            200,
            400,
        ]


@pytest.mark.parametrize(
    ("declared", "sent", "expected"),
    [
        (Annotated[str, pydantic.PlainSerializer(hide_in_json)], "abcd", "***"),
        (
            Annotated[list[bytes], pydantic.PlainSerializer(sorted, when_used="json")],
            [b"b", b"a"],
            ["YQ==", "Yg=="],
        ),
    ],
)
async def test_a_serializer_outside_a_model_writes_json(declared, sent, expected):
    async with serving(declared, sent) as (_, web, _):
        assert (await web.post("/Values/give")).json() == expected


class Fee(pydantic.BaseModel):
    cents: Annotated[float, pydantic.PlainSerializer(lambda cents: cents / 100)] = 500.0


async def test_both_cores_restore_a_default_that_a_serializer_changed():
    async with serving(Fee, Fee()) as (stubs, _, _):
        assert [(await stub.give()).cents for stub in stubs.values()] == [500, 500]


class Status(enum.Enum):
    OTHER = "other"

    @classmethod
    def _missing_(cls, value):
        return cls.OTHER


class Ticket(pydantic.BaseModel):
    text: str
    status: Status


@pytest.mark.parametrize("length", [1, 20_000])
async def test_json_of_any_size_rejects_a_missing_enum_that_has_a_fallback(length):
    async with serving(Ticket) as (_, web, _):
        assert (await web.post("/Values/take", json={"value": {"text": "a" * length}})).status_code == 400


class KeyRow(TypedDict):
    key: pydantic.SecretStr


@dataclasses.dataclass
class KeyRecord:
    key: pydantic.SecretStr | None


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declared", "sent"),
    [
        (KeyRow, {"key": "sk-live"}),
        (KeyRecord, KeyRecord("sk-live")),
        (list[pydantic.SecretStr], ["sk-live"]),
        (Annotated[list[pydantic.SecretStr], pydantic.PlainSerializer(lambda keys: keys[:9])], ["sk-live"]),
    ],
)
async def test_text_in_place_of_a_secret_is_masked_only_in_a_result(declared, sent):
    async with serving(declared, sent) as (stubs, web, received):
        assert "**********" in (await web.post("/Values/give")).text
        for stub in stubs.values():
            assert b"sk-live" not in encode_revealing(await stub.give())
            await stub.take(sent)
            assert b"sk-live" in encode_revealing(received.pop())


@dataclasses.dataclass
class Card:
    amount: Decimal
    number: Annotated[str, pydantic.PlainSerializer(lambda number: number[-4:])]


@dataclasses.dataclass
class Cash:
    notes: int


class Payment(pydantic.BaseModel):
    how: Card | Cash


async def test_a_number_for_a_decimal_does_not_disable_the_serializers_of_a_union():
    async with serving(Payment, Payment(how=Card(0, "4111111111111111"))) as (_, web, _):
        assert (await web.post("/Values/give")).json() == {"how": {"amount": "0", "number": "1111"}}


def test_an_unset_set_is_not_validated_in_any_order():
    seen = []

    class Tags(pydantic.BaseModel):
        names: Annotated[set[str], pydantic.AfterValidator(seen.append)] = {"a", "b"}

    for names in (["a", "b"], ["b", "a"]):
        assert plan_of(Tags).decode(encode_value({marked_name("names"): names})).names == {"a", "b"}
    assert seen == []


def test_the_sets_in_an_unset_list_are_not_validated_in_any_order():
    seen = []

    class Teams(pydantic.BaseModel):
        teams: Annotated[list[dict[str, set[str]]], pydantic.AfterValidator(seen.append)] = [
            {"x": {"a", "b"}}
        ]

    for names in (["a", "b"], ["b", "a"]):
        assert plan_of(Teams).decode(encode_value({marked_name("teams"): [{"x": names}]})) == Teams()
    assert seen == []


class Edit(pydantic.BaseModel):
    line: int
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


class Edits(pydantic.BaseModel):
    edits: Annotated[
        list[Edit],
        pydantic.AfterValidator(lambda edits: sorted((e for e in edits if e.line), key=lambda e: e.line)),
    ]


@pytest.mark.parametrize("removed", [[], [Edit(line=0)]])
async def test_unset_fields_follow_the_models_that_a_validator_moves(removed):
    sent = Edits.model_construct(edits=[Edit(line=2, id=uuid.uuid4()), *removed, Edit(line=1)])
    async with serving(Edits, sent) as (stubs, _, _):
        for stub in stubs.values():
            assert [edit.model_fields_set for edit in (await stub.give()).edits] == [{"line"}, {"line", "id"}]


async def test_a_json_parameter_is_read_from_the_text_of_a_query():
    async with serving(pydantic.Json[list[int]]) as (_, web, received):
        await web.get("/take", params={"value": "[1, 2]"})
    assert received == [[1, 2]]


class Lease(pydantic.BaseModel):
    term: tuple[pydantic.HttpUrl, datetime.timedelta]


@pytest.mark.parametrize("days", [365, 400, -400])
async def test_a_duration_of_years_arrives_if_pydantic_writes_it(days):
    sent = Lease(term=("https://example.org/", datetime.timedelta(days, 5)))
    async with serving(Lease, sent) as (stubs, _, _):
        assert [await stub.give() for stub in stubs.values()] == [sent] * 2


class Page(enum.Enum):
    SMALL = 20


@pytest.mark.parametrize(("choice", "expected"), [(Literal[10, 20], 20), (Page, Page.SMALL)])
async def test_a_choice_is_parsed_from_a_query_after_a_before_validator(choice, expected):
    declared = Annotated[choice | None, pydantic.BeforeValidator(lambda text: text or None)]
    async with serving(declared) as (_, web, received):
        for text in ("20", ""):
            await web.get("/take", params={"value": text})
    assert received == [expected, None]


class Taken(rpcfw.ServiceError):
    by: Ticket


async def test_an_invalid_error_field_is_not_quoted_to_the_caller(caplog):
    @rpcfw.service
    class Users:
        @rpcfw.method(raises=[Taken])
        async def register(self) -> None:
            raise Taken({"text": "a", "password": "HASH"})

    async with rpcfw.serve(Users()) as server, rpcfw.connect(server.endpoint) as client:
        with pytest.raises(rpcfw.RpcError, match="status") as raised:
            await client.stub(Users).register()
    assert "HASH" not in str(raised.value)
    assert "HASH" in caplog.text


@dataclasses.dataclass
class Patch:
    id: Annotated[int, pydantic.Field(gt=0)]
    name: str | msgspec.UnsetType = msgspec.UNSET


async def test_an_omitted_field_of_a_constrained_dataclass_stays_unset():
    async with serving(Patch, Patch(1)) as (stubs, _, _):
        assert [await stub.give() for stub in stubs.values()] == [Patch(1)] * 2


class Author(msgspec.Struct):
    name: str


class AuthorRow(Author):
    password: str = "HASH"


class Post(msgspec.Struct, frozen=True):
    author: Author


@pytest.mark.parametrize("when_used", ["always", "json"])
async def test_a_serializer_receives_only_the_declared_fields_of_structs(when_used):
    declared = Annotated[list[Post], pydantic.PlainSerializer(lambda posts: posts[:9], when_used=when_used)]
    async with serving(declared, [Post(AuthorRow("ada"))]) as (_, web, _):
        assert (await web.post("/Values/give")).json() == [{"author": {"name": "ada"}}]


class Login(pydantic.BaseModel):
    user: str
    password: pydantic.SecretStr | None = None
    note: str = ""


class Logins(pydantic.BaseModel):
    logins: list[Login]

    @pydantic.field_serializer("logins", when_used="json")
    def by_user(self, logins):
        return sorted((each for each in logins if each.user), key=lambda each: each.user)


@pytest.mark.parametrize("removed", [[], [Login(user="")]])
async def test_secrets_and_unset_fields_follow_the_models_that_a_serializer_moves(removed):
    ada, zed = Login(user="ada", password="a"), Login(user="zed", password="z", note="")
    async with serving(Logins) as (stubs, _, received):
        for stub in stubs.values():
            await stub.take(Logins(logins=[zed, *removed, ada]))
            got = received.pop().logins
            assert [(each, each.model_fields_set) for each in got] == [
                (x, x.model_fields_set) for x in (ada, zed)
            ]


async def test_a_serializer_on_a_model_keeps_its_unset_fields():
    declared = Annotated[Login, pydantic.WrapSerializer(lambda value, write: write(value))]
    async with serving(declared, Login(user="ada")) as (stubs, _, _):
        assert [(await stub.give()).model_fields_set for stub in stubs.values()] == [{"user"}] * 2


async def test_an_optional_root_model_keeps_the_digits_of_a_json_number():
    async with serving(pydantic.RootModel[Decimal] | None) as (_, web, received):
        await web.post("/Values/take", content=b'{"value": 1.000000000000000001}')
    assert received[0].root == Decimal("1.000000000000000001")


async def test_a_model_in_place_of_a_dict_has_ordinary_keys():
    async with serving(list[dict[str, Any]], [Login(user="ada")]) as (stubs, _, _):
        for stub in stubs.values():
            assert await stub.give() == [{"user": "ada", "password": None, "note": ""}]


async def test_grpc_does_not_turn_the_number_of_a_serializer_into_text():
    money = Annotated[
        Decimal,
        pydantic.PlainSerializer(lambda euros: int(euros * 100)),
        pydantic.BeforeValidator(lambda given: Decimal(given) / 100 if isinstance(given, int) else given),
    ]
    async with serving(money) as (stubs, _, received):
        await stubs["tcp"].take(Decimal("1.5"))
        with pytest.raises(rpcfw.RpcError, match="serializer's int"):
            await stubs["grpc"].take(Decimal("1.5"))
    assert received == [Decimal("1.5")]


class Report(pydantic.BaseModel):
    data: bytes
    extras: dict[str, Any]


async def test_a_dict_for_a_model_can_hold_values_that_pydantic_does_not_know():
    sent = {"data": memoryview(b"abc"), "extras": {"by": Author("ada"), "at": datetime.datetime(2026, 1, 1)}}
    expected = {"data": "abc", "extras": {"by": {"name": "ada"}, "at": "2026-01-01T00:00:00"}}
    async with serving(Report, sent) as (stubs, web, _):
        assert (await web.post("/Values/give")).json() == expected
        assert [await stub.give() for stub in stubs.values()] == [Report(**expected)] * 2


@pytest.mark.parametrize("number", [1, model_fields.SET[1]])
def test_the_values_of_a_model_without_nested_messages_are_limited_over_grpc(number):
    class Batch(pydantic.BaseModel):
        ids: list[int]

    @rpcfw.service
    class Batches:
        async def add(self, batch: Batch) -> None: ...

    method = proto_method(rpcfw.spec_of(Batches).methods["add"])
    with pytest.raises(ValueError, match="max_decoded_bytes"):
        method.decode_request(nested(nested(bytes(5_000_000), number)))


def test_absent_required_collections_are_priced_over_grpc():
    rule = record("Rule", 16, set[str])

    @rpcfw.service
    class Rules:
        async def add(self, rules: list[rule]) -> None: ...

    with pytest.raises(ValueError, match="max_decoded_bytes"):
        proto_method(rpcfw.spec_of(Rules).methods["add"]).decode_request(nested(b"") * 240_000)


def test_constrained_integers_are_priced():
    with pytest.raises(ValueError, match="max_decoded_bytes"):
        plan_of(list[Annotated[int, pydantic.Field(ge=-100)]]).decode(encode_value([-20] * 9_000_000))


async def test_a_dataclass_is_converted_for_a_model_with_aliases():
    class Owner(pydantic.BaseModel, from_attributes=True):
        user_id: str = pydantic.Field(alias="userId")

    row = dataclasses.make_dataclass("Row", [("user_id", uuid.UUID)])(uuid.UUID(int=1))
    async with serving(Owner, row) as (_, web, _):
        assert (await web.post("/Values/give")).json() == {"userId": str(row.user_id)}


@pytest.mark.parametrize("limit", [msgspec.Meta(max_length=4), pydantic.Field(max_length=4)])
async def test_an_http_upload_is_split_at_the_declared_length_of_its_chunks(limit):
    @rpcfw.service
    class Files:
        async def put(self, chunks: AsyncIterator[Annotated[bytes, limit]]) -> str:
            return b"".join([chunk async for chunk in chunks]).decode()

    http = Http()
    async with (
        rpcfw.serve(Files(), protocols=[http]),
        httpx.AsyncClient(base_url=http.endpoints[0], verify=False) as web,
    ):
        headers = {"content-type": "application/octet-stream"}
        assert (await web.post("/Files/put", content=b"0123456789", headers=headers)).json() == "0123456789"


async def test_an_unset_default_with_a_nested_model_is_not_validated():
    seen = []

    @dataclasses.dataclass
    class Attachment:
        data: pydantic.Base64Bytes
        by: Login

    class Mail(pydantic.BaseModel):
        attachment: Annotated[Attachment, pydantic.AfterValidator(seen.append)] = Attachment(
            b"hi", Login(user="a")
        )

    async with serving(Mail, Mail()) as (stubs, _, _):
        assert [await stub.give() for stub in stubs.values()] == [Mail()] * 2
    assert seen == []


class LoginRow(Login):
    hash: str = "HASH"


class Team(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Login]


async def test_typed_extra_fields_are_filtered_and_keep_their_unset_fields():
    sent = Team(lead=LoginRow(user="ada"))
    assert b"HASH" not in plan_of(Team).encode(sent)
    async with serving(Team, sent) as (stubs, _, _):
        assert (await stubs["tcp"].give()).lead.model_fields_set == {"user"}


@dataclasses.dataclass
class File:
    data: pydantic.Base64Bytes


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "serializer",
    [
        pydantic.PlainSerializer(lambda files: files[:1]),
        pydantic.PlainSerializer(lambda files, info: files[: bool(info.mode)]),
        pydantic.WrapSerializer(lambda files, write: write(files)[:1]),
        pydantic.WrapSerializer(lambda files, write, info: write(files)[: bool(info.mode)]),
    ],
)
async def test_the_output_of_a_serializer_is_encoded_as_declared(serializer):
    async with serving(Annotated[list[File], serializer], [File(b"abcd"), File(b"")]) as (stubs, web, _):
        assert [await stub.give() for stub in stubs.values()] == [[File(b"abcd")]] * 2
        assert (await web.post("/Values/give")).json() == [{"data": "YWJjZA=="}]


@pytest.mark.slow
async def test_the_memory_limit_applies_to_each_stream_item_and_not_to_their_batch():
    wide = record("Wide", 200, set[str], default_factory=set)
    narrow = record("Narrow", 1, set[str], default_factory=set)

    @rpcfw.service("Pages")
    class Pages:
        async def load(self, pages: AsyncIterator[list[wide]]) -> list[int]:
            return [len(page) async for page in pages]

    @rpcfw.service("Pages")
    class NarrowPages:
        async def load(self, pages: AsyncIterator[list[narrow]]) -> list[int]: ...

    async def pages():
        for length in range(100, 160):
            yield [narrow()] * length

    async with rpcfw.serve(Pages()) as server, rpcfw.connect(server.endpoint, timeout_s=120) as client:
        assert await client.stub(NarrowPages).load(pages()) == [*range(100, 160)]


class UserUpdate(pydantic.BaseModel):
    email: str | None = None
    role: Literal["guest", "admin"] = "guest"
    tags: list[str] = pydantic.Field(default_factory=list)


class UserUpdates(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, UserUpdate]


class Form(pydantic.BaseModel):
    patches: pydantic.Json[list[UserUpdate]]


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declared", "sent", "find"),
    [
        (pydantic.Json[UserUpdate], UserUpdate(email=None), lambda value: value),
        (
            list[pydantic.Json[dict[str, UserUpdate]]],
            [{"a": UserUpdate(email=None)}],
            lambda value: value[0]["a"],
        ),
        (Form, Form(patches='[{"email": null}]'), lambda value: value.patches[0]),
        (UserUpdates, UserUpdates(ada=UserUpdate(email=None)), lambda value: value.ada),
    ],
)
async def test_a_model_in_json_text_or_in_an_extra_field_keeps_its_unset_fields(declared, sent, find):
    async with serving(declared, sent) as (stubs, _, received):
        for stub in stubs.values():
            await stub.take(sent)
            received.append(await stub.give())
    assert [find(each).model_dump(exclude_unset=True) for each in received] == [{"email": None}] * 4


async def test_json_text_keeps_the_tags_of_a_union_and_the_values_of_factories():
    class Cat(pydantic.BaseModel):
        kind: Literal["cat"] = "cat"

    class Dog(pydantic.BaseModel):
        kind: Literal["dog"] = "dog"
        id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)

    async with serving(pydantic.Json[list[Cat | Dog]], sent := [Dog(), Cat()]) as (stubs, _, _):
        for stub in stubs.values():
            assert [each.model_dump() for each in await stub.give()] == [each.model_dump() for each in sent]


async def test_grpc_rejects_a_serializers_int_for_a_float_that_a_validator_reads():
    share = Annotated[
        float,
        pydantic.PlainSerializer(lambda value: int(value * 100)),
        pydantic.BeforeValidator(lambda value: value / 100 if type(value) is int else value),
    ]
    async with serving(share) as (stubs, _, received):
        await stubs["tcp"].take(0.5)
        with pytest.raises(rpcfw.RpcError, match="value: protobuf sends a serializer's int as a float"):
            await stubs["grpc"].take(0.5)
    assert received == [0.5]
    model = pydantic.create_model("Share", share=(share, ...))
    async with serving(model) as (stubs, _, received):
        with pytest.raises(rpcfw.RpcError, match="serializer's int"):
            await stubs["grpc"].take(model(share=0.5))
    assert received == []


async def test_grpc_sends_a_float_that_a_validator_reads():
    size = Annotated[float, pydantic.BeforeValidator(abs)]
    as_float = pydantic.PlainSerializer(lambda value: float(round(value)))
    model = pydantic.create_model("Size", size=Annotated[size, as_float])
    only_in_json = Annotated[size, pydantic.PlainSerializer(round, when_used="json")]
    for declared, value in [(model, model(size=2.0)), (only_in_json, 2.5)]:
        async with serving(declared) as (stubs, _, received):
            await stubs["grpc"].take(value)
        assert received == [value]


@dataclasses.dataclass
class Account:
    id: int
    hash: str = dataclasses.field(default_factory=lambda: "HASH")


@dataclasses.dataclass
class Comment:
    id: int
    owner: str | None
    replies: list["Comment"] = dataclasses.field(default_factory=list)
    tags: list[str] = dataclasses.field(default_factory=list)


@pytest.mark.parametrize(
    ("declared", "make"),
    [
        (Comment, lambda owner: Comment(1, owner)),
        (Comment, lambda owner: Comment(1, "", [Comment(2, ""), Comment(3, owner)])),
        (Comment, lambda owner: Comment(1, "", tags=["a", owner])),
        (list[Comment], lambda owner: [{"id": 1, "owner": "", "replies": [Comment(2, "", tags=[owner])]}]),
        (list[str], lambda owner: [owner]),
        (list[list[str]], lambda owner: [[], [owner]]),
        (dict[str, str], lambda owner: {"replies": owner}),
        (dict[str, Comment], lambda owner: {"a": Comment(1, owner)}),
        (tuple[Comment, str], lambda owner: (Comment(1, ""), owner)),
        (tuple[Comment, dict[str, list[str]]], lambda owner: (Comment(1, ""), {"a": [owner]})),
    ],
)
def test_json_rejects_an_object_in_place_of_a_scalar(declared, make):
    assert b"HASH" in json_encoder(declared)(make('":{"hash":"HASH"},{'))
    with pytest.raises(ValueError, match="has no fields, but got Account"):
        json_encoder(declared)(make(Account(1)))


@dataclasses.dataclass
class Tally:
    count: int
    data: dict[str, Any]
    total: int = dataclasses.field(init=False)

    def __post_init__(self):
        self.total = self.count * 2


async def test_a_dict_may_omit_a_derived_field_and_hold_an_object_for_a_dict():
    async with serving(Tally, {"count": 2, "data": Point(1)}) as (stubs, web, _):
        assert [await stub.give() for stub in stubs.values()] == [Tally(2, {"x": 1})] * 2
        assert (await web.post("/Values/give")).json() == {"count": 2, "data": {"x": 1}, "total": 4}


async def test_an_unset_list_that_was_reordered_keeps_its_order():
    class Steps(pydantic.BaseModel):
        steps: list[set[str]] = [{"a"}, {"b"}]

    (sent := Steps()).steps.reverse()
    async with serving(Steps, sent) as (stubs, _, _):
        assert [(await stub.give()).steps for stub in stubs.values()] == [[{"b"}, {"a"}]] * 2


Sparse = pydantic.create_model("Sparse", **{f"f{n}": (int | None, None) for n in range(30)})


@rpcfw.service
class Copies:
    @rpcfw.in_process
    def first(self, rows: list[Sparse]) -> int:
        return len(rows)


@pytest.mark.slow
async def test_the_message_limits_do_not_apply_to_the_copy_for_a_process():
    async with (
        rpcfw.serve(Copies(), protocols=[http := Http()]),
        httpx.AsyncClient(base_url=http.endpoints[0], timeout=120, verify=False) as web,
    ):
        assert (await web.post("/Copies/first", json={"rows": [{}] * 20_000})).json() == 20_000


def test_only_the_first_errors_of_a_model_are_formatted():
    wide = pydantic.create_model("Wide", **{f"f{n}": (int, ...) for n in range(60)})
    with pytest.raises(msgspec.ValidationError, match="5 validation errors"):
        plan_of(dict[str, wide]).decode(msgspec.msgpack.encode({"a": {}}))


def test_an_unset_model_with_a_masked_secret_is_not_validated():
    class Login(pydantic.BaseModel):
        password: pydantic.SecretStr
        realm: Annotated[str, pydantic.PlainSerializer(str)] = "shop"

    class Account(pydantic.BaseModel):
        login: Login = Login(password="default")

    plan = plan_of(Account)
    assert plan.decode(plan.encode(Account())).login == Login(password="default")
