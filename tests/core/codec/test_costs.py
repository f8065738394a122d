"""The limit on the decoded size of a message. `tests/protocols/test_memory_bound.py` tests it on every protocol."""

import dataclasses
import decimal
from typing import Any

import msgspec
import pydantic
import pytest

import rpcfw
from rpcfw._core.codec import GUARDED_BYTES, encode_value, fitting_items, plan_of, plan_of_items
from rpcfw._core.codec.containers import LIMITS, unchecked_bytes
from rpcfw._core.codec.costs import cost_model
from rpcfw._core.codec.json_reader import json_decoder
from tests.protocols.amplifiers import Small, Ten, WideStruct, record

TOO_LARGE = r"more than 268,435,456 bytes of memory.*set_message_limits\(max_decoded_bytes=\.\.\.\)"
Wide = record("Wide", 600, int, default=0)
Mixed = dataclasses.make_dataclass("Mixed", [("wide", list[Wide]), ("small", list[Small])])


class Tagged(pydantic.BaseModel):
    name: str
    tags: list[str] = []
    extra: dict[str, Any] = {}


@pytest.fixture(autouse=True)
def restored_limits(monkeypatch):
    for field in dataclasses.fields(LIMITS):
        monkeypatch.setattr(LIMITS, field.name, getattr(LIMITS, field.name))


@pytest.mark.parametrize("declared", [int, list[int], Small, list[Small], Ten, Tagged, Wide, Any], ids=str)
def test_small_messages_of_ordinary_types_are_not_checked(declared):
    assert unchecked_bytes(cost_model(declared)) == GUARDED_BYTES


def test_the_decoder_for_small_replies_applies_the_limit():
    with pytest.raises(ValueError, match=TOO_LARGE):
        plan_of(list[Wide]).decode_small(encode_value([{}] * 10_000))


def test_many_small_records_do_not_pay_for_a_wide_class_next_to_them():
    value = Mixed([Wide()], [Small(1, 2)] * 10_000)
    plan = plan_of(Mixed)
    assert plan.decode(plan.encode(value)) == json_decoder(plan)(msgspec.json.encode(value)) == value


def test_a_repeated_key_does_not_hide_a_value():
    plan, rows = plan_of(Mixed), [{}] * 10_000
    with pytest.raises(ValueError, match=TOO_LARGE):
        plan.decode(b"\x82\xa4wide" + encode_value(rows) + b"\xa4wide\x90")
    with pytest.raises(ValueError, match=TOO_LARGE):
        json_decoder(plan)(b'{"wide":' + msgspec.json.encode(rows) + b',"wide":[]}')


def test_a_rejected_batch_is_not_decoded_item_by_item():
    assert fitting_items(plan_of_items(Wide), encode_value([{}] * 10_000)) == []


def test_the_limit_can_be_lowered_and_raised():
    decode, data = plan_of(list[WideStruct]).decode, encode_value([{}] * 5_000)
    rpcfw.set_message_limits(max_decoded_bytes=64 << 20)
    with pytest.raises(ValueError, match="more than 67,108,864 bytes"):
        decode(data)
    rpcfw.set_message_limits(max_decoded_bytes=128 << 20)
    assert len(decode(data)) == 5_000
    with pytest.raises(
        ValueError, match="max_decoded_bytes must be an integer of at least 67,108,864, got 1"
    ):
        rpcfw.set_message_limits(max_decoded_bytes=1)


def test_the_default_limit_grows_with_the_other_limits():
    rpcfw.set_message_limits(max_values=2_000_000)
    assert LIMITS.decoded_bytes == 1 << 30


def test_the_search_for_an_invalid_key_does_not_decode_an_expensive_message_many_times():
    created = []

    @dataclasses.dataclass
    class Holder:
        first: decimal.Decimal

        def __post_init__(self):
            created.append(self)

    plan = plan_of(tuple[Holder, list[WideStruct], dict[int, int]])
    data = encode_value([{"first": "1"}, [{}] * 5_000, {**dict.fromkeys(range(1000), 0), -1: "a"}])
    with pytest.raises(msgspec.ValidationError) as raised:
        plan.decode(data)
    assert "[2][...]: expected `int`" in str(plan.decoding_error(raised.value, data))
    assert len(created) <= 2


def test_stored_data_is_not_subject_to_the_limits():
    plan = plan_of(list[list[int]])
    data = plan.encode([[]] * 300_000)
    with pytest.raises(ValueError, match="max_containers"):
        plan.decode(data)
    assert len(plan.decode_stored(data)) == 300_000
