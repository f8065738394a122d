"""A model argument in JSON has the same outcome whether or not the method has other parameters."""

import json
from decimal import Decimal
from typing import Any, Literal

import pydantic
import pytest

from rpcfw._core.codec import MessageError, plan_of, plan_of_arguments
from rpcfw._core.interface import REQUIRED
from tests.seed import seeded_rng


class Payment(pydantic.BaseModel):
    amount: float = 1.0
    count: int = 0
    price: Decimal = Decimal(0)
    note: str = ""
    extra: Any = None

    @pydantic.model_validator(mode="after")
    def forget_to_return(self):
        return None if self.note == "tea" else self


LITERALS = [
    *b"1 -0 1.10 2.0 1e2 1e999 -1E999 null true [1e999] {} NaN 18446744073709551616".split(),
    *(b"9" * digits + end for digits in (18, 400) for end in (b"", b".5")),
    *(b'"%b"' % text for text in (b"tea", b"1.5", b"\xff", "é".encode(), rb"\ud800", rb"\u00e9")),
]


def decoder(model, *others):
    return plan_of_arguments("arguments", [("payment", model, REQUIRED), *others], REQUIRED).json_decoder()


def outcome(decode, body):
    try:
        return repr(decode(body)[0])
    except MessageError as error:
        return str(error)


def test_a_lone_model_is_read_like_one_of_several_arguments():
    rng, lone, several = seeded_rng(), decoder(Payment), decoder(Payment, ("other", int, 0))
    members = [[(name, literal)] for name in Payment.model_fields for literal in LITERALS]
    members += [
        [(name, rng.choice(LITERALS[:3])) for name in rng.sample([*Payment.model_fields], 3)]
        for _ in range(50)
    ]
    for pairs in members:
        body = b'{"payment":{%b}}' % b",".join(b'"%b":%b' % (name.encode(), text) for name, text in pairs)
        assert outcome(lone, body) == outcome(several, body), body


Row = pydantic.create_model("Row", **{f"field{number}": (int, ...) for number in range(50)})


class Table(pydantic.BaseModel, str_strip_whitespace=True):
    """The errors for missing fields of this model copy their input."""

    rows: dict[str, Row]
    extra: pydantic.JsonValue = None


def test_a_repeated_key_does_not_hide_the_price_of_a_value():
    decode, row = plan_of(Table).json_decoder(), json.dumps(dict.fromkeys(Row.model_fields, 1))
    padded = json.dumps({"padding": [1.5] * 150_000, **json.loads(row)}, separators=(",", ":"))
    assert decode(f'{{"rows":{{"a":{padded}}}}}'.encode()).rows["a"].field0 == 1
    with pytest.raises(MessageError, match="max_decoded_bytes"):
        decode(f'{{"rows":{{"a":{json.dumps({"padding": [1.5] * 150_000})},"a":{row}}}}}'.encode())
    assert decode(f'{{"rows":{{}},"rows":{{"a":{padded}}}}}'.encode()).rows["a"].field0 == 1


class And(pydantic.BaseModel):
    op: Literal["and"] = "and"
    parts: "dict[str, And | Or]" = {}


class Or(pydantic.BaseModel):
    op: Literal["or"] = "or"
    parts: "dict[str, And | Or]" = {}


def test_a_repeated_key_does_not_hide_the_depth_of_a_recursive_union():
    def nested(levels, inner):
        return b'{"parts":{"a":' * levels + inner + b"}}" * levels

    And.model_rebuild()
    decode = plan_of(And).json_decoder()
    assert decode(nested(11, b"{}")).parts
    with pytest.raises(MessageError, match="max_decoded_bytes"):
        decode(nested(10, b'{"parts":{"a":%b,"a":{}}}' % nested(6, b"{}")))
