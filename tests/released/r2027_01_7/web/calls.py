"""The HTTP requests and the gRPC calls that were recorded with release 0.12.0."""

import datetime
import gzip
import json
import uuid
from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Any

import msgpack
from catalog import (
    INVOICE,
    MORNING,
    SMALL_INVOICE,
    Badge,
    Book,
    ByCard,
    ByVoucher,
    Card,
    Carrier,
    Cat,
    Catalog,
    Change,
    Color,
    Count,
    Credentials,
    Declined,
    Discontinued,
    Dog,
    Employee,
    Labels,
    Line,
    Link,
    Maker,
    Order,
    OutOfStock,
    Page,
    Paid,
    Parcel,
    PaymentStatus,
    Post,
    Priority,
    Product,
    Receipt,
    Refunded,
    ShipmentStatus,
    Survey,
    Text,
    Transfer,
)

import rpcfw
from rpcfw.grpc import error_info_of

PYDANTIC_MESSAGES = {
    *("shop.Maker", "shop.Product", "shop.Change", "shop.Cat", "shop.Dog"),
    *("shop.ByCard", "shop.ByVoucher", "shop.Invoice", "shop.Credentials", "shop.Labels"),
    *("shop.Text", "shop.Link", "shop.Post", "shop.Parcel"),
    *("shop.Employee", "shop.Survey", "shop.PageLink"),
}
"""The protobuf messages to which later versions may add unknown fields."""
MODEL_FIELDS = range(18001, 18006)
"""The numbers of the fields that this release adds to those messages."""
OWN_ERROR_MESSAGES = {"no sun in Köln", "too busy", "no such maker"}
"""The error messages that the service chose. Later versions may reword all others."""
LONG_TEXT = "to be or not to be " * 60

# ------------------------------------------------------------------------------------------------ HTTP


def request(line: str, body: Any = b"", **headers: str) -> tuple[str, dict[str, str], bytes]:
    """Return the request line, the headers and the body. A body that is not `bytes` is sent as JSON."""
    if not isinstance(body, bytes):
        body, headers = json.dumps(body).encode(), {"content_type": "application/json", **headers}
    return line, {name.replace("_", "-"): value for name, value in headers.items()}, body


def call(method: str, body: Any, **headers: str) -> tuple[str, dict[str, str], bytes]:
    return request(f"POST /shop.Catalog/{method}", body, **headers)


def lines(*items: Any) -> bytes:
    return b"".join(json.dumps(item).encode() + b"\n" for item in items)


def envelope(message: bytes) -> bytes:
    return b"\x00" + len(message).to_bytes(4, "big") + message


LINE_JSON = {"sku": "tea", "price": "3.25"}
SMALL_ORDER_JSON = {
    "id": "00000000-0000-0000-0000-000000000007",
    "lines": [],
    "payment": {"number": "4111"},
    "placed_at": "2026-05-01T12:00:00Z",
    "due": "2026-05-04",
}
ORDER_JSON = SMALL_ORDER_JSON | {
    "lines": [LINE_JSON, {"sku": "Käse", "price": "12.5", "amount": 2, "color": "green"}],
    "payment": {"iban": "DE02"},
    "placed_at": "2026-05-01T12:00:00.250000Z",
    "opens": "04:05:06",
    "keep": "PT90S",
    "speed": "express",
    "weight_kg": 1.5,
    "is_gift": True,
    "seal": "AP8=",
    "note": "ring twice",
    "retries": None,
    "reference": "A-7",
    "position": [3, -4],
    "labels": {"floor": 2},
}
SMALL_PRODUCT_JSON = {"displayName": "Tea", "price": "3.25", "color": "green", "since": "2024-02-29"}
PRODUCT_JSON = SMALL_PRODUCT_JSON | {"inStock": 0, "summary": "Sencha", "tags": ["hot"], "maker": {"name": "Ada"}}
MSGPACK = {"content_type": "application/msgpack", "accept": "application/msgpack"}
NDJSON = {"content_type": "application/x-ndjson"}
SMALL_INVOICE_JSON = {"grandTotal": "1.10", "issued_at": "2026-05-01T09:30:00.000250+05:30"}
INVOICE_JSON = SMALL_INVOICE_JSON | {
    "due_at": "2026-06-01T00:00:00-08:00",
    "payments": [{"kind": "card", "number": "4111", "expires": None}, {"kind": "voucher"}],
    "memo": "rush",
}
EVENTS_JSON = [{"type": "Paid", "amount": "1.10", "at": "2026-05-01T09:30:00+05:30"}, {"type": "refund"}]
PHOTO = (
    b'--edge\r\nContent-Disposition: form-data; name="title"\r\n\r\nTea\r\n'
    b'--edge\r\nContent-Disposition: form-data; name="file"; filename="a.png"\r\nContent-Type: image/png\r\n\r\n'
    b"\x00\xff\r\n--edge--\r\n"
)
JSON = {"content_type": "application/json"}

