"""The rules that only apply to requests: the unknown keys of a closed class, and the constraints of a table."""

import dataclasses
import datetime
import enum
import math
import uuid
from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Annotated

import httpx
import msgspec
import numpy as np
import pydantic
import pytest
import sqlmodel
from pydantic import AliasChoices, AliasPath, BaseModel, Field, create_model

import rpcfw
from rpcfw._core.codec import plan_of
from rpcfw._core.codec.plan import json_encoder
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.protocols.mcp import raw as mcp

SCHEMES = ["tcp", "grpc"]


def service_of(declared):
    @rpcfw.service("tests.Values")
    class Values:
        def __init__(self):
            self.received = []
            self.result = None

        async def take(self, value: declared) -> None:
            self.received.append(value)

        async def upload(self, values: AsyncIterator[declared]) -> None:
            self.received += [value async for value in values]

        async def give(self) -> declared:
            return self.result

    return Values()


async def stream(value):
    yield value


async def received(declared, value, scheme, method="take"):
    service = service_of(declared)
    async with (
        rpcfw.serve(service, protocols=[Grpc()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        await getattr(client.stub(type(service)), method)(stream(value) if method == "upload" else value)
    return service.received[0]


# Closed classes


class Cleanup(BaseModel, extra="forbid"):
    table: str
    dry_run: bool = False


@pydantic.dataclasses.dataclass(config={"extra": "forbid"})
class CleanupDataclass:
    table: str
    dry_run: bool = False


class CleanupStruct(msgspec.Struct, forbid_unknown_fields=True, tag=True, rename="camel"):
    table: str
    dry_run: bool = False


@dataclasses.dataclass
class OpenCleanup:
    table: str
    dry_run: bool = False


MISSPELLED = {"table": "orders", "dryrun": True}
CLOSED = [
    (Cleanup, MISSPELLED),
    (CleanupDataclass, MISSPELLED),
    (CleanupStruct, MISSPELLED),
    (list[Cleanup], [MISSPELLED]),
    (create_model("Job", step=Cleanup | None), {"step": MISSPELLED}),
    (dataclasses.make_dataclass("Job", [("step", CleanupStruct)]), {"step": MISSPELLED}),
    (create_model("Job", step=OpenCleanup, __config__={"extra": "forbid"}), {"step": MISSPELLED}),
]


@pytest.mark.parametrize("method", ["take", "upload"])
@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize(("declared", "value"), CLOSED)
async def test_a_closed_class_rejects_an_unknown_key(declared, value, scheme, method):
    with pytest.raises(rpcfw.RpcError, match="dryrun") as raised:
        await received(declared, value, scheme, method)
    assert raised.value.code is rpcfw.Code.INVALID_ARGUMENT


@pytest.mark.parametrize(("declared", "value"), CLOSED)
def test_results_and_stored_copies_lose_the_key(declared, value):
    stored = plan_of(declared, reveal=True, stored=True)
    for encode in (plan_of(declared).encode, json_encoder(declared), stored.encode):
        assert b"dryrun" not in encode(value)


class Event(BaseModel, extra="forbid"):
    user_id: int = Field(validation_alias=AliasChoices("uid", AliasPath("user", "id")))


class Renaming(Cleanup):
    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {key.replace("dryrun", "dry_run"): part for key, part in data.items()}


class Note(BaseModel):
    table: str
    dryrun: bool


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize(
    ("declared", "value", "expected"),
    [
        (Event, {"user": {"id": 7}}, Event(uid=7)),
        (Event, {"uid": 7}, Event(uid=7)),
        (Event, {"user_id": 7}, Event(uid=7)),
        (Renaming, MISSPELLED, Renaming(table="orders", dry_run=True)),
        (Cleanup | Note, MISSPELLED, Note(**MISSPELLED)),
        (Cleanup, Note(**MISSPELLED), Cleanup(table="orders")),
        (OpenCleanup, MISSPELLED, OpenCleanup("orders")),
        (create_model("Job", step=OpenCleanup), {"step": MISSPELLED}, None),
        (CleanupStruct, {"type": "CleanupStruct", "table": "a", "dryRun": True}, CleanupStruct("a", True)),
        (CleanupStruct, {"table": "a", "dry_run": True}, CleanupStruct("a", True)),
    ],
)
async def test_a_key_that_the_class_accepts_passes(declared, value, expected, scheme):
    assert await received(declared, value, scheme) == (expected or declared(**value))


@pytest.mark.parametrize("value", [{"user": {"id": 7}, "usr": 1}, {"uid": 7, "user": {"name": "a"}}])
async def test_an_alias_path_only_excuses_the_key_that_it_reads(value):
    with pytest.raises(pydantic.ValidationError):
        Event.model_validate(value)
    with pytest.raises(rpcfw.RpcError, match="Extra inputs"):
        await received(Event, value, "tcp")


# Tables


class Table(sqlmodel.SQLModel):
    metadata = sqlmodel.MetaData()


class Kind(enum.Enum):
    CARD = "card"


class Price(Table, table=True):
    id: int | None = sqlmodel.Field(None, primary_key=True)
    net: Decimal = sqlmodel.Field(Decimal(0), max_digits=5, decimal_places=2)
    tax: pydantic.condecimal(max_digits=5, decimal_places=2) = Decimal(0)


class Payment(Table, table=True):
    model_config = {"str_strip_whitespace": True}

    id: int = sqlmodel.Field(primary_key=True, gt=0)
    cents: int = sqlmodel.Field(gt=0)
    currency: str = sqlmodel.Field("EUR", max_length=3)
    email: pydantic.EmailStr | None = None
    note: str = sqlmodel.Field("", min_length=1)
    code: Annotated[str, pydantic.AfterValidator(lambda code: code.rstrip("!") + "!")] = ""
    # These only describe the columns. pydantic cannot apply them to such values.
    rate: float | None = sqlmodel.Field(None, max_digits=5, decimal_places=2)
    token: uuid.UUID | None = sqlmodel.Field(None, min_length=36, max_length=36)
    kind: Kind = sqlmodel.Field(Kind.CARD, max_length=8)

    @pydantic.field_validator("cents")
    @classmethod
    def not_unlucky(cls, cents: int) -> int:
        assert cls is Payment
        if cents == 13:
            raise ValueError("is unlucky")
        return cents

    @pydantic.field_validator("note")
    @classmethod
    def with_currency(cls, note: str, info: pydantic.ValidationInfo) -> str:
        suffix = f" {info.data['currency']}"
        return note.removesuffix(suffix) + suffix

    @pydantic.model_validator(mode="before")
    @classmethod
    def not_a_test(cls, data):
        if data.get("currency") == "XTS":
            raise ValueError("currency is for tests")
        return data


INVALID = [
    ("cents", -500),
    ("cents", 13),
    ("currency", "EURO"),
    ("currency", "XTS"),
    ("email", "nobody"),
]


@pytest.mark.parametrize("method", ["take", "upload"])
@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize(("name", "value"), INVALID)
async def test_an_invalid_row_is_rejected(name, value, scheme, method):
    with pytest.raises(rpcfw.RpcError, match=name) as raised:
        await received(Payment, Payment(**{"cents": 1, name: value}), scheme, method)
    assert raised.value.code is rpcfw.Code.INVALID_ARGUMENT


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_nested_row_is_validated(scheme):
    model = create_model("Batch", rows=list[Payment])
    holder = dataclasses.make_dataclass("Holder", [("row", Payment | None)])
    for value in (model(rows=[Payment(cents=-1)]), holder(Payment(cents=-1))):
        with pytest.raises(rpcfw.RpcError, match="greater than 0"):
            await received(type(value), value, scheme)


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_loaded_row_is_validated_although_no_column_is_set(scheme):
    row = Payment(cents=-1)
    row.__pydantic_fields_set__.clear()
    with pytest.raises(rpcfw.RpcError, match="greater than 0"):
        await received(Payment, row, scheme)


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_new_row_arrives_without_its_id_and_its_validators_apply(scheme):
    token = uuid.uuid4()
    sent = Payment(cents=5, note=" tea ", code="a", rate=1.5, token=token, kind=Kind.CARD)
    row = await received(Payment, sent, scheme)
    assert (row.id, row.cents, row.note, row.code) == (None, 5, "tea EUR", "a!")
    assert (row.rate, row.token, row.kind) == (1.5, token, Kind.CARD)
    assert (await received(Payment, Payment(cents=5), scheme)).note == ""  # a default is not validated


class Hashed(Table, table=True):
    id: int | None = sqlmodel.Field(None, primary_key=True)
    password: str = ""
    pin: Annotated[str, pydantic.AfterValidator(lambda pin: f"#{pin}")] = ""
    nickname: str = sqlmodel.Field("", min_length=1)  # an invalid default must not prevent the check
    before: str = ""
    after: str = ""
    history: list[str] = sqlmodel.Field([], sa_type=sqlmodel.JSON)
    # These follow the error's advice, or reject their own output.
    skipping: Annotated[str, pydantic.AfterValidator(lambda text: "#" + text.removeprefix("#"))] = ""
    tags: Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(","))] = sqlmodel.Field(
        None, sa_type=sqlmodel.JSON
    )

    @pydantic.field_validator("password")
    @classmethod
    def hash_password(cls, text: str) -> str:
        return text and f"#{text}"

    @pydantic.field_validator("history", mode="before")
    @classmethod
    def extend_in_place(cls, history: list[str]) -> list[str]:
        history += history
        return history

    @pydantic.model_validator(mode="before")
    @classmethod
    def hash_before(cls, data):
        return data | {"before": f"#{data['before']}"} if data.get("before") else data

    @pydantic.model_validator(mode="after")
    def hash_after(self):
        if self.after:
            self.after = f"#{self.after}"
        return self


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("name", ["password", "pin", "before", "after", "history"])
async def test_a_row_is_rejected_if_a_validator_would_change_it_again(name, scheme):
    vars(row := Hashed()).update({name: ["secret"] if name == "history" else "secret"})
    row.model_fields_set.add(name)
    with pytest.raises(rpcfw.RpcError, match=f"{name}: a validator of Hashed .* already converted") as raised:
        await received(Hashed, row, scheme)
    assert raised.value.code is rpcfw.Code.INVALID_ARGUMENT
    assert "secret" not in raised.value.message


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_row_can_be_sent_back_if_its_validator_skips_converted_values(scheme):
    row = await received(Hashed, Hashed(skipping="secret"), scheme)
    assert row.skipping == (await received(Hashed, row, scheme)).skipping == "#secret"


async def test_a_validator_need_not_accept_its_own_output():
    service = service_of(Hashed)
    async with rpcfw.serve(service, protocols=[Http()]) as server, httpx.AsyncClient(verify=False) as web:
        url = f"http://127.0.0.1:{server.endpoint.port}/tests.Values/take"
        assert (await web.post(url, json={"value": {"tags": "a,b"}})).is_success
    assert service.received[0].tags == ["a", "b"]


class Member(Table, table=True):
    id: int | None = sqlmodel.Field(None, primary_key=True)
    password: Annotated[str, pydantic.AfterValidator(lambda text: f"#{text}")] = ""
    pin: Annotated[str, pydantic.AfterValidator(lambda text: f"#{text}")] = sqlmodel.Field("", exclude=True)
    born: Annotated[datetime.date, pydantic.BeforeValidator(datetime.date.fromisoformat)] | None = None
    roles: Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(","))] = sqlmodel.Field(
        [], sa_type=sqlmodel.JSON
    )
    # `list(set(tags))` changes the order too, but at random.
    tags: Annotated[list[str], pydantic.AfterValidator(lambda tags: tags[::-1])] = sqlmodel.Field(
        [], sa_type=sqlmodel.JSON
    )
    cents: Annotated[int, pydantic.BeforeValidator(lambda euros: round(euros * 100))] = 0

    card: Annotated[str, pydantic.PlainSerializer(lambda number: "*" + number[-4:])] = ""
    score: Annotated[float, pydantic.PlainSerializer(lambda score: round(score, 1))] = 0.0
    avatar: Annotated[str, pydantic.PlainSerializer(lambda path: f"https://cdn.example/{path}")] = ""
    file: Annotated[
        str,
        pydantic.AfterValidator(lambda url: url.partition("?")[0]),
        pydantic.PlainSerializer(lambda url: f"{url}?signature={uuid.uuid4()}"),
    ] = ""
    masked_password: Annotated[
        str, pydantic.AfterValidator(lambda text: f"#{text}"), pydantic.PlainSerializer(lambda _: "***")
    ] = ""
    old_password: Annotated[
        list[str],
        pydantic.AfterValidator(lambda texts: [f"#{text}" for text in texts]),
        pydantic.PlainSerializer(lambda texts: ["***" for _ in texts]),
    ] = sqlmodel.Field([], sa_type=sqlmodel.JSON)

    @pydantic.field_serializer("roles")
    def join(self, roles: list[str]) -> str:
        return ",".join(roles)

    @pydantic.field_serializer("cents")
    def euros(self, cents: int) -> float:
        return cents / 100


