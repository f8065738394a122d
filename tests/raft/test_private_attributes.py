"""The private attributes of pydantic models survive a snapshot, and never prevent one."""

import asyncio
import collections
import dataclasses
import datetime
import decimal
import functools
import random
import re
import threading
import zoneinfo
from pathlib import Path
from typing import Any
from unittest import mock

import pydantic
import pytest

import rpcfw
from rpcfw import raft
from rpcfw._core.interface.dependencies import warn_once
from rpcfw.raft.services.corrections import Comparison
from rpcfw.raft.services.private_attributes import saving
from rpcfw.raft.services.private_attributes.declarations import private_layouts
from tests.raft.test_replicated_deploys import simulated
from tests.raft.test_replicated_state import machine_of

NOON = datetime.datetime(2030, 1, 1, 12, tzinfo=zoneinfo.ZoneInfo("Europe/Paris"))


@pytest.fixture(autouse=True)
def repeat_warnings():
    warn_once.cache_clear()


class Item(pydantic.BaseModel):
    name: str = ""
    _uses: int = 0
    _basket: Any = None


class Basket(pydantic.BaseModel):
    items: list[Item] = []
    _by_name: dict[str, Item]
    _first: Item | None

    def model_post_init(self, context):
        self._by_name = {item.name: item for item in self.items}
        self._first = next(iter(self.items), None)


def used(name, uses):
    item = Item(name=name)
    item._uses = uses
    return item


def holder(declared, default=..., **config):
    body = {"__annotations__": {"_value": declared} if declared else {}, "__module__": __name__}
    return type("Holder", (pydantic.BaseModel,), body | {"_value": pydantic.PrivateAttr(default)}, **config)


def restarted(value, cls=None):
    """Return a value as it is after two snapshots, of which the second is taken from the restored state."""
    saved, loaded = (machine_of(items=list[each]) for each in (type(value), cls or type(value)))
    saved.instance.items.append(value)
    loaded.load(saved.save())
    loaded.load(loaded.save())
    return loaded.instance.items[0]


@pytest.mark.parametrize("default", [None, ...], ids=["default", "no default"])
@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (int, 3),
        (None, "text"),
        (decimal.Decimal, decimal.Decimal("1.50")),
        (datetime.datetime, NOON),
        (list[datetime.datetime], [NOON] * 1000),
        (set[int], {1, 2}),
        (frozenset[tuple[int, str]], frozenset({(1, "a")})),
        (None, {1, 2}),
        (None, {"a": (1, 2)}),
        (None, collections.Counter("aab")),
        (None, collections.defaultdict(list, a=[1])),
        (collections.deque[int], collections.deque([1], maxlen=3)),
        (Path, Path("a/b")),
        (pydantic.SecretStr, pydantic.SecretStr("secret")),
        (Item | None, used("tea", 2)),
        (dict[str, Item], {"tea": used("tea", 2)}),
    ],
    ids=lambda each: str(each)[:30],
)
def test_a_private_attribute_survives(declared, value, default, caplog):
    model = holder(declared, default)()
    model._value = value
    restored = restarted(model)._value
    assert (restored, repr(restored)) == (value, repr(value))
    assert not caplog.text


def test_private_attributes_keep_sharing_objects_with_the_state():
    basket = Basket(items=[used("tea", 1), used("rum", 2)])
    for item in basket.items:
        item._basket = basket
    restored = restarted(basket)
    assert [item._uses for item in restored.items] == [1, 2]
    assert all(item._basket is restored and restored._by_name[item.name] is item for item in restored.items)
    assert restored._first is restored.items[0]


def test_an_outdated_derived_attribute_does_not_change_the_state():
    basket = Basket(items=[used("tea", 1), used("rum", 2)])
    del basket.items[0]
    restored = restarted(basket)
    assert (restored.items, restored._first) == ([used("rum", 2)], used("tea", 1))
    assert restored._by_name["tea"] is restored._first


def test_a_frozen_model_in_two_places_stays_one_object():
    cls = holder(int, 0, frozen=True)
    machine = machine_of(items=list[cls])
    machine.instance.items += [cls()] * 2
    machine.load(machine.save())
    machine.instance.items[0]._value = 1
    assert machine.instance.items[1]._value == 1


def test_a_derived_attribute_is_derived_again_and_not_stored(caplog):
    class Rule(pydantic.BaseModel):
        pattern: str
        _compiled: re.Pattern[str]
        _words: list[str]
        _lock: Any = pydantic.PrivateAttr(default_factory=threading.Lock)

        def model_post_init(self, context):
            re.purge()
            self._compiled = re.compile(self.pattern)
            self._words = [self.pattern.upper()]

    machine = machine_of(rules=list[Rule])
    machine.instance.rules.append(Rule(pattern="te+a"))
    machine.load(state := machine.save())
    assert machine.instance.rules[0]._compiled.match("teea")
    assert b"TE+A" not in state
    assert not caplog.text