HTTP = {
    "defaults": call("line", {"sku": "tea"}),
    "metadata": call("line", {"sku": "tea"}, tenant="ada", rpcfw_timeout="30"),
    "path_and_query": request("GET /lines/gr%C3%BCn?amount=2&color=green"),
    "query_list": request("GET /search?tags=a&tags=b&since=2024-02-29"),
    "dataclass": call("place", {"order": ORDER_JSON}),
    "dataclass_defaults": request("POST /orders", SMALL_ORDER_JSON),
    "model": call("save", {"number": 7, "product": PRODUCT_JSON}),
    "model_defaults": request("PUT /products/7", SMALL_PRODUCT_JSON),
    "model_union": call("adopt", {"pet": {"kind": "dog", "tricks": ["sit"]}}),
    "nothing_set": request("PATCH /products/7", {}),
    "defaults_set": request("PATCH /products/7", {"displayName": None, "stock": 10}),
    "alias_set": request("PATCH /products/7", {"displayName": "Tea", "is_listed": False}),
    "unset_in_result": call("last_change", {}),
    "no_result": request("DELETE /products/7"),
    "msgpack": call("line", msgpack.packb({"sku": "tea", "color": "green"}), **MSGPACK),
    "msgpack_unset_in_result": call("last_change", msgpack.packb({}), **MSGPACK),
    "gzip": call(
        "shout",
        gzip.compress(json.dumps({"text": LONG_TEXT}).encode(), mtime=0),
        content_type="application/json",
        content_encoding="gzip",
        accept_encoding="gzip",
    ),
    "declared_error": call("reserve", {"sku": "moon"}),
    "declared_error_without_code": call("reserve", {"sku": "fax"}),
    "rpc_error": call("reserve", {"sku": "sun"}),
    "retry_after": call("reserve", {"sku": "tea"}),
    "undeclared_error": call("reserve", {"sku": ""}),
    "invalid_dataclass": request("POST /orders", SMALL_ORDER_JSON | {"lines": [LINE_JSON | {"color": "blue"}]}),
    "invalid_model": request("PUT /products/7", SMALL_PRODUCT_JSON | {"inStock": -1}),
    "invalid_query": request("GET /lines/tea?amount=two"),
    "invalid_json": call("line", b"{", content_type="application/json"),
    "unknown_path": request("GET /nowhere"),
    "wrong_method": request("DELETE /search"),
    "wrong_content_type": call("line", b"tea", content_type="text/plain"),
    "server_stream": call("watch", {"count": 2}),
    "server_stream_error": request("GET /lines?count=1&fail=true"),
    "events": request("GET /lines?count=2", accept="text/event-stream"),
    "events_error": request("GET /lines?count=1&fail=true", accept="text/event-stream"),
    "client_stream": call("total?start=1", lines(LINE_JSON, LINE_JSON | {"amount": 2}), **NDJSON),
    "both_streams": call("restock", lines(SMALL_PRODUCT_JSON, PRODUCT_JSON), **NDJSON),
    "upload": call("upload?name=a.bin", b"\x00\xff", content_type="application/octet-stream"),
    "download": request("GET /files/a/b.bin"),
    "connect": call("Line", {"sku": "tea", "amount": "2"}, connect_protocol_version="1"),
    "connect_error": call("Reserve", {"sku": "sun"}, connect_protocol_version="1"),
    "grpc_web": call("Line", envelope(b"\x0a\x03tea"), content_type="application/grpc-web+proto"),
    "connect_get": request("GET /shop.Catalog/Line?connect=v1&encoding=json&message=%7B%22sku%22%3A%22tea%22%7D"),
    "connect_set_fields": call("SetFields", {"change": {"rpcfwSet": [1]}}, connect_protocol_version="1"),
    "connect_invoices": call("Invoices", {}, connect_protocol_version="1"),
    "invoice": call("inspect", {"invoice": INVOICE_JSON}),
    "invoice_defaults": call("inspect", {"invoice": SMALL_INVOICE_JSON}),
    "invoice_results": call("invoices", {}),
    "invoice_results_in_msgpack": call("invoices", msgpack.packb({}), **MSGPACK),
    "unknown_tag": call("inspect", {"invoice": SMALL_INVOICE_JSON | {"payments": [{"kind": "cash"}]}}),
    "decimal_number_and_dict_result": call("draft", b'{"total": 12345678901234567890.120}', **JSON),
    "decimal_number_in_model": call(
        "inspect", b'{"invoice": {"grandTotal": 0.12345678901234567890, "issued_at": "2026-05-01T09:30:00Z"}}', **JSON
    ),
    "secrets": call("rotate", {"credentials": {"password": "tea", "token": "milk"}}),
    "secret_in_error": call("charge", {"amount": "9.90"}),
    "serializers": call("stamp", {"receipt": {"code": "a", "shop": "bonn", "note": "b", "events": EVENTS_JSON}}),
    "extra_fields": call("relabel", {"labels": {"name": "tea", "rank": 0, "color": "green"}}),
    "multipart_form": request("POST /photos", PHOTO, content_type="multipart/form-data; boundary=edge"),
    "encoded_form": request("POST /reviews", b"stars=4&price=1.10&text=", content_type="application/x-www-form-urlencoded"),
    "status_and_media_type": request("GET /report?numbers=1&numbers=2"),
    "redirect": request("GET /home", cookie="language=de"),
    "resumed_events": request("GET /feed", last_event_id="1"),
    "untagged_unions": call("repost", {"post": {"parts": [{"body": "a", "clicks": 2}, {"body": "b"}], "author": "ada"}}),
    "pydantic_dataclasses": call("ship", {"parcels": [{"carrier": "post", "weight_kg": "1.50"}]}),
    "time_input_and_cookie": request("POST /visits", b"at=09%3A30", content_type="application/x-www-form-urlencoded"),
    "excluded_fields": call("hire", {"badge": {"holder": {"name": "Ada", "id": 7, "salary": 50}, "pin": "1234"}}),
    "iterables_and_union_keys": call("tally", {"survey": {"scores": [1, 2], "answers": {"tea": "yes"}}}),
    "generic_pages": call("reprint", {"book": {"pages": [{"items": [{"body": "a"}]}]}}),
    "exclude_unset": request("GET /changes/set"),
    "exclude_none": request("GET /changes/present"),
    "misplaced_argument": call("line?amount=2", {"sku": "tea"}),
    "downstream_delay": call("ask_supplier", {}),
}

