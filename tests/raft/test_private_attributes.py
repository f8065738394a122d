"""The private attributes of pydantic models survive a snapshot, and never prevent one."""

import collections
import datetime
import decimal
import random
import re
import threading
import zoneinfo
from pathlib import Path
from typing import Any

import pydantic
import pytest

from tests.raft.test_replicated_state import machine_of

NOON = datetime.datetime(2030, 1, 1, 12, tzinfo=zoneinfo.ZoneInfo("Europe/Paris"))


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
def test_a_private_attribute_can_be_removed(value):
    model = holder(type(value))()
    model._value = value
    assert restarted(model, Item) == Item()
