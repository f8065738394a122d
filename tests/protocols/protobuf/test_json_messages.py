"""rpcfw parses protobuf's JSON format as protobuf's own `json_format` does."""

import dataclasses
import datetime
import enum
import json
import random
import re
from typing import Any

import pytest
from google.api import annotations_pb2, field_behavior_pb2
from google.protobuf import field_mask_pb2, json_format, struct_pb2
from google.protobuf.descriptor_pb2 import FieldOptions, FileDescriptorProto, MethodOptions
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.wrappers_pb2 import Int64Value
from google.rpc.status_pb2 import Status

import rpcfw
from rpcfw._core.codec import MessageTooLarge
from rpcfw._core.codec.limits.json import check_json
from rpcfw._core.codec.limits.protobuf import json_costs
from rpcfw._core.codec.receive.models import JSON, read_custom
from rpcfw._core.interface.declare import spec_of
from rpcfw._core.tree import node_of
from rpcfw._protocols.protobuf.json_messages import parse_json
from rpcfw._protocols.protobuf.method import proto_method


class Color(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Node:
    user_id: int
    share: float
    name: str | None
    is_on: bool
    data: bytes
    color: Color
    at: datetime.datetime
    anything: Any
    either: int | str
    colors: list[Color]
    numbers: list[int]
    by_name: dict[str, "Node"]
    counts: dict[int, int]
    children: list["Node"]
    span: datetime.timedelta
    notes: dict[str, Any]
    parent: "Node | None" = None


@rpcfw.service
class Trees:
    async def get(self) -> Node: ...


DESCRIPTOR = proto_method(spec_of(Trees).methods["get"]).descriptor.output_type
SCALARS = [
    None,
    True,
    0,
    1,
    -7,
    2**63,
    1.0,
    0.5,
    1e999,
    "",
    "1",
    "-5",
    "1e2",
    " 1",
    "YQ==",
    "NaN",
    "COLOR_RED",
]
SCALARS += ["COLOR_BLUE", "2026-01-01T00:00:00Z", "\ud800", [], {}, "1.5s", "YQ", "-_8"]


def draw(rng, descriptor, depth=0):
    document = {}
    for field in rng.sample(list(descriptor.fields), min(len(descriptor.fields), rng.randint(1, 2))):
        inner = field.message_type
        if inner and inner.GetOptions().map_entry:
            inner = inner.fields[1].message_type
            value = {"1": draw(rng, inner, depth + 1) if inner and depth < 3 else rng.choice(SCALARS)}
        else:
            is_nested = inner and inner.file is DESCRIPTOR.file and depth < 3 and rng.random() < 0.9
            value = draw(rng, inner, depth + 1) if is_nested else rng.choice(SCALARS)
            value = [value] * rng.randint(1, 2) if field.is_repeated and rng.random() < 0.9 else value
        document[rng.choice([field.name, field.json_name, field.json_name, "unknown"])] = value
    return document


def is_well_formed(descriptor, value):
    """`json_format` reads a string or a list as an empty message, and skips invalid characters in base64."""
    if descriptor is None or descriptor.file is not DESCRIPTOR.file or value is None:
        return True
    if type(value) is not dict or re.search(r"[:.]", str(value.get("data"))):
        return False
    if descriptor.GetOptions().map_entry:
        return all(is_well_formed(descriptor.fields[1].message_type, each) for each in value.values())
    if any("0.5" in str(value.get(name)) for name in ("color", "colors")):  # it also truncates enum numbers
        return False
    found = [(field, value.get(key)) for field in descriptor.fields for key in (field.name, field.json_name)]
    return all(
        is_well_formed(field.message_type, each)
        for field, part in found
        for each in (part if field.is_repeated and type(part) is list else [part])
    )


def outcome(parse):
    try:
        return parse().SerializeToString(deterministic=True)
    except Exception:
        return None


@pytest.mark.slow
def test_random_documents_are_accepted_and_rejected_as_by_json_format():
    rng, cls, accepted = random.Random(1), GetMessageClass(DESCRIPTOR), 0
    for _ in range(5_000):
        text = json.dumps(draw(rng, DESCRIPTOR)).encode()
        expected = outcome(lambda text=text: json_format.Parse(text, cls(), ignore_unknown_fields=True))
        expected = expected if is_well_formed(DESCRIPTOR, json.loads(text)) else None
        assert outcome(lambda text=text: parse_json(DESCRIPTOR, text)) == expected, text
        accepted += bool(expected)
    assert accepted > 500


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (b'{"name": "a", "name": "b"}', "duplicate key name"),
        (b'{"parent": {"userId": 99999999999999999999}}', "parent.user_id: .*out of range"),
        (b'{"parent": {"isOn": "yes"}}', "parent: .*isOn"),
    ],
)
def test_an_error_names_the_field(text, problem):
    with pytest.raises(ValueError, match=problem):
        parse_json(DESCRIPTOR, text)


def test_the_content_of_an_any_is_checked_and_sorted():
    def parse(name, value):
        detail = {"@type": f"type.googleapis.com/google.protobuf.{name}", "value": value}
        return parse_json(Status.DESCRIPTOR, json.dumps({"details": [detail]}).encode()).details[0].value

    keys = [f"key {number}" for number in range(30)]
    assert parse("Struct", dict.fromkeys(keys)) == parse("Struct", dict.fromkeys(reversed(keys)))
    with pytest.raises(ValueError, match="not an exact integer"):
        parse(Int64Value.__name__, "9007199254740993.0")