# ------------------------------------------------------------------------------------------------ gRPC

TEA = Line("tea", Decimal("3.25"))
NOON = datetime.datetime(2026, 5, 1, 12, tzinfo=datetime.UTC)
SMALL_ORDER = Order(uuid.UUID(int=7), [], Card("4111"), NOON, datetime.date(2026, 5, 4))
ORDER = Order(
    uuid.UUID(int=8),
    [TEA, Line("Käse", Decimal("12.5"), 0, Color.GREEN)],
    Transfer("DE02"),
    NOON.replace(microsecond=250_000),
    datetime.date(2026, 5, 4),
    opens=datetime.time(4, 5, 6),
    keep=datetime.timedelta(seconds=-1.5),
    speed="express",
    weight_kg=1.5,
    is_gift=True,
    seal=b"\x00\xff",
    note="",
    retries=None,
    reference="A-7",
    position=(3, -4),
    labels={"floor": 2},  # protobuf does not define the order of several entries
)
SMALL_PRODUCT = Product.model_validate(SMALL_PRODUCT_JSON)
PRODUCT = Product.model_validate(PRODUCT_JSON | {"maker": Maker(name="Ada", country="CH")})


async def stream(*items: Any) -> AsyncIterator[Any]:
    for item in items:
        yield item


async def error_of(awaitable: Any) -> Any:
    try:
        await awaitable
    except (rpcfw.RpcError, rpcfw.ServiceError) as error:
        return error
    raise AssertionError("the call succeeded")


