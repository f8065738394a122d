"""Which changes of a type would alter or lose a stored value."""

import collections
import dataclasses
import datetime
import decimal
import enum
import itertools
import re
import uuid
from typing import Annotated, Any, Literal, NamedTuple, NotRequired

import attrs
import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from rpcfw._core.codec import plan_of
from rpcfw._core.codec.common.functions import joined
from rpcfw._core.stored_types import (
    GENERATED,
    ChangedType,
    check_fields,
    check_numbers,
    dropped_fields,
    field_lists,
    is_former,
    layouts_from,
    layouts_of,
)

STORED = {"sku": "tea", "count": 5}


def dropped(declared, stored, layouts=(), **options):
    data = stored if isinstance(stored, bytes) else msgspec.msgpack.encode(stored)
    return [key for _, key in dropped_fields(declared, data, [*layouts], **options)]


def dropped_from(value, declared, **options):
    """Store a value with its layouts, and return the fields that another type would lose."""
    data = bytes(joined(plan_of(type(value), reveal=True, stored=True).encode(value)))
    return dropped(declared, data, layouts_of(type(value)), **options)


def model(**defaults):
    return pydantic.create_model("Line", **{name: (type(each), each) for name, each in defaults.items()})


def dataclass(**defaults):
    fields = [(name, type(each), each) for name, each in defaults.items()]
    return dataclasses.make_dataclass("Line", fields, frozen=True)


def struct(**defaults):
    return msgspec.defstruct("Line", [(name, type(each), each) for name, each in defaults.items()])


def array(**defaults):
    fields = [(name, type(each), each) for name, each in defaults.items()]
    return msgspec.defstruct("Line", fields, array_like=True, tag=True)


def named_tuple(names, name="Transfer"):
    return NamedTuple(name, [(each, str) for each in names.split()])


def roles(names, name="Role", kind=enum.Enum):
    return kind(name, names)


def narrowed_union():
    """Return two versions of a class with equal layouts, of which the second has lost a union."""
    card, gift = (pydantic.create_model(name, cents=(int, 0)) for name in ("Card", "Gift"))
    return [pydantic.create_model("Order", pay=pay, gifts=list[gift]) for pay in (card | gift, card)]


def narrowed_field():
    """Return a value, and a version of its class in which one field has a smaller class. Both classes remain in use."""
    full = dataclasses.make_dataclass("Company", [("street", str), ("vat", int)])
    small = dataclasses.make_dataclass("Address", [("street", str)])
    old, new = (
        dataclasses.make_dataclass("Customer", [("seat", full), ("home", small), ("billing", billing)])
        for billing in (full, small)
    )
    return old(full("Quay", 1), small("Hill"), full("Quay", 2)), new


def compare(old, new):
    check_numbers(layouts_of(old), layouts_of(new), "Restore the numbers")


@pytest.mark.parametrize("make", [roles, named_tuple])
@pytest.mark.parametrize("name", ["Old", "New"])
def test_only_a_moved_name_is_rejected(make, name):
    old = make("a b", "Old")
    for names in "a b", "a b c", "a", "a renamed":
        compare(old, make(names, name))
    for names in "b a", "a c b", "b":
        with pytest.raises(ChangedType, match=rf"Old\.\w was stored as number \d, but {name}\.\w is number"):
            compare(old, make(names, name))


@pytest.mark.parametrize(
    "wrap",
    [
        lambda role: dict[role, int],
        lambda role: list[role | None],
        lambda role: Literal[role.READER],
        lambda role: pydantic.create_model("User", roles=collections.deque[role]),
        lambda role: attrs.define(type("User", (), {"__annotations__": {"role": role}})),
    ],
)
def test_a_moved_member_is_found_at_any_depth(wrap):
    with pytest.raises(ChangedType, match=r"Role\.READER"):
        compare(wrap(roles("OWNER READER")), wrap(roles("OWNER ADMIN READER")))


def test_members_with_text_values_and_combined_flags_have_no_numbers():
    compare(roles("a b", kind=enum.StrEnum), roles("b a", kind=enum.StrEnum))
    old = roles({"READ": 1, "WRITE": 2, "ALL": 3}, kind=enum.Flag)
    compare(old, roles({"READ": 1, "WRITE": 2, "DELETE": 4, "ALL": 7}, kind=enum.Flag))
    with pytest.raises(ChangedType, match=r"Role\.WRITE"):
        compare(old, roles("READ DELETE WRITE", kind=enum.Flag))


def test_a_class_is_not_compared_with_a_new_one_while_its_name_exists():
    compare(roles("a b"), tuple[roles("a b c"), roles("b a", "Size")])


def test_an_unchanged_class_does_not_hide_another_of_its_name():
    with pytest.raises(ChangedType, match=r"Role\.a"):
        compare(tuple[roles("a b"), roles("a b")], tuple[roles("a b"), roles("b a")])