@pytest.mark.parametrize(
    ("row", "is_accepted"),
    [
        ({"password": "a", "born": "2000-01-02"}, False),
        ({"password": "a", "roles": "admin,clerk"}, False),
        ({"born": "2000-01-02", "roles": "admin,clerk"}, True),
        ({"cents": 1.5}, True),
        ({"tags": ["a", "b"]}, True),
        ({"pin": "1234"}, True),
        ({"card": "41111111", "score": 1.234}, True),
        ({"avatar": "a.png", "file": "a.pdf"}, True),
        ({"masked_password": "a"}, False),
        ({"old_password": ["a"]}, False),
    ],
)
async def test_a_row_is_checked_in_the_form_that_its_caller_would_receive(row, is_accepted):
    async with (
        rpcfw.serve(service_of(Member), protocols=[Http()]) as server,
        httpx.AsyncClient(verify=False) as web,
    ):
        url = f"http://127.0.0.1:{server.endpoint.port}/tests.Values/take"
        response = await web.post(url, json={"value": row})
    assert response.is_success == is_accepted
    assert is_accepted or "password: a validator of Member" in response.text


async def test_nan_and_arrays_do_not_count_as_changed():
    class Sample(Table, table=True):
        model_config = {"arbitrary_types_allowed": True}

        name: Annotated[str, pydantic.AfterValidator(str.lower)] = sqlmodel.Field(primary_key=True)
        mean: float
        vector: np.ndarray = sqlmodel.Field(sa_type=sqlmodel.PickleType)

    row = await received(Sample, Sample(name="A", mean=math.nan, vector=np.array([1, math.nan])), "tcp")
    assert (row.name, math.isnan(row.mean), row.vector[0]) == ("a", True, 1)