async def unary(catalog: Catalog) -> None:
    assert await catalog.line("tea") == TEA
    assert await catalog.line("", 0, Color.GREEN) == Line("", Decimal("3.25"), 0, Color.GREEN)
    assert await catalog.search(["a", "b"]) == ["a", "b", "None"]
    assert await catalog.search([], datetime.date(2024, 2, 29)) == ["datetime.date(2024, 2, 29)"]
    assert await catalog.remove(7) is None


async def metadata(catalog: Catalog) -> None:
    replied = {}
    await rpcfw.with_options(catalog, metadata={"tenant": "ada"}, reply_metadata=replied).line("tea")
    assert (replied["served-for"], replied["trace-bin"]) == ("ada", b"\x01\xff")


async def dataclass(catalog: Catalog) -> None:
    for order in (SMALL_ORDER, ORDER):
        assert await catalog.place(order) == order


async def models(catalog: Catalog) -> None:
    for product in (SMALL_PRODUCT, PRODUCT):
        assert await catalog.save(7, product) == product
    for pet in (Cat(kind="cat", lives=7), Dog(kind="dog", tricks=["sit"])):
        assert await catalog.adopt(pet) == pet


async def unset_fields(catalog: Catalog) -> None:
    assert await catalog.set_fields(7, Change()) == []
    assert await catalog.set_fields(7, Change(stock=10)) == ["stock=10"]
    change = Change(displayName="Tea", is_listed=False)
    assert await catalog.set_fields(7, change) == ["display_name=Tea", "is_listed=False"]
    assert await catalog.set_fields(7, Change(displayName=None)) == ["display_name=None"]
    change = await catalog.last_change()
    assert (change, change.model_fields_set) == (Change(stock=0), {"stock"})


async def errors(catalog: Catalog) -> None:
    error = await error_of(catalog.reserve("moon"))
    assert (type(error), error.sku, error.left) == (OutOfStock, "moon", 1)
    error = await error_of(catalog.reserve("fax"))
    assert (type(error), error.since) == (Discontinued, datetime.date(2020, 2, 29))
    error = await error_of(catalog.reserve("sun"))
    assert (error.code, error.message) == (rpcfw.Code.NOT_FOUND, "no sun in Köln")
    error = await error_of(catalog.reserve("tea"))
    assert (error.code, error.details["retry_after_s"]) == (rpcfw.Code.RESOURCE_EXHAUSTED, 2.0)
    assert (await error_of(catalog.reserve(""))).code is rpcfw.Code.UNKNOWN
    error = await error_of(catalog.save(7, PRODUCT.model_copy(update={"stock": -1})))
    assert (error.code, error.executed) == (rpcfw.Code.INVALID_ARGUMENT, False)


