"""Conversations between a client and a server of release 0.12.0."""

import asyncio
import contextlib
import dataclasses
import datetime
import enum
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from decimal import Decimal
from typing import Annotated, Generic, Literal, Protocol, TypeVar

import msgspec
import numpy as np
import pydantic
from google.protobuf.api_pb2 import Api
from numpy.typing import NDArray

import rpcfw
from rpcfw.auth import BearerToken, Login, StaticTokens, requires
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore, only_for


@dataclasses.dataclass
class Order:
    order_id: int
    sku: str = "tea"
    paid: bool = False


class OutOfStock(rpcfw.ServiceError):
    sku: str
    left: int = 0


@rpcfw.service("shop.Orders", version="1.0")
class Shop:
    def __init__(self) -> None:
        self.forgotten: list[int] = []
        self.cancelled = 0

    @rpcfw.idempotent
    async def get(self, order_id: int, sku: str = "tea") -> Order:
        metadata = rpcfw.current_call().metadata
        if "trace" in metadata:
            rpcfw.set_reply_metadata({"traced": metadata["trace"]})
        return Order(order_id, sku)

    @rpcfw.method(raises=[OutOfStock])
    async def place(self, order: Order) -> Order:
        if order.sku == "moon":
            raise OutOfStock("moon", left=1)
        if order.sku == "sun":
            raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "there is no sun", {"sky": "grey"})
        return Order(order.order_id // order.order_id, order.sku)

    @rpcfw.method(oneway=True)
    async def forget(self, order_id: int) -> None:
        self.forgotten.append(order_id)

    async def watch(self, first: int, count: int) -> AsyncIterator[Order]:
        for number in range(first, first + count):
            yield Order(number)

    async def total(self, orders: AsyncIterator[Order], start: int = 0) -> int:
        return start + sum([order.order_id async for order in orders])

    async def pay(self, orders: AsyncIterator[Order]) -> AsyncIterator[Order]:
        async for order in orders:
            yield dataclasses.replace(order, paid=True)

    async def scan(self, data: bytes) -> bytes:
        return data

    async def lead(self, to: str | None) -> None:
        raise rpcfw.Redirect(to) if to else rpcfw.Redirect(retry_after_s=0.25)

    async def ask_supplier(self) -> None:
        """Fail like a handler whose client has an open breaker, but with a constant delay."""
        details = {"retry_after_s": 20.0}
        raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the breaker is open", details, origin=rpcfw.Origin.CONNECTION)

    async def check_shelves(self) -> None:
        raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "some shelves are empty", {"shelves": {7: "tea", 9: "milk"}})

    def count(self, orders: Iterator[Order]) -> int:
        return sum(1 for _ in orders)

    async def wait(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled += 1


@rpcfw.service("shop.Support", version="1.0")
class Support:
    @requires("support")
    async def whoami(self) -> str:
        return rpcfw.current_call().principal.name


class Role(enum.IntEnum):
    READER = 1
    ADMIN = 2


class MovedRole(enum.IntEnum):
    ADMIN = 1
    READER = 2


@rpcfw.service("shop.Users", version="1.0")
class Users:
    async def grant(self, role: Role) -> Role:
        return role

    async def delete(self, name: str) -> str:
        return name


@rpcfw.service("shop.Users", version="1.0")
class OtherUsers(Protocol):
    """Another version of `Users`, which the server does not have."""

    async def grant(self, role: MovedRole) -> MovedRole: ...

    async def delete(self, name: str, dry_run: bool = False) -> str: ...


class Tier(enum.Enum):
    BASIC = "basic"
    GOLD = "gold"


class Address(pydantic.BaseModel):
    city: str
    country: str = "DE"


class Profile(pydantic.BaseModel):
    user_name: str = pydantic.Field(alias="userName")
    email: str | None = None
    tier: Tier = Tier.BASIC
    credit: Decimal = Decimal("0.00")
    born: datetime.date = datetime.date(2000, 1, 1)
    addresses: list[Address] = []


class Account(pydantic.BaseModel):
    password: pydantic.SecretStr


@dataclasses.dataclass
class Card:
    number: str


@dataclasses.dataclass
class Transfer:
    iban: str


class Sku:
    def __init__(self, text: str) -> None:
        self.text = text


rpcfw.register_type(Sku, str, encode=lambda sku: sku.text, decode=Sku)


class NoSuchUser(rpcfw.ServiceError, code=rpcfw.Code.NOT_FOUND, reason="UNKNOWN_USER"):
    name: str


@rpcfw.service("shop.Listener")
class Listener(Protocol):
    async def changed(self, count: int) -> int: ...


@rpcfw.service("shop.Cart")
class Cart(rpcfw.Remote):
    def __init__(self, listener: Listener) -> None:
        self._listener = listener

    async def add(self, count: int) -> int:
        return await self._listener.changed(count)


@rpcfw.service("shop.Customers", version="1.0")
class Customers:
    async def echo(self, profile: Profile) -> Profile:
        return profile

    async def set_fields(self, profile: Profile) -> list[list[str]]:
        return [sorted(model.model_fields_set) for model in (profile, *profile.addresses)]

    async def echo_all(self, profiles: AsyncIterator[Profile]) -> AsyncIterator[Profile]:
        async for profile in profiles:
            yield profile

    async def register(self, account: Account) -> tuple[str, Account]:
        return account.password.get_secret_value().upper(), account

    async def choose(self, payments: list[Card | Transfer]) -> Card | Transfer:
        return payments[-1]

    async def double(self, rows: NDArray[np.float32]) -> NDArray[np.float32]:
        return rows * 2

    async def shorten(self, sku: Sku) -> Sku:
        return Sku(sku.text[:3])

    @rpcfw.method(raises=[NoSuchUser])
    async def find(self, name: str) -> None:
        raise NoSuchUser(name)

    async def repeat(self, texts: AsyncIterator[str]) -> AsyncIterator[str]:
        async for text in texts:
            yield text

    async def subscribe(self) -> AsyncIterator[int]:
        rpcfw.mark_started()
        await asyncio.sleep(0)
        yield 1

    async def open_cart(self, listener: rpcfw.Ref[Listener]) -> rpcfw.Ref[Cart]:
        return Cart(listener)


class ByCard(pydantic.BaseModel):
    kind: Literal["card"] = "card"
    number: str
    expires: datetime.date | None = None


class ByVoucher(pydantic.BaseModel):
    kind: Literal["voucher"] = "voucher"
    worth: Decimal = Decimal("5.00")


class Invoice(pydantic.BaseModel):
    """Each serializer adds a character, so the value shows how often it has run."""

    total: Decimal = pydantic.Field(alias="grandTotal")
    issued_at: datetime.datetime
    due_at: pydantic.AwareDatetime | None = None
    payments: list[Annotated[ByCard | ByVoucher, pydantic.Field(discriminator="kind")]] = []
    rates: dict[str, Decimal] = {}
    memo: str = "none"
    reminders: int = 3

    @pydantic.field_serializer("memo")
    def mark(self, memo: str) -> str:
        return memo + "!"


class Credentials(pydantic.BaseModel):
    password: pydantic.SecretStr
    token: pydantic.SecretStr

    @pydantic.field_serializer("token")
    def reveal(self, token: pydantic.SecretStr) -> str:
        return token.get_secret_value()


class Labels(pydantic.BaseModel, extra="allow"):
    name: str
    rank: int


class Paid(msgspec.Struct, tag=True):
    amount: Decimal
    at: datetime.datetime


class Refunded(msgspec.Struct, tag="refund"):
    reason: str = "damaged"


@dataclasses.dataclass
class Receipt:
    code: Annotated[str, pydantic.PlainSerializer(lambda code: code + "!", return_type=str)]
    shop: Annotated[str, pydantic.PlainSerializer(str.upper, return_type=str, when_used="json")]
    note: Annotated[str, pydantic.WrapSerializer(lambda note, inner: inner(note) + "?")]
    events: list[Paid | Refunded]


class Declined(rpcfw.ServiceError, code=rpcfw.Code.FAILED_PRECONDITION):
    limit: Decimal
    payment: ByCard
    pin: pydantic.SecretStr


class Text(pydantic.BaseModel):
    body: str


class Link(pydantic.BaseModel):
    body: str
    clicks: int = 0


class Post(pydantic.BaseModel):
    parts: list[Text | Link]
    author: str | uuid.UUID
    marks: list[int] | list[str] | None = None


class Carrier(enum.StrEnum):
    POST = "post"
    COURIER = "courier"


@pydantic.dataclasses.dataclass
class Parcel:
    carrier: Literal[Carrier.POST]
    weight_kg: Decimal
    pieces: int = 1


class Employee(pydantic.BaseModel):
    name: str
    id: int = None
    salary: int = pydantic.Field(default=0, exclude=True)


@dataclasses.dataclass
class Badge:
    holder: Employee
    pin: Annotated[str, pydantic.Field(exclude=True)] = ""


class Survey(pydantic.BaseModel):
    scores: Iterable[int]
    answers: dict[int | str, str]


T = TypeVar("T")


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


@dataclasses.dataclass
class Book(Generic[T]):
    pages: list[Page[T]]


MORNING = datetime.datetime.fromisoformat("2026-05-01T09:30:00.000250+05:30")
SMALL_INVOICE = Invoice(grandTotal=Decimal("1.10"), issued_at=MORNING)
INVOICE = Invoice(
    grandTotal=Decimal("12345678901234567890.120"),
    issued_at=MORNING,
    due_at=datetime.datetime.fromisoformat("2026-06-01T00:00:00-08:00"),
    payments=[ByCard(number="4111", expires=None), ByVoucher(worth=Decimal("1E+2"))],
    rates={"vat": Decimal("0.190")},
    memo="rush",
    reminders=0,
)


@rpcfw.service("shop.Billing", version="1.0")
class Billing:
    async def inspect(self, invoice: Invoice) -> list[str]:
        """Describe the invoice as it arrived."""
        times = [one.isoformat() for one in (invoice.issued_at, invoice.due_at) if one]
        fields = [",".join(sorted(one.model_fields_set)) for one in (invoice, *invoice.payments)]
        return [str(invoice.total), invoice.memo, *times, *fields]

    async def invoices(self) -> list[Invoice]:
        return [SMALL_INVOICE, INVOICE]

    async def draft(self, total: Decimal) -> Invoice:
        return {"grandTotal": total, "issued_at": MORNING, "payments": [{"kind": "voucher"}]}

    async def rotate(self, credentials: Credentials) -> Credentials:
        password, token = credentials.password.get_secret_value(), credentials.token.get_secret_value()
        return Credentials(password=token, token=password)

    async def relabel(self, labels: Labels) -> Labels:
        return Labels(name=labels.name, rank=labels.rank, seen=sorted(labels.model_extra))

    async def stamp(self, receipt: Receipt) -> Receipt:
        return receipt

    @rpcfw.method(raises=[Declined])
    async def charge(self, amount: Decimal) -> None:
        raise Declined(amount, ByCard(number="4111"), pydantic.SecretStr("1234"))

    async def repost(self, post: Post) -> Post:
        return post

    async def ship(self, parcels: list[Parcel]) -> list[Parcel]:
        return parcels

    async def hire(self, badge: Badge) -> Badge:
        assert (badge.holder.salary, badge.pin) == (50, "1234")
        return badge

    async def tally(self, survey: Survey) -> Survey:
        return Survey(scores=[sum(survey.scores)], answers=survey.answers)

    async def reprint(self, book: Book[Link]) -> Book[Link]:
        return book

    async def tags(self) -> list[str]:
        rpcfw.set_reply_metadata([("shelf", "a"), ("shelf", "b")])
        return rpcfw.metadata_values("tag")

    async def publish(self, api: Api) -> Api:
        return Api(name=api.name, version="2")


async def some(count: int) -> AsyncIterator[Order]:
    for number in range(count):
        yield Order(number)


async def unary(client: rpcfw.Client) -> None:
    shop = client.stub(Shop)
    assert await shop.get(7) == Order(7)
    assert await shop.get(order_id=8, sku="milk") == Order(8, "milk")


async def options(client: rpcfw.Client) -> None:
    """A deadline, metadata both ways, a one-way call."""
    shop, replied = client.stub(Shop), {}
    traced = rpcfw.with_options(
        shop, timeout_s=30.0, metadata={"trace": b"\x01\x02", "tenant": "ada"}, reply_metadata=replied
    )
    assert await traced.get(7) == Order(7)
    assert replied == {"traced": b"\x01\x02"}
    await shop.forget(7)
    assert await shop.get(1) == Order(1)


async def errors(client: rpcfw.Client) -> None:
    """A declared one, an RpcError, one that was not declared, a refusal."""
    shop = client.stub(Shop)
    try:
        await shop.place(Order(1, "moon"))
    except OutOfStock as error:
        assert (error.sku, error.left) == ("moon", 1)
    codes = []
    for order in (Order(1, "sun"), Order(0), Order("one")):
        try:
            await shop.place(order)
        except rpcfw.RpcError as error:
            codes.append((error.code, error.executed, error.details))
    assert codes == [
        (rpcfw.Code.NOT_FOUND, True, {"sky": "grey"}),
        (rpcfw.Code.UNKNOWN, True, {}),
        (rpcfw.Code.INVALID_ARGUMENT, False, {}),
    ]


async def streams(client: rpcfw.Client) -> None:
    shop = client.stub(Shop)
    assert [order.order_id async for order in shop.watch(5, count=300)] == [*range(5, 305)]
    assert await shop.total(some(9), start=1) == 37
    assert [order.paid async for order in shop.pay(some(6))] == [True] * 6


async def large(client: rpcfw.Client) -> None:
    """Messages that go in pieces, both ways."""
    data = bytes(600_000)
    assert await client.stub(Shop).scan(data) == data


async def cancelled(client: rpcfw.Client) -> None:
    """A call given up, a stream left early."""
    shop = client.stub(Shop)
    waiting = asyncio.create_task(shop.wait())
    assert await shop.get(1) == Order(1)
    waiting.cancel()
    await asyncio.wait([waiting])
    async with contextlib.aclosing(shop.watch(0, 1_000_000)) as orders:
        assert await anext(orders) == Order(0)
    assert await shop.get(2) == Order(2)


async def bearer_token(client: rpcfw.Client) -> None:
    """A valid token, sent by the middleware."""
    assert await client.stub(Support).whoami() == "ada"


async def rejected_tokens(client: rpcfw.Client) -> None:
    """No token, an unknown token, and a token without the required role."""
    codes = []
    for metadata in ({}, {"authorization": "Bearer unknown"}, {"authorization": "Bearer token-of-bob"}):
        try:
            await rpcfw.with_options(client.stub(Support), metadata=metadata).whoami()
        except rpcfw.RpcError as error:
            codes.append((error.code.name, error.executed))
    assert codes == [("UNAUTHENTICATED", False), ("UNAUTHENTICATED", False), ("PERMISSION_DENIED", False)]


async def redirect(client: rpcfw.Client) -> None:
    """Redirects with and without a target. The client has no retries, so it does not follow them."""
    targets = []
    for to in ("tcp://leader.invalid:7000", None):
        try:
            await client.stub(Shop).lead(to)
        except rpcfw.RpcError as error:
            assert (error.code, error.executed) == (rpcfw.Code.UNAVAILABLE, False)
            targets.append(error.to if to else error.details["retry_after_s"])
    assert targets == ["tcp://leader.invalid:7000", 0.25]


async def unset_fields(client: rpcfw.Client) -> None:
    """Pydantic models keep their `model_fields_set`, in both directions and at any depth."""
    customers = client.stub(Customers)
    least = Profile(userName="ada")
    defaults = Profile(userName="bob", email=None, tier=Tier.BASIC, credit=Decimal("0.00"))
    addresses = [Address(city="Bonn"), Address(city="Bern", country="CH")]
    nested = Profile(userName="eve", born=datetime.date(1990, 2, 3), addresses=addresses)
    assert await customers.set_fields(least) == [["user_name"]]
    assert await customers.set_fields(defaults) == [["credit", "email", "tier", "user_name"]]
    assert await customers.set_fields(nested) == [["addresses", "born", "user_name"], ["city"], ["city", "country"]]
    sent = [least, defaults, nested]

    async def profiles() -> AsyncIterator[Profile]:
        for profile in sent:
            yield profile

    for received in ([await customers.echo(one) for one in sent], [one async for one in customers.echo_all(profiles())]):
        assert received == sent
        assert [one.model_dump(exclude_unset=True) for one in received] == [
            one.model_dump(exclude_unset=True) for one in sent
        ]


async def types(client: rpcfw.Client) -> None:
    """A secret, a union of dataclasses, an array, a registered class, and a declared error with a code."""
    customers = client.stub(Customers)
    seen, account = await customers.register(Account(password="tea"))
    assert (seen, account.password.get_secret_value()) == ("TEA", "**********")
    assert await customers.choose([Card("4111"), Transfer("DE02")]) == Transfer("DE02")
    rows = await customers.double(np.array([[1, 2, 3], [4, 5, 6]], np.float32))
    assert (rows.dtype, rows.tolist()) == (np.float32, [[2, 4, 6], [8, 10, 12]])
    assert (await customers.shorten(Sku("tea-green"))).text == "tea"
    try:
        await customers.find("zoe")
    except NoSuchUser as error:
        assert error.name == "zoe"
    else:
        raise AssertionError("find did not raise")


async def compression(client: rpcfw.Client) -> None:
    """Compressed arguments, results and items, and a message that is too small to be compressed."""
    text = "to be or not to be " * 8_000
    shop = rpcfw.with_options(client.stub(Shop), metadata={"tenant": "ada"})
    assert await shop.scan(text.encode()) == text.encode()
    assert await shop.scan(b"small") == b"small"

    async def texts() -> AsyncIterator[str]:
        yield text

    assert [one async for one in client.stub(Customers).repeat(texts())] == [text]


async def started(client: rpcfw.Client) -> None:
    """A stream that reports its start before its first item."""
    async with rpcfw.aclosing(client.stub(Customers).subscribe()) as events:
        await rpcfw.wait_started(events)
        assert [event async for event in events] == [1]


async def invoices(client: rpcfw.Client) -> None:
    """Decimals, offsets, a discriminated union, unset fields and a field serializer, and a dict in place of a model."""
    billing = client.stub(Billing)
    utc = "2026-05-01T04:00:00.000250+00:00"
    assert await billing.inspect(SMALL_INVOICE) == ["1.10", "none", utc, "issued_at,total"]
    assert await billing.inspect(INVOICE) == [
        *("12345678901234567890.120", "rush!", utc, "2026-06-01T00:00:00-08:00"),
        *("due_at,issued_at,memo,payments,rates,reminders,total", "expires,number", "worth"),
    ]
    assert await billing.inspect({"grandTotal": "2.50", "issued_at": MORNING, "payments": []}) == [
        *("2.50", "none", utc, "issued_at,payments,total")
    ]
    small, large = await billing.invoices()
    assert (small, small.model_fields_set) == (SMALL_INVOICE, {"total", "issued_at"})
    assert large == INVOICE.model_copy(update={"memo": "rush!"})
    assert [str(one) for one in (small.total, large.payments[1].worth, large.rates["vat"])] == ["1.10", "1E+2", "0.190"]
    assert [one.model_fields_set for one in large.payments] == [{"number", "expires"}, {"worth"}]
    assert large.due_at.isoformat() == "2026-06-01T00:00:00-08:00"
    draft = await billing.draft(Decimal("0.10"))
    assert (str(draft.total), draft.payments) == ("0.10", [ByVoucher()])
    assert draft.model_fields_set == {"total", "issued_at", "payments"}


async def secrets(client: rpcfw.Client) -> None:
    """Secrets are sent in arguments. Results and errors mask them, unless a serializer reveals them."""
    billing = client.stub(Billing)
    rotated = await billing.rotate(Credentials(password="tea", token="milk"))
    assert (rotated.password.get_secret_value(), rotated.token.get_secret_value()) == ("**********", "tea")
    try:
        await billing.charge(Decimal("9.90"))
    except Declined as error:
        assert (str(error.limit), error.payment, error.pin.get_secret_value()) == ("9.90", ByCard(number="4111"), "*" * 10)
    else:
        raise AssertionError("charge did not raise")


async def serializers(client: rpcfw.Client) -> None:
    """Serializers outside models run once in each direction. Structs have tags."""
    billing = client.stub(Billing)
    events = [Paid(Decimal("1.10"), MORNING), Refunded()]
    assert await billing.stamp(Receipt("a", "BONN", "b", events)) == Receipt("a!!", "BONN", "b??", events)


async def extra_fields(client: rpcfw.Client) -> None:
    """The extra fields of a model, and a required field that is zero."""
    billing = client.stub(Billing)
    labels = await billing.relabel(Labels(name="tea", rank=0, color="green"))
    assert labels.model_dump() == {"name": "tea", "rank": 0, "seen": ["color"]}


async def untagged_unions(client: rpcfw.Client) -> None:
    """Each value keeps its member of the union, even if another member would accept it."""
    author = uuid.UUID(int=7)
    for post in (
        Post(parts=[Link(body="a"), Text(body="a")], author=author, marks=["1"]),
        Post(parts=[], author=str(author), marks=[1]),
    ):
        assert await client.stub(Billing).repost(post) == post


async def pydantic_dataclasses(client: rpcfw.Client) -> None:
    """A list of pydantic dataclasses, with an enum member as a literal."""
    parcels = [Parcel(Carrier.POST, Decimal("1.50")), Parcel(Carrier.POST, Decimal("2"), 0)]
    shipped = await client.stub(Billing).ship(parcels)
    assert shipped == parcels
    assert shipped[0].carrier is Carrier.POST


async def excluded_fields(client: rpcfw.Client) -> None:
    """Excluded fields are only sent in arguments. An unset field keeps a default of another type."""
    badge = await client.stub(Billing).hire(Badge(Employee(name="Ada", salary=50), "1234"))
    assert (badge.holder.name, badge.holder.id, badge.holder.salary, badge.pin) == ("Ada", None, 0, "")


async def iterables_and_union_keys(client: rpcfw.Client) -> None:
    """An `Iterable` field, and dict keys that keep their member of a union."""
    for answers in ({1: "yes"}, {"1": "no"}):
        survey = await client.stub(Billing).tally(Survey(scores=[1, 2], answers=answers))
        assert (list(survey.scores), survey.answers) == ([3], answers)


async def generic_pages(client: rpcfw.Client) -> None:
    """The items of a generic model inside a generic dataclass arrive as their class."""
    links = [Link(body="a", clicks=5)]
    book = await client.stub(Billing).reprint(Book([Page[Link](items=links)]))
    assert book.pages[0].items == links


async def repeated_metadata(client: rpcfw.Client) -> None:
    """A key with several values, in both directions."""
    billing = client.stub(Billing)
    replied = {}
    tagged = rpcfw.with_options(billing, metadata=[("tag", "tea"), ("tag", "green")], reply_metadata=replied)
    assert await tagged.tags() == ["tea", "green"]
    assert rpcfw.metadata_values("shelf", replied) == ["a", "b"]


async def protobuf_messages(client: rpcfw.Client) -> None:
    """A class that protoc generated."""
    assert await client.stub(Billing).publish(Api(name="shop")) == Api(name="shop", version="2")


async def downstream_delay(client: rpcfw.Client) -> None:
    """A delay that concerns the server's backend has a mark, which lets a cluster client fail over."""
    try:
        await client.stub(Shop).ask_supplier()
    except rpcfw.RpcError as error:
        assert error.code is rpcfw.Code.UNAVAILABLE
        assert (error.details["retry_after_s"], error.details["rpcfw_downstream"]) == (20.0, True)
    else:
        raise AssertionError("ask_supplier did not raise")


async def integer_keys(client: rpcfw.Client) -> None:
    """An error keeps its code and its details if they have integer keys."""
    try:
        await client.stub(Shop).check_shelves()
    except rpcfw.RpcError as error:
        assert (error.code, error.details) == (rpcfw.Code.NOT_FOUND, {"shelves": {7: "tea", 9: "milk"}})
    else:
        raise AssertionError("check_shelves did not raise")


async def sync_upload(client: rpcfw.Client) -> None:
    """A `def` method reads a client stream as an `Iterator`."""
    assert await client.stub(Shop).count(some(5)) == 5


async def error_of(awaitable: Awaitable[object]) -> rpcfw.RpcError:
    try:
        await awaitable
    except rpcfw.RpcError as error:
        return error
    raise AssertionError("the call succeeded")


async def chosen_key(client: rpcfw.Client) -> None:
    """A binary key that the caller has chosen has a mark, so the server compares the arguments of its calls."""
    users = rpcfw.with_options(client.stub(Users), metadata={":key": b"0123456789abcdef"})
    assert [await users.delete("ada"), await users.delete("ada")] == ["ada", "ada"]
    assert (await error_of(users.delete("bob"))).executed is False


async def other_version(client: rpcfw.Client) -> None:
    """The client detects a moved enum member, and an argument that the server would ignore."""
    assert await client.stub(Users).grant(Role.ADMIN) is Role.ADMIN
    users = client.stub(OtherUsers)
    assert (await error_of(users.grant(MovedRole.READER))).code is rpcfw.Code.FAILED_PRECONDITION
    assert await users.delete("ada") == "ada"
    error = await error_of(users.delete("ada", dry_run=True))
    assert (error.code, error.details["unknown_argument"]) == (rpcfw.Code.FAILED_PRECONDITION, "dry_run")


async def references(client: rpcfw.Client) -> None:
    """A call on a server's object, which calls a client's object."""

    class Display:
        async def changed(self, count: int) -> int:
            return count + 1

    async with await client.stub(Customers).open_cart(Display()) as cart:
        assert await cart.add(2) == 3


def serve(shop: Shop) -> rpcfw.Server:
    """Create the server for all scenes. Only `Support` requires authentication."""
    users = {"token-of-ada": rpcfw.Principal("ada", {"support"}), "token-of-bob": rpcfw.Principal("bob")}
    login = only_for(Support, Login(StaticTokens(users)))
    cache = IdempotencyCache(store=MemoryIdempotencyStore(), scope=lambda call: None)
    services = shop, Support(), Customers(), Billing(), Users()
    return rpcfw.serve(*services, middleware=[login, cache], limits=rpcfw.Limits(compression=True))


CLIENT_OPTIONS = {
    "bearer_token": {"middleware": [BearerToken("token-of-ada")]},
    "redirect": {"retry": None},
    "compression": {"options": rpcfw.ConnectionOptions(compression=True)},
}
"""Arguments of `rpcfw.connect`, by scene."""
SCENES: dict[str, Callable[[rpcfw.Client], Awaitable[None]]] = {
    "unary": unary,
    "options": options,
    "errors": errors,
    "streams": streams,
    "large": large,
    "cancelled": cancelled,
    "bearer_token": bearer_token,
    "rejected_tokens": rejected_tokens,
    "redirect": redirect,
    "unset_fields": unset_fields,
    "types": types,
    "compression": compression,
    "started": started,
    "invoices": invoices,
    "secrets": secrets,
    "serializers": serializers,
    "extra_fields": extra_fields,
    "repeated_metadata": repeated_metadata,
    "protobuf_messages": protobuf_messages,
    "untagged_unions": untagged_unions,
    "pydantic_dataclasses": pydantic_dataclasses,
    "excluded_fields": excluded_fields,
    "iterables_and_union_keys": iterables_and_union_keys,
    "generic_pages": generic_pages,
    "downstream_delay": downstream_delay,
    "integer_keys": integer_keys,
    "sync_upload": sync_upload,
    "chosen_key": chosen_key,
    "other_version": other_version,
}
SAME_REQUESTS = {
    *("unset_fields", "types", "compression", "invoices", "secrets", "serializers"),
    *("extra_fields", "repeated_metadata", "protobuf_messages", "untagged_unions", "pydantic_dataclasses"),
    *("excluded_fields", "iterables_and_union_keys", "generic_pages", "chosen_key"),
}
"""The scenes in which a later client must send the recorded arguments and items."""
LIVE_SCENES = {"references": references}
"""The scenes that cannot be replayed, because their IDs are random. Only `meet.py` runs them."""


def look_after(scene: str, shop: Shop) -> None:
    """What the server's side must have seen."""
    assert shop.forgotten == ([7] if scene == "options" else [])
    assert shop.cancelled == (1 if scene == "cancelled" else 0)
