"""The types of `pydantic.types` and `pydantic.networks`, as fields and as parameters."""

# mypy: disable-error-code="valid-type, misc"
# The types are built at run time.

import dataclasses
import datetime
import math
import pathlib
import uuid
from collections.abc import Callable
from decimal import Decimal
from typing import Annotated, Any

import msgspec
import pydantic as p
import pytest
import typing_extensions

from rpcfw._core.codec import plan_of, plan_of_arguments
from rpcfw._core.hints.shape import REQUIRED
from rpcfw._core.interface import schema_of

HERE = pathlib.Path(__file__)
BINARY = "/wD+"


def uuid_of(version: int) -> uuid.UUID:
    return uuid.UUID(f"00000000-0000-{version}000-8000-000000000001")


def unchanged(source: Any, handler: Any) -> Any:
    return handler(source)


def name_of_type(value: Any) -> str:
    return type(value).__name__


INPUTS: dict[str, Any] = {
    "StrictStr": "a",
    "StrictBool": True,
    "StrictBytes": b"\xff",
    "StrictInt": 1,
    "StrictFloat": 1.5,
    **dict.fromkeys(("PositiveInt", "NonNegativeInt"), 1),
    **dict.fromkeys(("NegativeInt", "NonPositiveInt"), -1),
    **dict.fromkeys(("PositiveFloat", "NonNegativeFloat", "FiniteFloat"), 0.5),
    **dict.fromkeys(("NegativeFloat", "NonPositiveFloat"), -0.5),
    **{f"UUID{version}": uuid_of(version) for version in (1, 3, 4, 5, 6, 7, 8)},
    "FilePath": HERE,
    "DirectoryPath": HERE.parent,
    "NewPath": HERE.parent / "missing",
    "ImportString": "math.cos",
    "Json": '{"a": [1, "2"]}',
    "JsonValue": {"a": [1, 2.5, None, True, {"b": "c"}]},
    "SecretStr": "hunter2",
    "SecretBytes": b"\xffhunter2",
    "PaymentCardNumber": "4242424242424242",
    "ByteSize": "2KiB",
    "PastDate": "2000-01-01",
    "FutureDate": "2999-01-01",
    "PastDatetime": "2000-01-01T01:02:03",
    "FutureDatetime": "2999-01-01T01:02:03Z",
    "AwareDatetime": "2026-01-01T01:02:03+02:00",
    "NaiveDatetime": "2026-01-01T01:02:03.000004",
    "Base64Bytes": BINARY,
    "Base64Str": "dGVzdGRhdGE=",
    "Base64UrlBytes": "_wD-",
    "Base64UrlStr": "dGVzdGRhdGE=",
    **dict.fromkeys(("AnyUrl", "AnyHttpUrl", "HttpUrl"), "http://localhost/a?b=c"),
    **dict.fromkeys(("WebsocketUrl", "AnyWebsocketUrl"), "ws://localhost/a"),
    "FileUrl": "file:///srv/a",
    "FtpUrl": "ftp://localhost/a",
    "EmailStr": "ada@example.org",
    "NameEmail": "Ada Lovelace <ada@example.org>",
    "IPvAnyAddress": "::1",
    "IPvAnyInterface": "127.0.0.1/8",
    "IPvAnyNetwork": "127.0.0.0/8",
    "PostgresDsn": "postgresql://ada:pw@localhost:1,localhost:2/shop",
    **{
        f"{name}Dsn": f"{scheme}://ada:pw@localhost/0"
        for name, scheme in {
            "Cockroach": "cockroachdb",
            "Amqp": "amqp",
            "Redis": "redis",
            "Mongo": "mongodb",
            "Kafka": "kafka",
            "Nats": "nats",
            "MySQL": "mysql",
            "MariaDB": "mariadb",
            "ClickHouse": "clickhouse",
            "Snowflake": "snowflake",
        }.items()
    },
}
CASES: dict[str, tuple[Any, Any]] = {
    **{name: (getattr(p, name), given) for name, given in INPUTS.items()},
    "Strict": (Annotated[datetime.date, p.Strict()], datetime.date(2026, 1, 1)),
    "conbytes": (p.conbytes(max_length=2), b"\xff"),
    "conlist": (p.conlist(int, min_length=1), [1]),
    "conset": (p.conset(int, min_length=1), {1}),
    "confrozenset": (p.confrozenset(int, min_length=1), {1}),
    "constr": (p.constr(to_lower=True), "A"),
    "conint": (p.conint(gt=1), 2),
    "confloat": (p.confloat(gt=1), 2.5),
    "condecimal": (p.condecimal(decimal_places=2), Decimal("1.50")),
    "condate": (p.condate(gt=datetime.date(2000, 1, 1)), "2026-01-01"),
    "Secret": (p.Secret[datetime.date], "2026-01-01"),
    "Secret[int]": (p.Secret[int], 1234),
    "Json[list]": (p.Json[list[int]], "[1]"),
    "Json[str]": (p.Json[str], '"[1]"'),
    "ImportString[...]": (p.ImportString[Callable[[float], float]], "math.cos"),
    "AllowInfNan": (Annotated[float, p.AllowInfNan()], math.inf),
    "EncodedBytes": (Annotated[bytes, p.EncodedBytes(encoder=p.Base64Encoder)], BINARY),
    "EncodedStr": (Annotated[str, p.EncodedStr(encoder=p.Base64Encoder)], "YQ=="),
    "GetPydanticSchema": (Annotated[int, p.GetPydanticSchema(unchanged)], 1),
    "StringConstraints": (Annotated[str, p.StringConstraints(strip_whitespace=True)], " a "),
    "Discriminator": (
        Annotated[Annotated[int, p.Tag("int")] | Annotated[str, p.Tag("str")], p.Discriminator(name_of_type)],
        "a",
    ),
    "OnErrorOmit": (list[p.OnErrorOmit[int]], [1, "a"]),
    "FailFast": (Annotated[list[int], p.FailFast()], [1]),
    "UrlConstraints": (Annotated[p.AnyUrl, p.UrlConstraints(max_length=50)], "http://localhost/"),
}
NOT_TYPES = {"EncoderProtocol", "Base64Encoder", "Tag", "validate_email"}