async def streams(catalog: Catalog) -> None:
    assert [line.amount async for line in catalog.watch(3)] == [0, 1, 2]
    failing = catalog.watch(1, fail=True)
    assert (await anext(failing)).amount == 0
    assert type(await error_of(anext(failing))) is OutOfStock
    assert await catalog.total(stream(TEA, TEA, TEA), start=1) == Decimal("10.75")
    products = stream(PRODUCT, PRODUCT.model_copy(update={"stock": 10}))
    assert [product.stock async for product in catalog.restock(products)] == [1, 11]
    assert await catalog.upload("a.bin", stream(b"\x00", b"\xff")) == "a.bin: 00ff"
    assert [chunk async for chunk in catalog.download("a")] == [b"\x00\xff", b"a"]


async def compression(catalog: Catalog) -> None:
    assert await catalog.shout(LONG_TEXT) == LONG_TEXT.upper()


async def invoices(catalog: Catalog) -> None:
    """Decimals, offsets, a discriminated union, unset fields and a field serializer, and a dict in place of a model."""
    utc = "2026-05-01T04:00:00.000250+00:00"
    assert await catalog.inspect(SMALL_INVOICE) == ["1.10", "none", utc, "issued_at,total"]
    assert await catalog.inspect(INVOICE) == [
        *("12345678901234567890.120", "rush!", utc, "2026-06-01T08:00:00+00:00"),
        *("due_at,issued_at,memo,payments,rates,reminders,total", "expires,number", "worth"),
    ]
    assert await catalog.inspect({"grandTotal": "2.50", "issued_at": MORNING, "payments": []}) == [
        *("2.50", "none", utc, "issued_at,payments,total")
    ]
    small, large = await catalog.invoices()
    assert (small, small.model_fields_set) == (SMALL_INVOICE, {"total", "issued_at"})
    assert large == INVOICE.model_copy(update={"memo": "rush!"})
    assert [str(one) for one in (small.total, large.payments[1].worth, large.rates["vat"])] == ["1.10", "1E+2", "0.190"]
    assert [one.model_fields_set for one in large.payments] == [{"number", "expires"}, {"worth"}]
    assert large.due_at.isoformat() == "2026-06-01T08:00:00+00:00"
    draft = await catalog.draft(Decimal("0.10"))
    assert (str(draft.total), draft.payments) == ("0.10", [ByVoucher()])
    assert draft.model_fields_set == {"total", "issued_at", "payments"}


async def secrets(catalog: Catalog) -> None:
    """Secrets are sent in arguments. Results and errors mask them, unless a serializer reveals them."""
    rotated = await catalog.rotate(Credentials(password="tea", token="milk"))
    assert (rotated.password.get_secret_value(), rotated.token.get_secret_value()) == ("**********", "tea")
    try:
        await catalog.charge(Decimal("9.90"))
    except Declined as error:
        assert (str(error.limit), error.payment, error.pin.get_secret_value()) == ("9.90", ByCard(number="4111"), "*" * 10)
    else:
        raise AssertionError("charge did not raise")


async def serializers(catalog: Catalog) -> None:
    """Serializers outside models run once in each direction. Structs have tags."""
    events = [Paid(Decimal("1.10"), MORNING), Refunded()]
    assert await catalog.stamp(Receipt("a", "BONN", "b", events)) == Receipt("a!!", "BONN", "b??", events)


async def extra_fields(catalog: Catalog) -> None:
    """The extra fields of a model, and a required field that is zero."""
    labels = await catalog.relabel(Labels(name="tea", rank=0, color="green"))
    assert labels.model_dump() == {"name": "tea", "rank": 0, "seen": ["color"]}


async def untagged_unions(catalog: Catalog) -> None:
    """Each value keeps its member of the union, even if another member would accept it."""
    author = uuid.UUID(int=7)
    for post in (
        Post(parts=[Link(body="a"), Text(body="a")], author=author, marks=["1"]),
        Post(parts=[], author=str(author), marks=[1]),
    ):
        assert await catalog.repost(post) == post


async def pydantic_dataclasses(catalog: Catalog) -> None:
    """A list of pydantic dataclasses, with an enum member as a literal."""
    parcels = [Parcel(Carrier.POST, Decimal("1.50")), Parcel(Carrier.POST, Decimal("2"), 0)]
    shipped = await catalog.ship(parcels)
    assert shipped == parcels
    assert shipped[0].carrier is Carrier.POST