async def test_json_requests_are_validated():
    service = service_of(Payment)
    path, body, headers = mcp.tool_call("tests.Values.take", {"value": {"cents": -1}})
    async with (
        rpcfw.serve(service, protocols=[Http(), mcp.EveryMethod()]) as server,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{server.endpoint.port}", verify=False) as web,
    ):
        replies = [
            await web.post("/tests.Values/take", json={"value": {"cents": -1}}),
            await web.post(
                "/tests.Values/upload",
                content=b'{"cents": -1}\n',
                headers={"content-type": "application/x-ndjson"},
            ),
            await web.post(path, content=body, headers=headers),
        ]
        assert (await web.post("/tests.Values/take", json={"value": {"cents": 1}})).is_success
    assert [reply.text for reply in replies if "greater than 0" not in reply.text] == []
    assert [row.cents for row in service.received] == [1]


async def test_a_stream_that_is_sent_as_an_array_is_validated():
    class Fee(Table, table=True):
        cents: int = sqlmodel.Field(primary_key=True, gt=0)

    async with (
        rpcfw.serve(service_of(Fee), protocols=[Http()]) as server,
        httpx.AsyncClient(verify=False) as web,
    ):
        reply = await web.post(
            f"http://127.0.0.1:{server.endpoint.port}/tests.Values/upload", json=[{"cents": -1}]
        )
    assert "greater than 0" in reply.text


