"""The limit on the decoded size of a message. `tests/protocols/test_memory_bound.py` tests it on every protocol."""

import dataclasses
import decimal
import enum
import functools
import pathlib
import sys
import tracemalloc
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

import rpcfw
from rpcfw._core.codec import GUARDED_BYTES, encode_value, plan_of, plan_of_items
from rpcfw._core.codec.limits.bounds import LIMITS, unchecked_bytes
from rpcfw._core.codec.limits.costs import cost_model
from rpcfw._core.codec.limits.fail_fast import fails_fast, json_validator, python_validator
from rpcfw._core.codec.limits.free_memory import free_bytes
from rpcfw._core.tree import node_of
from rpcfw._protocols.native.batches import fitting_items
from tests.protocols.amplifiers import (
    TEN,
    Product,
    Small,
    Sum,
    Ten,
    WideStruct,
    model,
    record,
    repeated,
    union,
)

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
    assert unchecked_bytes(cost_model(node_of(declared))) == GUARDED_BYTES


def test_the_decoder_for_small_replies_applies_the_limit():
    with pytest.raises(ValueError, match=TOO_LARGE):
        plan_of(list[Wide]).decode_small(encode_value([{}] * 10_000))


def test_many_small_records_do_not_pay_for_a_wide_class_next_to_them():
    value = Mixed([Wide()], [Small(1, 2)] * 10_000)
    plan = plan_of(Mixed)
    assert plan.decode(plan.encode(value)) == plan.json_decoder()(msgspec.json.encode(value)) == value


def test_a_repeated_key_does_not_hide_a_value():
    plan, rows = plan_of(Mixed), [{}] * 10_000
    with pytest.raises(ValueError, match=TOO_LARGE):
        plan.decode(b"\x82\xa4wide" + encode_value(rows) + b"\xa4wide\x90")
    with pytest.raises(ValueError, match=TOO_LARGE):
        plan.json_decoder()(b'{"wide":' + msgspec.json.encode(rows) + b',"wide":[]}')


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
    rpcfw.set_message_limits(max_containers=250_000)
    plan = plan_of(list[list[int]])
    data = plan.encode([[]] * 300_000)
    with pytest.raises(ValueError, match="max_containers"):
        plan.decode(data)
    assert len(plan.decode_stored(data)) == 300_000


def test_small_stored_data_is_not_subject_to_the_limits():
    rpcfw.set_message_limits(max_decoded_bytes=64 << 20)
    plan, data = plan_of(list[WideStruct]), encode_value([{}] * 4_000)
    with pytest.raises(ValueError, match="max_decoded_bytes"):
        plan.decode_small(data)
    assert len(plan.decode_stored(data)) == 4_000


def test_a_flat_list_of_floats_is_limited():
    with pytest.raises(ValueError, match=TOO_LARGE):
        plan_of(list[float]).decode(b"\xdd" + (9_000_000).to_bytes(4, "big") + bytes(9_000_000))


@pytest.mark.slow
def test_flags_that_earlier_messages_created_count_towards_the_limit():
    rpcfw.set_message_limits(max_decoded_bytes=64 << 20)
    names = [f"BIT_{n}" for n in range(17)]
    decode = plan_of(list[enum.IntFlag("Mode", names)]).decode
    decode(first := encode_value([*range(40_000)]))
    with pytest.raises(ValueError, match="max_decoded_bytes"):
        decode(encode_value([*range(40_000, 80_000)]))
    assert len(decode(first)) == 40_000


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, sys.maxsize),
        ({"proc/meminfo": "MemFree:  1 kB\nMemAvailable:  3 kB\nSwapFree:  1 kB\n"}, 4096),
        ({"proc/self/limits": "Max data size  unlimited  unlimited  bytes\n"}, sys.maxsize),
        (
            {
                "proc/self/limits": "Max address space  5024  9000  bytes",
                "proc/self/status": "VmSize:\t 1 kB",
            },
            4000,
        ),
        ({"sys/fs/cgroup/memory.max": "max\n", "sys/fs/cgroup/memory.stat": "anon 100\n"}, sys.maxsize),
        ({"sys/fs/cgroup/memory.max": "900\n", "sys/fs/cgroup/memory.stat": "anon 100\nfile 700\n"}, 800),
        (
            {
                "sys/fs/cgroup/memory/memory.limit_in_bytes": "900\n",
                "sys/fs/cgroup/memory/memory.stat": "rss 1\ntotal_rss 200\n",
                "proc/meminfo": "MemAvailable:  3 kB\n",
            },
            700,
        ),
    ],
)
def test_the_free_memory_is_what_the_tightest_limit_leaves(tmp_path, files, expected):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert free_bytes(tmp_path) == expected