async def excluded_fields(catalog: Catalog) -> None:
    """Excluded fields are only sent in arguments. An unset field keeps a default of another type."""
    badge = await catalog.hire(Badge(Employee(name="Ada", salary=50), "1234"))
    assert (badge.holder.name, badge.holder.id, badge.holder.salary, badge.pin) == ("Ada", None, 0, "")


async def iterables_and_union_keys(catalog: Catalog) -> None:
    """An `Iterable` field, and dict keys that keep their member of a union."""
    for answers in ({1: "yes"}, {"1": "no"}):
        survey = await catalog.tally(Survey(scores=[1, 2], answers=answers))
        assert (list(survey.scores), survey.answers) == ([3], answers)


async def generic_pages(catalog: Catalog) -> None:
    """The items of a generic model inside a generic dataclass arrive as their class."""
    links = [Link(body="a", clicks=5)]
    book = await catalog.reprint(Book([Page[Link](items=links)]))
    assert book.pages[0].items == links


async def same_names(catalog: Catalog) -> None:
    """Two classes with the same name have their own field numbers."""
    assert await catalog.track(PaymentStatus(7, "paid")) == ShipmentStatus("paid", 7)


async def repeated_metadata(catalog: Catalog) -> None:
    """A key with several values, in both directions."""
    replied = {}
    tagged = rpcfw.with_options(catalog, metadata=[("tag", "tea"), ("tag", "green")], reply_metadata=replied)
    assert await tagged.tags() == ["tea", "green"]
    assert rpcfw.metadata_values("shelf", replied) == ["a", "b"]


async def downstream_delay(catalog: Catalog) -> None:
    """A delay that concerns the server's backend has a mark, which lets a cluster client fail over."""
    error = await error_of(catalog.ask_supplier())
    assert error.code is rpcfw.Code.UNAVAILABLE
    assert (error.details["retry_after_s"], error.details["rpcfw_downstream"]) == (20.0, True)


async def error_info(catalog: Catalog) -> None:
    """An error with a reason and metadata, in the form that Kratos uses."""
    error = await error_of(catalog.find_maker("Ada"))
    info = error_info_of(error)
    assert (error.code, info.reason, dict(info.metadata)) == (rpcfw.Code.NOT_FOUND, "MAKER_NOT_FOUND", {"name": "Ada"})


async def explicit_zeros(catalog: Catalog) -> None:
    """Required zeros are written, so that a receiver with a default does not take them for missing fields."""
    assert await catalog.recount(Count(0, 0.0, "", False), 0) == Count(0, 0.0, "", False)


async def enum_members(catalog: Catalog) -> None:
    """The header `rpcfw-interface` lists the members of an `int` enum, and the optional arguments that are set."""
    assert await catalog.escalate(Priority.LOW) is Priority.HIGH
    assert await catalog.escalate(Priority.LOW, notify=True) is Priority.HIGH


async def chosen_key(catalog: Catalog) -> None:
    """A chosen key has the header `rpcfw-key-origin`, so a server without a cache rejects it."""
    keyed = rpcfw.with_options(catalog, metadata={":key": "order-7"})
    assert (await error_of(keyed.escalate(Priority.LOW))).code is rpcfw.Code.FAILED_PRECONDITION


GRPC = {
    scene.__name__: scene
    for scene in (
        *(unary, metadata, dataclass, models, unset_fields, errors, streams, compression),
        *(invoices, secrets, serializers, extra_fields, repeated_metadata, untagged_unions, pydantic_dataclasses),
        *(excluded_fields, iterables_and_union_keys, generic_pages, same_names, downstream_delay, error_info),
        *(explicit_zeros, enum_members, chosen_key),
    )
}
GRPC_QUERY = {"compression": "?compression=gzip"}
"""The query string of the client's URL, by scene."""