@pytest.mark.parametrize(
    "versions",
    [
        [roles("a b"), tuple[roles("a b"), roles("b a", "Size")], roles("b a", "Size")],
        [
            tuple[roles("a b"), roles("b a")],
            tuple[roles("a b c"), roles("b a")],
            tuple[roles("a b c"), roles("b a c")],
        ],
    ],
)
def test_classes_that_cannot_be_paired_change_in_separate_deploys(versions):
    with pytest.raises(ChangedType, match="change them in separate deploys"):
        compare(versions[0], versions[2])
    for old, new in itertools.pairwise(versions):
        compare(old, new)


@pytest.mark.parametrize("make", [model, dataclass, struct, array])
def test_only_a_field_with_its_default_may_be_dropped(make):
    old = make(sku="", count=1)
    assert dropped_from(old(sku="tea", count=5), make(sku="", count=2, note="")) == []
    assert dropped_from(old(sku="tea"), make(sku="")) == []
    for count in 0, 5:
        assert dropped_from(old(count=count), make(sku="")) == ["count"]


@pytest.mark.parametrize("make", [model, dataclass, struct])
def test_a_renamed_field_is_dropped(make):
    assert dropped_from(make(count=1)(count=5), make(units=5)) == ["count"]


def test_a_field_has_no_known_default_without_layouts():
    line = model(sku="")
    for layouts in [], layouts_from([["sku", "count"]]), layouts_from([["sku", "other"]]):
        assert dropped(line, {"sku": "", "count": 0}, layouts) == ["count"]
    assert dropped(array(sku=""), ["Line", "tea", 5], layouts_from([["type", "sku", "count"]])) == ["1"]


def test_the_default_of_another_class_does_not_count():
    layouts = layouts_of(tuple[dataclass(sku="", count=1), dataclass(id=0, count=5)])
    assert dropped(model(sku=""), STORED, layouts) == ["count"]
    assert dropped(model(id=0), {"id": 1, "count": 5}, layouts) == []


class Settings(pydantic.BaseModel):
    language: str = "en"
    tags: list[str] = pydantic.Field(default_factory=lambda: ["new"])


class Trace(pydantic.BaseModel):
    day: datetime.date = pydantic.Field(default_factory=datetime.date.today)


def with_factory(kind, declared, factory):
    if kind == "model":
        return pydantic.create_model("Line", extra=(declared, pydantic.Field(default_factory=factory)))
    if kind == "struct":
        return msgspec.defstruct("Line", [("extra", declared, msgspec.field(default_factory=factory))])
    return dataclasses.make_dataclass(
        "Line", [("extra", declared, dataclasses.field(default_factory=factory))]
    )


@pytest.mark.parametrize("kind", ["model", "dataclass", "struct"])
@pytest.mark.parametrize(
    ("declared", "factory", "changed"),
    [
        (list[str], list, ["a"]),
        (list[str] | None, lambda: ["read"], None),
        (dict[str, float], lambda: {"eur": 1}, {}),
        (list[Trace], lambda: [*()], [Trace()]),
        (decimal.Decimal, decimal.Decimal, decimal.Decimal(1)),
        (Settings, Settings, Settings(tags=[])),
        (Settings, lambda: Settings(language="de"), Settings()),
    ],
)
def test_the_unchanged_value_of_a_factory_may_be_dropped(kind, declared, factory, changed):
    old = with_factory(kind, declared, factory)
    assert dropped_from(old(), model(sku="")) == []
    assert dropped_from(old(extra=changed), model(sku=""), drops_generated=True) == ["extra"]


@pytest.mark.parametrize(
    "default",
    [
        None,
        1.5,
        b"\xff",
        (1, "a"),
        decimal.Decimal("1.50"),
        uuid.UUID(int=1),
        datetime.timedelta(hours=1),
        datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC),
        roles("a b").b,
        pydantic.SecretStr("none"),
    ],
    ids=lambda default: type(default).__name__,
)
@pytest.mark.parametrize("make", [model, dataclass])
def test_a_default_of_any_type_is_recognized(make, default):
    assert dropped_from(make(extra=default)(), model(sku="")) == []


@pytest.mark.parametrize(
    ("declared", "factory"),
    [
        (uuid.UUID, uuid.uuid4),
        (datetime.date | None, datetime.date.today),
        (list[uuid.UUID], lambda: [uuid.uuid4()]),
        (list[int], lambda fields: [len(fields)]),
        (Trace, Trace),
    ],
)
def test_a_generated_value_is_only_dropped_on_request(declared, factory):
    value = with_factory("model", declared, factory)()
    assert dropped_from(value, model(sku="")) == ["extra"]
    assert dropped_from(value, model(sku=""), drops_generated=True) == []


