"""JSON types, other encodings, character sets and gzip."""

import ast
import dataclasses
import datetime
import decimal
import enum
import gzip
import math
import uuid
from typing import Literal

import msgspec
import pydantic
import pytest

import rpcfw
from rpcfw.http import Http
from tests.protocols.http.raw import serving
from tests.protocols.http.service import Service


class Color(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Point:
    x: int
    y: int = 0


@dataclasses.dataclass
class PrivatePoint(Point):
    owner: str = "private"


class Line(msgspec.Struct):
    points: list[Point]


class User(pydantic.BaseModel):
    first_name: str = pydantic.Field(alias="firstName")
    password: pydantic.SecretStr

    @pydantic.computed_field
    @property
    def initial(self) -> str:
        return self.first_name[0]


class PrivateUser(User):
    owner: str = "private"


def echo_of(declared, result=None):
    @rpcfw.service("E")
    class Echo:
        async def echo(self, value: declared) -> declared:
            self.received = value
            return value if result is None else result

    return Echo()


UUID = "12345678-1234-5678-1234-567812345678"
TYPES = [
    (int, 2**63 - 1, 2**63 - 1),
    (float, 1.5, 1.5),
    (bool, True, True),
    (str, "é😀\u2028\0", "é😀\u2028\0"),
    (bytes, "//8=", b"\xff\xff"),
    (int | None, None, None),
    (decimal.Decimal, "1.10", decimal.Decimal("1.10")),
    (uuid.UUID, UUID, uuid.UUID(UUID)),
    (datetime.date, "2024-02-29", datetime.date(2024, 2, 29)),
    (datetime.time, "01:02:03", datetime.time(1, 2, 3)),
    (datetime.datetime, "2024-02-29T01:02:03Z", datetime.datetime(2024, 2, 29, 1, 2, 3, tzinfo=datetime.UTC)),
    (datetime.timedelta, "PT90S", datetime.timedelta(seconds=90)),
    (Color, "red", Color.RED),
    (Literal["a", "b"], "b", "b"),
    (set[int], [1], {1}),
    (tuple[int, str], [1, "a"], (1, "a")),
    (dict[int, str], {"1": "a"}, {1: "a"}),
    (Line, {"points": [{"x": 1, "y": 2}]}, Line([Point(1, 2)])),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("declared", "text", "value"), TYPES, ids=range(len(TYPES)))
async def test_a_value_keeps_its_type_and_its_json_form(declared, text, value):
    async with serving(service := echo_of(declared)) as site:
        assert (await site.ask("/E/echo", {"value": text})).json() == text
    assert (service.received, type(service.received)) == (value, type(value))


@pytest.mark.parametrize(
    ("declared", "body", "field"),
    [
        (int, {}, "value"),
        (int, {"value": "1"}, "value"),
        (Line, {"value": {"points": [{"x": 1}, {"x": None}]}}, "value.points[1].x"),
        (User, {"value": {"firstName": 7, "password": "hunter2"}}, "value.firstName"),
        (User, {"value": {"password": "hunter2"}}, "value.firstName"),
    ],
)
async def test_a_validation_error_names_the_field_but_no_secret(declared, body, field):
    async with serving(echo_of(declared)) as site:
        response = await site.ask("/E/echo", body)
    assert (response.status, response.json()["details"]) == (400, {"field": field})
    assert b"hunter2" not in response.body


@pytest.mark.slow_cases
@pytest.mark.parametrize("declared", [str, float, User])
@pytest.mark.parametrize(
    "body",
    [
        b"{",
        b"[]",
        b"null",
        b'{"value":NaN}',
        b'{"value":1e999}',
        b'{"value":"\\ud800"}',
        b'{"value":"\xff"}',
        b"{}{}",
    ],
)
async def test_malformed_json_is_a_400(declared, body):
    async with serving(echo_of(declared)) as site:
        response = await site.ask("/E/echo", body)
    assert (response.status, response.json()["code"]) == (400, "INVALID_ARGUMENT")


async def test_a_model_uses_aliases_and_computed_fields_and_hides_secrets_and_undeclared_fields():
    async with serving(service := echo_of(User, PrivateUser(firstName="Bob", password="hunter2"))) as site:
        response = await site.ask("/E/echo", {"value": {"firstName": "Ada", "password": "hunter2"}})
    assert service.received.password.get_secret_value() == "hunter2"
    assert response.json() == {"firstName": "Bob", "password": "**********", "initial": "B"}


async def test_only_the_declared_fields_of_a_dataclass_are_sent():
    async with serving(echo_of(list[Point], [PrivatePoint(1)])) as site:
        assert (await site.ask("/E/echo", {"value": []})).json() == [{"x": 1, "y": 0}]


async def test_a_result_that_json_cannot_represent_fails_the_call():
    async with serving(echo_of(float, math.nan)) as site:
        assert (await site.ask("/E/echo", {"value": 1})).json()["code"] == "INTERNAL"


class Literals:
    media_type = "text/x-python"

    def encode(self, value):
        return repr(value).encode()

    def decode(self, data):
        return ast.literal_eval(data.decode())


@pytest.mark.parametrize(
    "encoding",
    [("application/msgpack", msgspec.msgpack), ("text/x-python", Literals())],
    ids=["msgpack", "custom"],
)
async def test_another_encoding_is_selected_by_content_type_and_accept(encoding):
    media_type, codec = encoding
    async with serving(echo_of(Point), http=Http(encodings=[Literals()])) as site:
        body, point, sent = {"value": {"x": 1, "y": 2}}, {"x": 1, "y": 2}, {"content-type": media_type}
        assert codec.decode((await site.ask("/E/echo", codec.encode(body), sent)).body) == point
        assert (
            await site.ask("/E/echo", codec.encode(body), {**sent, "accept": "application/json"})
        ).json() == point
        response = await site.ask("/E/echo", body, {"accept": f"application/json;q=0.5, {media_type}"})
        assert (response.headers["content-type"], codec.decode(response.body)) == (media_type, point)
        for invalid in (b"\xc1", codec.encode({"value": {"x": "1"}})):
            assert (await site.ask("/E/echo", invalid, sent)).status == 400


@pytest.mark.parametrize(
    ("encoding", "charset"),
    [
        ("utf-8-sig", ""),
        ("utf-16", ""),
        ("utf-16-be", "; charset=UTF-16BE"),
        ("latin-1", ';charset="ISO-8859-1"'),
    ],
)
async def test_json_can_have_a_byte_order_mark_or_a_charset(encoding, charset):
    async with serving(Service()) as site:
        response = await site.ask(
            "/T/echo", '{"text":"é"}'.encode(encoding), {"content-type": f"application/json{charset}"}
        )
        assert response.json() == "é"


GZIP = {"content-encoding": "gzip"}
REJECTED = {
    "no type": (415, b"{}", {"content-type": None}),
    "text": (415, b"{}", {"content-type": "text/plain"}),
    "form": (415, b"{}", {"content-type": "application/x-www-form-urlencoded"}),
    "empty form": (415, b"", {"content-type": "application/x-www-form-urlencoded"}),
    "charset": (415, b"{}", {"content-type": "application/json; charset=utf-7"}),
    "brotli": (415, b"{}", {"content-encoding": "br"}),
    "accept": (406, b"{}", {"accept": "text/html, application/json;q=0"}),
    "not gzip": (400, b"{}", GZIP),
    "truncated gzip": (400, gzip.compress(b"{}")[:-1], GZIP),
    "many gzip members": (400, gzip.compress(b"") * 2000 + gzip.compress(b"{}"), GZIP),
    "gzip bomb": (413, gzip.compress(bytes(1 << 20)) * 100, GZIP),
    "timeout": (400, b"{}", {"rpcfw-timeout": "nan"}),
    "binary header": (400, b"{}", {"a-bin": "é"}),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("name", REJECTED)
async def test_an_unsupported_request_is_rejected_before_the_method_runs(name):
    status, body, headers = REJECTED[name]
    async with serving(service := Service()) as site:
        response = await site.ask("/T/add", body, headers)
    assert (response.status, response.headers["rpcfw-executed"], service.count) == (status, "false", 0)


@pytest.mark.parametrize(
    ("size", "accepted", "coding"),
    [(10, "gzip", None), (2000, "br, GZIP", "gzip"), (2000, "gzip;q=0", None), (300_000, "*", "gzip")],
)
async def test_gzip_works_in_both_directions(size, accepted, coding):
    async with serving(Service()) as site:
        response = await site.ask(
            "/T/large", gzip.compress(b'{"size":%d}' % size), {**GZIP, "accept-encoding": accepted}
        )
    assert response.headers.get("content-encoding") == coding
    assert (gzip.decompress(response.body) if coding else response.body) == b'"%b"' % (b"x" * size)