def test_a_value_that_cannot_be_stored_is_omitted_with_a_warning(caplog):
    for value in random.Random(1), 2**70, [object()], [Item()]:
        model = holder(None, None)()
        model._value = value
        assert restarted(model)._value is None
    assert caplog.text.count("a snapshot cannot store Holder._value") == 1


@pytest.mark.parametrize("value", [3, {1}])
def test_a_private_attribute_can_be_removed(value, caplog):
    model = holder(type(value))()
    model._value = value
    assert restarted(model, meter()).model_dump() == {}
    assert "the stored values of Meter._value are discarded" in caplog.text


def stored(declared, value):
    model = holder(declared, None)()
    model._value = value
    return model


@pytest.mark.parametrize(
    ("old", "value", "new", "expected"),
    [
        (list, [1], set, {1}),
        (collections.deque[int], collections.deque([1]), list[int], [1]),
        (list[str], ["a/b"], list[Path], [Path("a/b")]),
        (set[int], {1}, Any, {1}),
        (datetime.datetime, NOON, datetime.datetime | None, NOON),
        (Item, used("tea", 2), Item | None, used("tea", 2)),
    ],
    ids=lambda each: str(each)[:20],
)
def test_a_stored_value_is_converted_to_a_new_annotation(old, value, new, expected, caplog):
    assert repr(restored := restarted(stored(old, value), holder(new, None))._value) == repr(expected)
    assert restored == expected
    assert not caplog.text


@pytest.mark.parametrize(("declared", "value"), [(list[str], ["tea"]), (Item, Item())])
def test_a_stored_value_that_does_not_fit_a_new_annotation_is_not_loaded(declared, value, caplog):
    model = stored(declared, value)
    with pytest.raises(ValueError, match=r"Holder\._value.*restore the annotation.*remove the attribute"):
        restarted(model, holder(int, 7))
    assert restarted(model, holder(declared, None))._value == value
    assert not hasattr(restarted(model, meter()), "_value")
    assert "the stored values of Meter._value are discarded" in caplog.text


def test_a_new_required_field_inside_a_private_attribute_is_not_loaded():
    required = pydantic.create_model("Item", name=(str, ""), at=(int, ...))
    with pytest.raises(ValueError, match=r"(?s)Holder\._value.*\bat\b.*restore the annotation"):
        restarted(stored(list[Item], [Item()]), holder(list[required], []))


def test_a_value_that_has_never_fitted_its_annotation_is_restored_exactly():
    assert restarted(stored(list[int], {1}))._value == {1}


def test_an_annotation_need_not_be_resolvable():
    assert restarted(stored("OnlyForTypeCheckers", 3))._value == 3


def test_one_value_that_cannot_be_stored_does_not_affect_the_others(caplog):
    cls = holder(None, None)
    machine = machine_of(items=list[cls])
    held = [1, None, {2}, [NOON] * 1000, [NOON] * 1000, random.Random(1)]
    for value in held:
        machine.instance.items.append(model := cls())
        model._value = value
    machine.load(machine.save())
    assert repr([each._value for each in machine.instance.items]) == repr([*held[:-1], None])
    assert "a snapshot cannot store Holder._value" in caplog.text


def test_the_values_of_one_attribute_are_compared_together():
    machine = machine_of(baskets=list[Basket])
    counts = []
    for size in 2, 20:
        machine.instance.baskets = [Basket(items=[used("tea", uses)]) for uses in range(size)]
        with mock.patch.object(saving, "Comparison", wraps=Comparison) as comparison:
            machine.load(machine.save())
        assert [basket._first._uses for basket in machine.instance.baskets] == [*range(size)]
        counts.append(comparison.call_count)
    assert counts[0] == counts[1]


def test_a_cached_property_is_not_stored(caplog):
    class Cart(pydantic.BaseModel):
        name: str
        _uses: int = 0

        @functools.cached_property
        def _label(self):
            return self.name.upper()

    machine = machine_of(carts=list[Cart])
    machine.instance.carts.append(Cart(name="tea"))
    empty = machine.save()
    assert machine.instance.carts[0]._label == "TEA"
    assert machine.save() == empty
    machine.instance.carts[0].name = "rum"
    vars(machine.instance.carts[0]).pop("_label", None)
    assert machine.instance.carts[0]._label == "RUM"
    assert not caplog.text


