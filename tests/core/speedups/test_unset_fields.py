"""The compiled core decodes models with unset fields, dicts and validators as the pure-Python core does."""

import collections
import dataclasses
import datetime
import random
import re
from typing import Annotated, Any

import msgspec
import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, create_model, model_validator
from pydantic_core import PydanticUseDefault

from rpcfw._core.codec import GUARDED_BYTES, encode_value, plan_of
from rpcfw._core.codec.common.marks import marked_name
from rpcfw._core.codec.receive import msgpack as decoders
from rpcfw._core.speedups import choice
from rpcfw._core.tree import node_of
from tests.seed import SEED, seeded_rng

CALLS = []
ROUNDS = 25


def noted(value):
    CALLS.append(repr(value))
    if value == 13:
        raise ValueError("unlucky")
    return value + value if type(value) in (str, list) else value


def text_lists():
    return collections.defaultdict(list)


LEAVES = [
    (int, [0, 1, 13, -200, 2**40, "7"]),
    (float, [0.5, 1.0, 1]),
    (bool, [False, True]),
    (str, ["", "tea", "x" * 40, "\0\0\0", "y" * 300]),
    (bytes, [b"", b"\xdb\0\0\0\x02f0"]),
    (int | None, [None, 0, 4]),
    (Annotated[int, Field(ge=0)], [0, 5, 13]),
    (datetime.datetime, [datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)]),
]
RARE_LEAVES = [(Any, [None, 1, {"f0": [1]}]), (tuple[int, ...], [(), (1, 2)]), (int | str, [1, "a"])]


def random_type(rng, depth):
    """Return a type, and a function that draws its data. The names of unset fields are marked."""
    kind = (
        rng.choice(["leaf"] * 5 + ["model", "model", "list", "dict", "optional", "after"])
        if depth
        else "leaf"
    )
    if kind == "leaf":
        declared, values = rng.choice(RARE_LEAVES if rng.random() < 0.05 else LEAVES)
        return declared, lambda: values[0] if rng.random() < 0.3 else rng.choice(values[:2] * 20 + values)
    if kind == "model":
        return random_model(rng, depth - 1)
    inner, draw = random_type(rng, depth - 1)
    return {
        "list": (list[inner], lambda: [draw() for _ in range(rng.randrange(3))]),
        "dict": (dict[str, inner], lambda: {rng.choice(["f0", "k", marked_name("f0")] + ["f1"] * 9): draw()}),
        "optional": (inner | None, lambda: draw() if rng.random() < 0.7 else None),
        "after": (Annotated[inner, (AfterValidator if rng.random() < 0.9 else BeforeValidator)(noted)], draw),
    }[kind]


def random_model(rng, depth):
    fields, draws = {}, {}
    for number in range(rng.choice([1, 2, 2, 3, 3, 3, 17 * (not depth) or 2])):
        declared, draw = random_type(rng, depth)
        sample = draw()
        if type(sample) is list:
            default, sent = rng.choice([[], Field(default_factory=list), ()]), []
        elif type(sample) is dict:
            factory = Field(default_factory=rng.choice([dict, text_lists]))
            default, sent = rng.choice([(None, None), (factory, {})])
        else:
            default = sent = sample
        has_default = rng.random() < 0.5
        fields[f"f{number}"] = (declared, default if has_default else ...)
        draws[f"f{number}"] = draw, sent, 0.6 if has_default else 0.01

    def draw_model():
        data = {}
        for name, (draw, sent, unset) in draws.items():
            if rng.random() < unset:  # the sender's default may differ
                data[marked_name(name)] = sent if rng.random() < 0.95 else draw()
            elif rng.random() < 0.99:
                data[name] = draw()
        return data

    return create_model("Random", **fields), draw_model


def state_of(value):
    if isinstance(value, BaseModel):
        return type(value), state_of(vars(value)), value.model_fields_set
    if isinstance(value, dict):
        return type(value), [(key, state_of(part)) for key, part in value.items()]
    if dataclasses.is_dataclass(value):
        return state_of(vars(value))
    return (type(value), [*map(state_of, value)]) if isinstance(value, list | tuple) else repr(value)


def outcome_of(decode, data):
    CALLS.clear()
    try:
        return state_of(decode(data)), [*CALLS]
    except (msgspec.MsgspecError, ValueError, TypeError) as error:
        return type(error), re.sub("input_value=.*[<>].*,", "", str(error))  # with an address