def test_the_factory_of_a_scalar_is_not_called():
    numbers = itertools.count()
    inner = with_factory("dataclass", int, numbers.__next__)
    layouts = layouts_of(with_factory("dataclass", inner, inner))
    assert [each.defaults for each in layouts] == [{"extra": GENERATED}] * 2
    assert next(numbers) == 0


def test_an_attrs_class_has_defaults():
    @attrs.define
    class Line:
        sku: str
        count: int = 1
        tags: list[str] = attrs.Factory(list)

    assert dropped_from(Line("tea"), model(id=0)) == ["sku"]


LINE = dataclass(sku="", units=1)


class Pair(NamedTuple):
    number: int
    line: LINE


class Row(TypedDict):
    line: LINE
    note: NotRequired[str]


class Tagged(msgspec.Struct, tag=True, array_like=True):
    line: LINE


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"
    units: int = 1


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    count: int = 1


class Kennel(pydantic.BaseModel):
    pets: collections.deque[Cat | Dog]


@pytest.mark.parametrize(
    ("declared", "stored"),
    [
        (list[LINE | None], [None, STORED]),
        (dict[int, list[LINE]], {1: [], 2: [STORED]}),
        (dict[LINE, int], b"\x81" + msgspec.msgpack.encode(STORED) + b"\x01"),
        (frozenset[LINE], [STORED]),
        (tuple[int, LINE], [1, STORED]),
        (Pair, [1, STORED]),
        (Row, {"line": STORED}),
        (Tagged, ["Tagged", STORED]),
        (pydantic.RootModel[list[LINE]], [STORED]),
        (pydantic.Secret[LINE], STORED),
        (pydantic.create_model("Row", line=pydantic.Json[LINE]), {"line": '{"count": 5}'}),
        (Annotated[LINE, pydantic.BeforeValidator(dict)], STORED),
        (LINE | list[int] | str, STORED),
        (LINE | dict[str, int], {"$member": "Line", "$value": STORED}),
        (list[Cat | Dog], [{"kind": "dog", "count": 5}, {"kind": "cat", "count": 5}]),
        (Kennel, {"pets": [{"kind": "cat", "count": 5}]}),
    ],
)
def test_a_dropped_field_is_found_at_any_depth(declared, stored):
    assert dropped(declared, stored) == ["count"]


def test_the_keys_of_a_dict_and_of_another_member_are_not_fields():
    assert dropped(tuple[dict[str, Any], Any, LINE], [STORED, STORED, {"sku": "", "units": 2}]) == []
    assert dropped(list[Cat | Dog], [{"kind": "dog", "count": 5}, {"kind": "cat", "units": 5}]) == []


@dataclasses.dataclass
class Chain:
    next: "Chain | None" = dataclasses.field(default_factory=lambda: None)


def test_deep_data_is_searched():
    stored = {"next": None, "count": 5}
    for _ in range(400):
        stored = {"next": stored}
    assert dropped(Chain, stored) == ["count"]
    assert len(layouts_of(Chain)) == 1


def test_a_struct_can_keep_the_stored_name_but_an_alias_cannot():
    class Line(msgspec.Struct):
        sku: str
        units: int = msgspec.field(default=1, name="count")

    class Aliased(model(sku="")):
        units: int = pydantic.Field(1, alias="count")

    assert dropped(Line, STORED) == []
    assert dropped(Aliased, STORED) == ["count"]


def test_a_key_that_the_writer_did_not_declare_is_not_a_field():
    class Labelled(model(sku="")):
        @pydantic.computed_field
        def label(self) -> str:
            return "line"

    assert dropped(Labelled, {"sku": "tea", "label": "line"}) == []
    for layouts in layouts_of(LINE), layouts_from(field_lists(LINE)):
        assert dropped(LINE, {"sku": "tea", "units": 2, "label": "from a serializer"}, layouts) == []


def test_an_extra_field_only_counts_if_it_was_declared():
    class Line(model(sku="", units=1), extra="allow"): ...

    assert dropped(Line, STORED) == dropped(Line, STORED, layouts_from([["sku"]])) == []
    assert dropped(Line, STORED, layouts_from([["sku", "count"]])) == ["count"]


@pytest.mark.parametrize("former", [("count",), ["count"], "count"])
def test_every_kind_of_class_can_list_its_former_fields(former):
    class Model(pydantic.BaseModel):
        __former_fields__ = former
        sku: str

    class Child(Model): ...

    @dataclasses.dataclass(slots=True)
    class Data:
        __former_fields__ = former
        sku: str

    class Struct(msgspec.Struct):
        __former_fields__ = former
        sku: str

    class Array(msgspec.Struct, array_like=True):
        __former_fields__ = former
        sku: str

    class Dict(TypedDict):
        __former_fields__ = former
        sku: str

    class Tuple(NamedTuple):
        __former_fields__ = former
        sku: str

    for cls in Model, Child, Data, Struct, Dict:
        assert dropped(cls, STORED | {"co": 1}) == ["co"]
        plan_of(cls).decode_stored(msgspec.msgpack.encode(STORED))
    for cls in Array, Tuple:
        assert dropped_from(named_tuple("sku count note")("tea", "5", "gift"), cls) == ["note"]