def meter(*names, former=()):
    body = {"__annotations__": dict.fromkeys(names, int), "__module__": __name__, "__former_fields__": former}
    return type("Meter", (pydantic.BaseModel,), body | dict.fromkeys(names, 0))


@pytest.mark.parametrize("new", ["_count", "hits"])
def test_a_renamed_private_attribute_needs_one_start_with_both_names(new, caplog):
    classes = meter("_hits"), meter("_hits", new), meter(new)
    old, both, renamed = (machine_of(meters=list[cls | int]) for cls in classes)
    old.instance.meters = [1, model := classes[0]()]
    renamed.load(old.save())  # it has no value to lose yet
    model._hits = 5
    with pytest.raises(ValueError, match=f"'_hits' and without '{new}'.*declare the old name again"):
        renamed.load(old.save())
    both.load(old.save())
    assert both.attributes.needs_snapshot
    setattr(both.instance.meters[1], new, both.instance.meters[1]._hits)
    renamed.load(both.save())
    assert getattr(renamed.instance.meters[1], new) == 5
    assert "the stored values of Meter._hits are discarded" in caplog.text


def test_a_field_that_becomes_private_is_copied_and_listed():
    classes = meter("id", "hits"), meter("id", "hits", "_hits"), meter("id", "_hits")
    old, both, renamed = (machine_of(meters=list[cls]) for cls in classes)
    old.instance.meters = [model := classes[0]()]
    renamed.load(old.save())  # it has no value to lose yet
    model.hits = 5
    with pytest.raises(ValueError, match="Meter has no field 'hits'"):
        renamed.load(old.save())
    both.load(old.save())
    both.instance.meters[0]._hits = both.instance.meters[0].hits
    listing = machine_of(meters=list[meter("id", "_hits", former=("hits",))])
    listing.load(both.save())
    assert listing.instance.meters[0]._hits == 5


def test_a_field_can_be_removed_beside_a_new_private_attribute_with_another_name():
    assert restarted(meter("id", "hits")(hits=5), meter("id", "_reads", former=("hits",)))._reads == 0


@pytest.mark.parametrize("private", ["_reads", "_hits"])
def test_a_validator_can_rename_a_field_beside_a_new_private_attribute(private):
    class Renamed(meter("id", "count", private, former=("hits",))):
        @pydantic.model_validator(mode="before")
        @classmethod
        def from_old_name(cls, data):
            return {**data, "count": data["hits"]} if "hits" in data else data

    assert restarted(meter("id", "hits")(hits=5), Renamed).count == 5


def test_a_dataclass_can_have_a_field_named_model_config():
    @dataclasses.dataclass
    class Job:
        model_config: str = "small"

    assert restarted(Job("large"), Job) == Job("large")


def test_a_field_can_be_removed_beside_a_private_attribute_that_derives_it_or_cannot_hold_it():
    class Derived(pydantic.BaseModel):
        __former_fields__ = ("total",)
        cents: int
        _total: int

        def model_post_init(self, context):
            self._total = 2 * self.cents

    model = meter("cents", "total")(cents=2, total=4)
    assert restarted(model, Derived)._total == 4
    noting = gaining("_note", str | None)
    noting.__former_fields__ = ("cents", "total")
    assert restarted(model, noting)._note is None


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [("cents", "balance", "Meter has no field 'cents'"), ("_hits", "_count", "'_hits' and without '_count'")],
)
def test_a_rename_inside_a_private_attribute_is_not_loaded(old, new, error):
    cls = meter("id", old)
    setattr(inner := cls(), old, 5)
    with pytest.raises(ValueError, match=error):
        restarted(stored(cls, inner), holder(meter("id", new), None))


def gaining(name, declared):
    body = {"__annotations__": {name: declared}, "__module__": __name__, name: None}
    return type("Holder", (pydantic.BaseModel,), body)


@pytest.mark.parametrize("new", ["note", "_note"])
@pytest.mark.parametrize(("declared", "value"), [(int, 3), (list[int], [3]), (Item, Item())])
def test_a_private_attribute_can_be_removed_beside_a_new_name_that_cannot_hold_it(
    declared, value, new, caplog
):
    model = stored(declared, value)
    assert getattr(restarted(model, gaining(new, str | None)), new) is None
    assert "the stored values of Holder._value are discarded" in caplog.text
    with pytest.raises(ValueError, match=f"'_value' and without '{new}'"):
        restarted(model, gaining(new, declared | None))


def test_a_shared_object_is_only_lost_to_a_new_name_that_can_hold_it(caplog):
    def load_as(declared):
        classes = holder(Item | None, None), gaining("_note", declared)
        old, new = (machine_of(item=list[Item], holders=list[cls]) for cls in classes)
        old.instance.item.append(Item())
        old.instance.holders.append(model := classes[0]())
        model._value = old.instance.item[0]
        new.load(old.save())

    load_as(str | None)
    assert "the stored values of Holder._value are discarded" in caplog.text
    for declared in Item | None, Any:
        with pytest.raises(ValueError, match="'_value' and without '_note'"):
            load_as(declared)