def read_over_http(descriptor, text):
    return read_custom(node_of(GetMessageClass(descriptor)), JSON, json.loads(text))


@pytest.fixture
def slow_parses(monkeypatch):
    documents, parse = [], json_format.ParseDict
    monkeypatch.setattr(json_format, "ParseDict", lambda *given: documents.append(given[0]) or parse(*given))
    return documents


def packed(name, /, **content):
    return {"@type": f"type.googleapis.com/google.protobuf.{name}", **content}


@pytest.mark.parametrize("parse", [parse_json, read_over_http])
@pytest.mark.parametrize(
    ("descriptor", "document"),
    [
        (
            DESCRIPTOR,
            {"numbers": [1, "1e2", 2.0, "+3"], "colors": [1, 7, "1", 1.0], "counts": {"1e1": "2.0"}},
        ),
        (DESCRIPTOR, {"children": [{"share": each} for each in ("1.5", "-2e3", "NaN", "1e308")]}),
        (DESCRIPTOR, {"children": [{"data": "YQ==\n", "anything": None, "notes": None}]}),
        (DESCRIPTOR, {"children": [{"at": "1969-12-31T23:59:59.25-00:30"}, {"at": "2026-1-2T3:4:5+01:00"}]}),
        (
            Status.DESCRIPTOR,
            {"details": [{}, packed("FieldOptions", packed=True), packed("Int64Value", value="1")]},
        ),
        (Status.DESCRIPTOR, {"details": [packed("FieldMask", value=each) for each in ("", "userId,a.bC")]}),
        (Status.DESCRIPTOR, {"details": [packed("Any", value=packed("Duration", value="1.5s"))]}),
        (
            FieldOptions.DESCRIPTOR,
            {"packed": True, f"[{field_behavior_pb2.field_behavior.full_name}]": ["REQUIRED", 3]},
        ),
        (MethodOptions.DESCRIPTOR, {f"[{annotations_pb2.http.full_name}]": {"get": "/"}}),
    ],
)
def test_valid_values_do_not_need_the_slow_parser(parse, descriptor, document, slow_parses):
    expected = json_format.ParseDict(document, GetMessageClass(descriptor)())
    slow_parses.clear()
    message = parse(descriptor, json.dumps(document).encode())
    assert (message.SerializeToString(), slow_parses) == (expected.SerializeToString(), [])


def test_unknown_enum_names_are_ignored_without_the_slow_parser(slow_parses):
    message = parse_json(DESCRIPTOR, b'{"colors": ["COLOR_BLUE", "COLOR_RED"], "color": "?"}')
    assert (message.colors, message.color, slow_parses) == ([1], 0, [])


@pytest.mark.parametrize("parse", [parse_json, read_over_http])
def test_only_the_invalid_item_of_a_long_list_needs_the_slow_parser(parse, slow_parses):
    details = [packed("ListValue", value=[1])] * 5_000 + [packed("FieldMask", value="a_b")]
    with pytest.raises(ValueError, match="must not contain"):
        parse(Status.DESCRIPTOR, json.dumps({"details": details}).encode())
    assert slow_parses == [{"details": details[-1:]}]


@pytest.mark.parametrize(
    ("descriptor", "document", "problem"),
    [
        (DESCRIPTOR, {"color": "+4294967297"}, "out of range"),
        (Status.DESCRIPTOR, {"details": [packed("Duration", value=" 1s")]}, "not a duration"),
    ],
)
def test_values_that_json_format_misreads_are_rejected(descriptor, document, problem):
    with pytest.raises(ValueError, match=problem):
        parse_json(descriptor, json.dumps(document).encode())


@pytest.mark.parametrize("size", [1, 200_000])
def test_the_limit_on_the_depth_does_not_depend_on_the_size(size):
    document = json.loads('{"a":' * 40 + "1" + "}" * 40) | {"text": "x" * size}
    with pytest.raises(ValueError, match=r"invalid google\.protobuf\.Struct"):
        read_over_http(struct_pb2.Struct.DESCRIPTOR, json.dumps(document))


def test_the_number_of_field_masks_is_limited():
    file = FileDescriptorProto(name="masks.proto", dependency=[field_mask_pb2.DESCRIPTOR.name])
    file.message_type.add(name="Masks").field.add(
        name="masks", number=1, label="LABEL_REPEATED", type_name=".google.protobuf.FieldMask"
    )
    pool = DescriptorPool()
    pool.AddSerializedFile(field_mask_pb2.DESCRIPTOR.serialized_pb)
    pool.Add(file)
    costs = json_costs(pool.FindMessageTypeByName("Masks"))
    check_json(json.dumps({"masks": ["a"] * 250_000}).encode(), costs)
    with pytest.raises(MessageTooLarge, match="max_decoded_bytes"):
        check_json(json.dumps({"masks": ["a"] * 300_000}).encode(), costs)


def test_common_fields_do_not_need_the_slow_parser(monkeypatch):
    item = {"share": "NaN", "name": None, "data": "YQ", "at": "2026-01-01T00:00:00Z", "span": "1.5s"}
    text = json.dumps({"children": [item | {"notes": {"a": [1]}, "counts": {"1": 2}}]}).encode()
    expected = json_format.Parse(text, GetMessageClass(DESCRIPTOR)()).SerializeToString()
    monkeypatch.delattr(json_format, "ParseDict")
    assert parse_json(DESCRIPTOR, text).SerializeToString() == expected