def pure_decoder(declared, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(choice, "records", None)
        decode = decoders.decoders_of(node_of(declared)).any_size

    def decode_purely(data):
        with monkeypatch.context() as patch:
            patch.setattr(decoders, "records", None)
            return decode(data)

    return decode_purely


@pytest.mark.slow_cases
@pytest.mark.parametrize("part", range(4))
def test_random_messages_have_the_same_values_set_fields_and_validator_calls(part, monkeypatch):
    seeds = seeded_rng()
    for seed in [seeds.random() for _ in range(ROUNDS)]:
        rng = random.Random(seed)
        model, draw = random_model(rng, 2)
        declared, wrap = [
            (model, lambda data: data),
            (list[model | None], lambda data: [data, None, data]),
            (dict[str, model], lambda data: {"key": data}),
            (dataclasses.make_dataclass("Holder", [("held", model)]), lambda data: {"held": data}),
        ][part]
        decode, pure = decoders.decoders_of(node_of(declared)).any_size, pure_decoder(declared, monkeypatch)
        for _ in range(20):
            data = encode_value(wrap(draw()))
            assert outcome_of(decode, data) == outcome_of(pure, data), (SEED, seed, data)


class Line(BaseModel):
    count: Annotated[int, AfterValidator(noted)]
    price: float
    labels: dict[str, str] = {}
    gift: bool = False


class Checked(BaseModel):
    lines: list[Line] = Field(default_factory=list)
    parts: list["Checked"] = []
    extra: dict[str, Any] = {}
    first: Line = Line(count=1, price=1.0)

    @model_validator(mode="after")
    def check(self):
        return self


CHECKED = Checked(lines=[Line(count=2, price=0.5, labels={"a": "b"})], parts=[Checked(extra={"a": [1.5]})])


@pytest.mark.parametrize(("value", "avoided"), [(CHECKED.lines[0], "find_mark"), (CHECKED, "expose_marks")])
def test_the_core_handles_unset_fields_that_have_their_default(value, avoided, monkeypatch):
    if choice.records:
        monkeypatch.setattr(decoders, avoided, None)
    codec = plan_of(type(value))
    assert state_of(codec.decode(codec.encode(value))) == state_of(value)


def test_the_core_decodes_large_messages_with_validators(monkeypatch):
    if choice.records:
        monkeypatch.setattr(decoders, "find_mark", None)
    codec, lines = plan_of(list[Line]), CHECKED.lines * 2000
    data = memoryview(codec.encode(lines))
    assert len(data) > GUARDED_BYTES
    assert outcome_of(codec.decode, data) == (state_of(lines), ["2"] * len(lines))


def test_a_validator_runs_once_if_a_later_field_needs_conversion():
    data = encode_value({"count": 2, "price": 1, "labels": {}, "gift": True})
    assert outcome_of(plan_of(Line).decode, data)[1] == ["2"]


@pytest.mark.parametrize("value", [CHECKED.lines[0], CHECKED])
def test_corrupt_messages_have_the_same_outcome(value, monkeypatch):
    rng, codec, pure = seeded_rng(), plan_of(type(value)), pure_decoder(type(value), monkeypatch)
    whole = codec.encode(value)
    for _ in range(ROUNDS * 30):
        data, place = bytearray(whole), rng.randrange(len(whole))
        data[place : rng.choice([place, place + 1, place + 1, len(whole)])] = rng.randbytes(1)
        outcomes = [outcome_of(decode, bytes(data)) for decode in (codec.decode, pure)]
        is_malformed = all(each[0] in (msgspec.DecodeError, UnicodeDecodeError) for each in outcomes)
        assert is_malformed or outcomes[0] == outcomes[1], bytes(data)


def test_a_validator_runs_once_if_another_selects_the_default():
    def use_default(_):
        raise PydanticUseDefault

    seen = []
    model = create_model(
        "Noted",
        key=(Annotated[str, AfterValidator(lambda key: seen.append(key) or key)], ...),
        note=(Annotated[str, AfterValidator(use_default)] | None, None),
    )
    assert plan_of(model).decode(encode_value({"key": "a", "note": ""})).note is None
    assert seen == ["a"]