def test_an_unrelated_field_can_be_added_after_a_private_attribute_is_removed(caplog):
    (model := meter("id", "_total")())._total = 3
    with pytest.raises(ValueError, match="first deploy a version that has neither") as caught:
        restarted(model, meter("id", "count"))
    assert "msgspec.field" not in str(caught.value)
    assert restarted(restarted(model, meter("id")), meter("id", "count")).count == 0
    assert "the stored values of Meter._total are discarded" in caplog.text


def test_a_derived_attribute_can_be_renamed():
    class Renamed(pydantic.BaseModel):
        items: list[Item] = []
        _index: dict[str, Item]
        _head: Item | None

        def model_post_init(self, context):
            self._index = {item.name: item for item in self.items}
            self._head = self.items[0]

    assert restarted(Basket(items=[Item(name="tea")]), Renamed)._head.name == "tea"


def meters(Meter):
    class Meters:
        meter: Meter = Meter()

        async def hit(self) -> None:
            if hasattr(self.meter, "_hits"):
                self.meter._hits += 1

        @raft.reads
        async def view(self) -> int:
            return self.meter._hits

        @raft.reads
        async def fill(self) -> None:
            self.meter._cache = 1

    return raft.replicated(rpcfw.service(Meters))


@simulated(3)
async def test_a_rolling_upgrade_gives_all_members_the_same_new_private_attribute(cluster):
    await cluster.deploy(meters(meter("id")))
    await cluster.call("hit")
    for number in range(3):
        await cluster.deploy(meters(meter("id", "_hits")), number)
        await cluster.call("hit")
    assert await cluster.view() == 3


@simulated(3)
async def test_a_rolling_upgrade_that_changes_a_default_leaves_all_members_the_same_value(cluster):
    class Meter(pydantic.BaseModel):
        _hits: int = 10

    await cluster.deploy(meters(meter("_hits")))
    await cluster.call("view")
    for number in range(3):
        await cluster.deploy(meters(Meter), number)
        await cluster.call("hit")
    assert await cluster.view() == 13


def test_only_a_default_that_could_be_stored_is_described():
    def layouts(default):
        return private_layouts("items", holder(Any, default))

    assert layouts({1, 9}) == layouts({9, 1}) != layouts({1})
    assert layouts(random.Random(1)) == layouts(random.Random(2))


def test_a_new_default_does_not_convert_a_stored_value():
    assert restarted(stored(list[int], {1}), holder(list[int], []))._value == {1}


@simulated(3)
async def test_a_cache_that_a_read_fills_does_not_stop_a_member(cluster):
    await cluster.deploy(service := meters(meter("_hits", "_cache")))
    await cluster.call("fill", at=1)
    for number in range(3):
        await cluster.call("hit")
        await asyncio.sleep(3)
        await cluster.deploy(service, number)
    assert await cluster.view() == 3
    assert not cluster.exits


def test_a_shared_object_stays_shared_or_is_converted_when_its_annotation_changes():
    def cart(declared):
        class Cart(pydantic.BaseModel):
            prices: list[int]
            _seen: declared

        return Cart

    old = cart(list[int])(prices=[1])
    old._seen = old.prices
    widened = restarted(old, cart(list[int] | None))
    assert widened._seen is widened.prices
    assert restarted(old, cart(set[int]))._seen == {1}
    with pytest.raises(ValueError, match=r"Cart\._seen.*restore the annotation"):
        restarted(old, cart(str))


def test_a_model_inside_a_private_attribute_can_lose_one(caplog):
    cls = meter("id", "_hits")
    (inner := cls(id=1))._hits = 5
    assert restarted(stored(cls, inner), holder(meter("id"), None))._value.id == 1
    assert "the stored values of Meter._hits are discarded" in caplog.text


class Folder(pydantic.BaseModel):
    children: list[Folder] = []
    author: Item = Item()
    owner: Item = Item()


def test_the_models_in_a_node_that_is_shared_at_two_depths_keep_their_private_attributes():
    saved, loaded = (machine_of(roots=list[Folder]) for _ in range(2))
    shared = Folder(author=used("ada", 1), owner=used("grace", 2))
    saved.instance.roots += [shared, Folder(children=[shared])]
    loaded.load(saved.save())
    folder = loaded.instance.roots[0]
    assert folder is loaded.instance.roots[1].children[0]
    assert (folder.author._uses, folder.owner._uses) == (1, 2)