async def test_a_route_with_a_row_as_its_body_is_validated():
    @rpcfw.service
    class Payments:
        @rpcfw.http.post("/payments")
        async def pay(self, payment: Payment) -> None: ...

    async with rpcfw.serve(Payments(), protocols=[Http()]) as server, httpx.AsyncClient(verify=False) as web:
        reply = await web.post(f"http://127.0.0.1:{server.endpoint.port}/payments", json={"cents": -1})
    assert reply.is_client_error
    assert "greater than 0" in reply.text


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_an_invalid_row_can_be_returned(scheme):
    service = service_of(Payment)
    service.result = Payment(id=1, cents=-500, currency="XTS")
    async with (
        rpcfw.serve(service, protocols=[Grpc()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        assert (await client.stub(type(service)).give()).cents == -500


def test_an_invalid_row_that_was_stored_can_be_read():
    for stored in (False, True):
        plan = plan_of(Payment, reveal=True, stored=stored)
        assert plan.decode_stored(plan.encode(Payment(cents=-500))).cents == -500


@pytest.mark.filterwarnings("ignore:Pydantic V1 style")
def test_a_table_with_a_deprecated_validator_cannot_be_an_argument():
    class Old(Table, table=True):
        id: int = sqlmodel.Field(primary_key=True)

        @pydantic.validator("id")
        def positive(cls, value):
            return value

    with pytest.raises(rpcfw.InterfaceError, match=r"Old\.positive .* field_validator"):
        rpcfw.serve(service_of(Old))


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_the_digits_of_a_decimal_column_are_checked(scheme):
    row = await received(Price, Price(net=Decimal("1.1"), tax=Decimal("0.2")), scheme)
    assert (row.net, row.tax) == (Decimal("1.1"), Decimal("0.2"))
    for name in ("net", "tax"):
        with pytest.raises(rpcfw.RpcError, match="no more than 2 decimal places"):
            await received(Price, Price(**{name: Decimal("1.111")}), scheme)


def test_a_stored_decimal_can_be_nan():
    plan = plan_of(Price)
    assert plan.decode(plan.encode(Price(net=Decimal("NaN")))).net.is_nan()


def test_a_result_can_have_constraints_on_columns_that_keep_their_types():
    class Total(Table, table=True):
        id: int = sqlmodel.Field(primary_key=True)
        sum: Annotated[Decimal, pydantic.AfterValidator(abs)] = sqlmodel.Field(max_digits=5)
        token: Annotated[uuid.UUID, pydantic.AfterValidator(lambda token: token)] = sqlmodel.Field(
            max_length=36
        )

    plan = plan_of(Total)
    row = Total(id=1, sum=Decimal(2), token=uuid.uuid4())
    assert plan.decode(plan.encode(row)).model_dump() == row.model_dump()


async def test_a_validator_sees_the_generated_default_of_an_omitted_column():
    class Span(Table, table=True):
        start: int = sqlmodel.Field(default_factory=lambda: 5, primary_key=True)
        end: int

        @pydantic.field_validator("end")
        @classmethod
        def check(cls, end: int, info: pydantic.ValidationInfo) -> int:
            assert end >= info.data["start"], "ends before its start"
            return end

    assert (await received(Span, {"end": 6}, "tcp")).start == 5
    with pytest.raises(rpcfw.RpcError, match="ends before its start"):
        await received(Span, {"end": 4}, "tcp")


async def test_the_factory_of_a_table_without_validators_runs_once():
    numbers = iter(range(1, 10))

    class Ticket(Table, table=True):
        id: int = sqlmodel.Field(default_factory=lambda: next(numbers), primary_key=True)
        seat: int

    assert (await received(Ticket, {"seat": 6}, "tcp")).id == 1


async def test_a_length_applies_to_the_text_in_a_union_column():
    class Coded(Table, table=True):
        id: int = sqlmodel.Field(primary_key=True)
        code: str | int = sqlmodel.Field(min_length=2, sa_type=sqlmodel.String)

    assert (await received(Coded, {"id": 1, "code": "ab"}, "tcp")).code == "ab"
    with pytest.raises(rpcfw.RpcError, match="at least 2"):
        await received(Coded, {"id": 1, "code": "a"}, "tcp")
    assert (await received(Coded, {"id": 1, "code": 7}, "tcp")).code == 7
    with pytest.raises(rpcfw.RpcError, match="at least 2"):  # the text does not become a number instead
        await received(Coded, {"id": 1, "code": "7"}, "tcp")