def test_running_out_of_memory_is_reported_as_such():
    assert "not enough memory" in str(plan_of(int).decoding_error(MemoryError(), b""))


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (list[int], ["a", "b"]),
        (tuple[int, ...], ["a", "b"]),
        (set[int], ["a", "b"]),
        (dict[str, int], {"a": "a", "b": "b"}),
        (pydantic.Json[list[int]], '["a", "b"]'),
    ],
    ids=str,
)
def test_validation_stops_at_the_first_invalid_item_without_modifying_the_class(declared, value):
    outer = model("Outer", 1, (model("Inner", 1, (declared, ...)), ...))
    for validate, count in (python_validator(node_of(outer)), 1), (outer.model_validate, 2):
        with pytest.raises(pydantic.ValidationError) as raised:
            validate({"f0": {"f0": value}})
        assert raised.value.error_count() == count


def test_a_wrap_validator_sees_all_errors():
    def drop_invalid(items, validate):
        try:
            return validate(items)
        except pydantic.ValidationError as error:
            invalid = {each["loc"][0] for each in error.errors()}
            return validate([item for place, item in enumerate(items) if place not in invalid])

    lenient = model("Lenient", 1, (Annotated[list[int], pydantic.WrapValidator(drop_invalid)], ...))
    assert plan_of(lenient).decode(encode_value({"f0": ["a", 1, "b"]})).f0 == [1]


def test_missing_fields_are_priced_if_a_model_calls_its_own_validator():
    class Custom(pydantic.BaseModel):
        rows: list[Ten]

        def __init__(self, **fields):
            super().__init__(**fields)

    assert not fails_fast(node_of(Custom))
    with pytest.raises(ValueError, match=TOO_LARGE):
        plan_of(Custom).decode(encode_value({"rows": [{}] * 100_000}))


def test_a_recursive_union_is_decoded_in_linear_time():
    value, plan = repeated(lambda inner: Sum(left=Product(left=inner)), None, 20), plan_of(Sum)
    assert plan.decode(plan.encode(value)) == plan.json_decoder()(value.model_dump_json().encode()) == value


def test_a_recursive_union_accepts_values_without_a_tag():
    assert plan_of(Sum).json_decoder()(b'{"left": {"left": {}}}') == Sum(left=Sum(left=Sum()))


def test_a_large_invalid_json_document_has_a_detailed_error():
    decode = plan_of(model("Large", 1, (list[Literal["a"]], ...))).json_decoder()
    with pytest.raises(ValueError, match=r"f0\[9000\]: Input should be 'a', got 'b'"):
        decode(msgspec.json.encode({"f0": ["a"] * 9000 + ["b"]}))


def test_a_missing_field_in_a_large_json_document_is_reported_without_its_object():
    decode = plan_of(Ten).json_decoder()
    with pytest.raises(ValueError, match=r"^f0: .*valid integer.*; f1: Field required, got nothing"):
        decode(msgspec.json.encode({"f0": "a", "junk": "a" * 20_000}))


class Ancestor(pydantic.create_model("Wide", **{f"field_{n}": (int, ...) for n in range(12)})):
    mother: "Ancestor | None" = None
    father: "Ancestor | None" = None


def test_the_missing_fields_of_a_tree_without_lists_are_priced():
    tree = functools.reduce(lambda node, _: {"mother": node, "father": node}, range(16), {})
    with pytest.raises(ValueError, match="max_decoded_bytes"):
        plan_of(Ancestor).decode(msgspec.msgpack.encode(tree))


class Filter(pydantic.BaseModel, alias_generator=str.upper, populate_by_name=True):
    parts: "list[AllOf | AnyOf | NoneOf]"


class AllOf(Filter):
    kind: Literal["all"]


class AnyOf(Filter):
    kind: Literal["any"]


class NoneOf(Filter):
    kind: Literal["none"]


def test_a_tree_whose_tags_have_an_alias_is_accepted():
    tree = functools.reduce(
        lambda node, _: {"kind": "any", "parts": [node] * 2}, range(9), {"kind": "all", "parts": []}
    )
    assert len(plan_of(AnyOf).decode(msgspec.msgpack.encode(tree)).parts) == 2


class Lenient(enum.Enum):
    OTHER = 0

    @classmethod
    def _missing_(cls, value):
        return cls.OTHER


def missing_errors(declared, document):
    with pytest.raises(pydantic.ValidationError) as raised:
        json_validator(node_of(declared))(msgspec.json.encode(document))
    return [(each["loc"], each["type"], repr(each["input"])[:20]) for each in raised.value.errors()]