def test_the_error_names_a_setting_that_keeps_the_earlier_ones(monkeypatch, caplog):
    class Page[K, V](pydantic.BaseModel):
        key: K
        value: V

    data = msgspec.msgpack.encode({"first": 1, "second": 2})
    for key in "first", "second":
        with pytest.raises(ChangedType, match=re.escape(f'`__former_fields__ = ("{key}",)`')) as raised:
            check_fields(Page[int, str], data, [])
        monkeypatch.setenv(*str(raised.value).rpartition(" ")[2].split("="))
    check_fields(Page[int, str], data, [])
    assert "RPCFW_FORMER_FIELDS drops the stored values of Page.second" in caplog.text
    assert not is_former(LINE, "first")


def test_the_error_for_a_named_tuple_does_not_offer_to_drop_the_field():
    layouts = layouts_of(named_tuple("payer note"))
    with pytest.raises(ChangedType, match=r"Transfer has no field 'note'.*a version that has the field$"):
        check_fields(named_tuple("payer"), msgspec.msgpack.encode(["ada", "rent"]), layouts)


def test_field_lists_cover_every_class_with_fields():
    assert field_lists(dict[str, roles("a")]) == []
    assert field_lists(list[Cat | Dog]) == [["kind", "units"], ["count", "kind"]]


@pytest.mark.parametrize("new_class", [model, dataclass, struct, array])
def test_a_class_that_has_lost_its_only_field_is_checked_too(new_class):
    old = new_class(count=1)
    assert dropped_from(old(count=5), new_class()) == ["count"]
    assert dropped_from(old(), new_class()) == []


def test_a_dict_that_becomes_a_class_does_not_lose_its_other_keys():
    old = dataclasses.make_dataclass("Order", [("line", dict[str, int])])
    new = dataclasses.make_dataclass("Order", [("line", dataclass(count=1))])
    assert dropped_from(old({"count": 2, "price": 3}), new) == ["price"]


def test_the_default_of_a_field_is_that_of_its_own_class():
    def invoice(line):
        return dataclasses.make_dataclass("Invoice", [("count", int), ("unit", str), ("line", line)])

    line = dataclass(count=1, unit="kg")
    assert dropped_from(invoice(line)(1, "t", line(2)), invoice(dataclass(count=1))) == []


def test_a_default_that_identifies_the_member_of_a_union_is_not_dropped():
    deposit, withdrawal = (pydantic.create_model(name, cents=int) for name in ("Deposit", "Withdrawal"))
    with_fee = pydantic.create_model("Withdrawal", cents=int, fee=(int, 0))
    data = msgspec.msgpack.encode({"cents": 5, "fee": 0})
    assert [*dropped_fields(deposit | withdrawal, data, layouts_of(deposit | with_fee))] == [(deposit, "fee")]


def test_a_named_member_of_a_union_is_not_read_as_a_class_with_defaults():
    card, gift = model(cents=0), pydantic.create_model("Gift", cents=(int, 0))
    data = bytes(joined(plan_of(card | gift, reveal=True, stored=True).encode(card(cents=500))))
    assert dropped(card | gift, data, layouts_of(card | gift)) == []
    with pytest.raises(ChangedType, match="run a version that has the union"):
        dropped(card, data, layouts_of(card | gift))


class Extras(pydantic.BaseModel, extra="allow"):
    source: str


class Totals(pydantic.BaseModel):
    source: str

    @pydantic.computed_field
    def id(self) -> int:
        return 1


@pytest.mark.parametrize("meta", [Extras, Totals])
def test_an_extra_or_computed_field_may_have_the_name_of_another_class_s_field(meta):
    order = pydantic.create_model("Order", id=int, meta=meta)
    stored = {"id": 1, "meta": {"source": "web", "id": 2}}
    assert dropped(order, stored, layouts_of(order)) == []
    assert dropped(order, stored, layouts_from(field_lists(order))) == []


def test_layouts_differ_if_the_same_classes_are_used_in_other_places():
    card, gift = (dataclasses.make_dataclass(name, [(name.lower(), int)]) for name in ("Card", "Gift"))
    assert layouts_of(card, gift, card) == layouts_of(card, gift, card) != layouts_of(card, gift, gift)
    first, swapped = (
        dataclasses.make_dataclass("Order", [(one, card), (other, gift)]) for one, other in ("ab", "ba")
    )
    assert layouts_of(first) != layouts_of(swapped)