def as_argument(declared: Any, value: Any) -> Any:
    schema_of(declared)
    plan = plan_of_arguments("call", [("value", declared, REQUIRED)], REQUIRED)
    data = plan.encode((value,))
    assert isinstance(data, bytes)
    return plan.decode(data)[0]


def test_the_cases_cover_all_of_pydantics_types() -> None:
    names = {*p.types.__all__, *p.networks.__all__}
    assert names - CASES.keys() == {*NOT_TYPES, "SocketPath"}  # the same code as FilePath


@pytest.mark.slow_cases
@pytest.mark.filterwarnings("ignore:The `PaymentCardNumber` class is deprecated")
@pytest.mark.parametrize("name", CASES)
def test_a_pydantic_type_arrives_unchanged(name: str) -> None:
    declared, given = CASES[name]
    value = p.TypeAdapter(declared).validate_python(given)
    arrived = as_argument(declared, value)
    assert (arrived, type(arrived)) == (value, type(value))
    assert as_argument(list[declared], [value]) == [value]

    model = p.create_model("Model", one=(declared, ...), many=(dict[str, list[declared]], ...))
    sent = model(one=given, many={"a": [given]})
    assert as_argument(model, sent) == sent
    record = dataclasses.make_dataclass("Record", [("one", declared)])
    assert as_argument(record, record(value)) == record(value)
    if name != "FailFast":  # not hashable, which a union requires
        assert [as_argument(declared | None, part) for part in (value, None)] == [value, None]
    if "Secret" not in name:
        plan = plan_of(declared)
        assert plan.decode(plan.encode(value)) == value  # type: ignore[arg-type]  # one small buffer


@pytest.mark.parametrize("name", ["Base64Bytes", "Json[list]", "SecretStr", "SecretBytes", "HttpUrl"])
def test_a_pydantic_type_arrives_in_any_kind_of_class(name: str) -> None:
    declared, given = CASES[name]
    value = p.TypeAdapter(declared).validate_python(given)
    record = dataclasses.make_dataclass("Record", [("one", declared)])
    struct = msgspec.defstruct("Struct", [("one", declared)])
    strict = p.create_model("Strict", one=(declared, ...), __config__={"strict": True})
    outer = p.create_model("Outer", record=(record, ...), by_url=(dict[p.HttpUrl, record], ...))
    for sent in (
        struct(value),
        strict.model_construct(one=value),
        p.RootModel[declared](given),
        p.RootModel[list[declared]]([given]),
        outer.model_construct(record=record(value), by_url={p.HttpUrl("http://localhost/"): record(value)}),
    ):
        assert as_argument(type(sent), sent) == sent


def test_a_model_may_hold_a_typed_dict_of_typing_extensions() -> None:
    class Entry(typing_extensions.TypedDict):
        data: p.Base64Bytes

    model = p.create_model("Model", entry=(Entry, ...))
    assert as_argument(model, model(entry={"data": BINARY})) == model(entry={"data": BINARY})


def test_a_secret_inside_json_is_rejected() -> None:
    model = p.create_model("Model", tokens=(p.Json[list[p.SecretStr]], ...))
    with pytest.raises(TypeError, match="declare the type without Json"):
        plan_of(model)


def test_a_parameter_of_a_pydantic_type_is_validated() -> None:
    with pytest.raises(msgspec.ValidationError, match="valid URL"):
        as_argument(p.HttpUrl, "no URL")