@pytest.mark.parametrize(
    "declared",
    [
        int | str,
        Annotated[str, pydantic.BeforeValidator(str.strip)],
        Any,
        Lenient,
        pydantic.AnyUrl,
        pydantic.RootModel[Any],
        model("Row", 1, (int, 0), __config__={"from_attributes": True}),
    ],
    ids=str,
)
@pytest.mark.parametrize("sort", ["model", "dataclass", "typed dict", "named tuple"])
def test_no_missing_field_copies_a_large_json_object(sort, declared):
    inner = {
        "model": lambda: model("Inner", 1, (declared, ...)),
        "dataclass": lambda: record("Inner", 1, declared),
        "typed dict": lambda: TypedDict("Inner", {"f0": declared}),
        "named tuple": lambda: NamedTuple("Inner", [("f0", declared)]),
    }[sort]()
    errors = missing_errors(model("Outer", 1, (inner, ...)), {"f0": {"junk": "a" * 20_000}})
    assert errors[0] == (("f0", "f0"), "missing", "nothing")
    assert all(loc[-1] == "junk" for loc, _, _ in errors[1:])  # a named tuple may reject the unknown key


def test_a_large_json_document_is_validated_in_json_mode():
    fields = {"path": pathlib.Path, "kind": Lenient, "anything": Any}
    declared = pydantic.create_model("Strict", __config__={"strict": True}, **fields)
    document = {"path": "a", "kind": 0, "anything": "a" * 20_000}
    data = msgspec.json.encode(document)
    assert json_validator(node_of(declared))(data) == declared.model_validate_json(data)
    assert {loc for loc, _, _ in missing_errors(declared, {**document, "path": 1})} == {("path",)}


@pytest.mark.parametrize(
    "alias", ["userName", pydantic.AliasPath("user", 0), pydantic.AliasChoices("a", "b")], ids=str
)
@pytest.mark.parametrize("config", [{}, {"loc_by_alias": False}, {"validate_by_alias": False}], ids=str)
def test_a_missing_field_has_the_same_location_in_small_and_large_json(alias, config):
    user = model("User", 1, (str, pydantic.Field(validation_alias=alias)), __config__=config)
    assert missing_errors(user, {"junk": "a" * 20_000})[0][:2] == missing_errors(user, {})[0][:2]


def test_the_missing_fields_of_a_small_deep_json_document_do_not_copy_it():
    chain = repeated(lambda inner: {"mother": inner}, {"junk": [[]] * 1_000}, 100)
    assert {shown for _, _, shown in missing_errors(Ancestor, chain)} == {"nothing"}


def test_a_large_json_tree_is_not_converted_at_every_level():
    chain = repeated(
        lambda inner: {"KIND": "any", "PARTS": [inner]},
        {"KIND": "all", "PARTS": [], "junk": [[]] * 50_000},
        3,
    )
    validate, data = json_validator(node_of(AnyOf)), msgspec.json.encode(chain)
    validate(data)
    tracemalloc.start()
    try:
        assert validate(data).parts[0].kind == "any"
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize("alias", [None, str.upper])
def test_the_copies_of_missing_fields_are_priced_if_the_validator_cannot_be_copied(alias):
    rpcfw.set_message_limits(max_decoded_bytes=64 << 20)
    row = model("Row", 30, (int, ...), __config__={"strict": True, "alias_generator": alias})
    outer = pydantic.create_model("Outer", rows=list[row], free=(pydantic.JsonValue, None))
    decode, names = plan_of(outer).json_decoder(), [f"f{n}" for n in range(30)]
    assert not fails_fast(node_of(outer))
    wrong = {**dict.fromkeys(names if alias else (), 1), "junk": [{"a": 1}] * 20_000}
    with pytest.raises(ValueError, match="max_decoded_bytes"):
        decode(msgspec.json.encode({"rows": [wrong]}))
    valid = dict.fromkeys(map(alias or str, names), 1)
    assert len(decode(msgspec.json.encode({"rows": [valid] * 10_000})).rows) == 10_000


def test_the_members_of_a_wide_union_do_not_each_keep_a_copy_of_large_json():
    outer = model("Outer", 1, (union(30), ...))
    assert [loc for loc, _, _ in missing_errors(outer, {"f0": ["a" * 100_000]})] == [("f0",)]
    assert len(missing_errors(outer, {"f0": ["a" * 20_000]})) == 30
    data = msgspec.json.encode({"f0": {**TEN, "kind": "k7", "junk": "a" * 100_000}})
    assert json_validator(node_of(outer))(data).f0.kind == "k7"
