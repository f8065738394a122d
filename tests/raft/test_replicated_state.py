"""Generated states: snapshots restore them exactly, and their checksums show every change."""

import collections
import copy
import dataclasses
import datetime
import decimal
import enum
import html
import pathlib
import random
import re
import uuid
import zoneinfo
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
import typing_extensions

import rpcfw
from rpcfw import raft
from rpcfw.raft.services import corrections, values
from rpcfw.raft.services.layout import Column
from rpcfw.raft.services.state_machine import ServiceMachine


class Stage(enum.Enum):
    NEW = 1
    SOLD = 2


@dataclasses.dataclass
class Show:
    capacity: int
    left: int = 0
    stage: Stage = Stage.NEW

    def __post_init__(self):
        self.left, self.stage = self.capacity, Stage.NEW


class Price(msgspec.Struct, omit_defaults=True):
    cents: float = 1.5


class Post(pydantic.BaseModel):
    text: Annotated[str, pydantic.AfterValidator(html.escape)]


class Settings(typing_extensions.TypedDict, total=False):
    language: str
    size: int


class User(pydantic.BaseModel, extra="allow"):
    settings: Settings = {}


def configured(number):
    user = User(id=uuid.UUID(int=1))
    user.settings.update(size=number, language="en")
    return user


@dataclasses.dataclass(repr=False)
class Cart:
    owner: int

    def __post_init__(self):
        self.items = []

    def __repr__(self):
        return repr(vars(self))


def filled(number):
    cart = Cart(number)
    cart.items.append(("tea", uuid.UUID(int=1)))
    return cart


class Account(pydantic.BaseModel):
    password: Annotated[
        pydantic.SecretStr, pydantic.AfterValidator(lambda text: type(text)(text.get_secret_value() + "#"))
    ]
    balance: Annotated[decimal.Decimal, pydantic.AfterValidator(lambda value: round(value, 2))]
    last: collections.deque[int] = pydantic.Field(default_factory=lambda: collections.deque(maxlen=2))


def opened(number):
    account = Account(password="a", balance=number)
    account.balance *= decimal.Decimal("1.5")
    return account


def reordered(number):
    recent = collections.OrderedDict(a=number, b=0)
    recent.move_to_end("a")
    return recent


class Watch(pydantic.BaseModel):
    folder: pathlib.Path
    pattern: re.Pattern


def sold(number):
    show = Show(100)
    show.left, show.stage = number, Stage.SOLD
    return show


ZONE = zoneinfo.ZoneInfo("Europe/Berlin")
LEAVES = [
    (int, int),
    (str, str),
    (float, int),
    (
        dict[tuple[int, datetime.time], Show],
        lambda number: {(1, datetime.time(9, tzinfo=ZONE)): sold(number)},
    ),
    (Any, lambda number: {(uuid.UUID(int=number),): 1}),
    (Watch, lambda number: Watch(folder=f"/{number}", pattern="a+")),
    (dict[str, int], reordered),
    (Any, lambda number: datetime.datetime.fromisoformat(f"2027-01-01T01:0{number}+02:00")),
    (Cart, filled),
    (Account, opened),
    (Any, lambda number: {uuid.UUID(int=number): Stage.SOLD}),
    (
        dict[datetime.datetime, Show],
        lambda number: {datetime.datetime(2027, 1, 1, tzinfo=ZONE): sold(number)},
    ),
    (User, configured),
    (Show, sold),
    (Price, lambda number: Price(number + 0.5)),
    (Post, lambda number: Post(text=f"{number} & more")),
    (datetime.datetime, lambda number: datetime.datetime(2027, 1, 1, 9, 0, 0, number, ZONE)),
    (Any, lambda number: {"id": uuid.UUID(int=number), "pair": (1, decimal.Decimal("1.10"))}),
    (dict[str, int], lambda number: collections.Counter(a=number)),
    (dict[str, list[int]], lambda number: collections.defaultdict(list, a=[number])),
]


def generate(rng, depth, leaf):
    """Return a type, and a function that creates a value of it in which one leaf depends on a number."""
    if not depth:
        return LEAVES[leaf]
    inner, make = generate(rng, depth - 1, leaf)
    at = rng.randrange(size := rng.choice((1, 2, 5)))
    record = dataclasses.make_dataclass("Record", [("value", inner)])

    def items(number):
        return [make(number if each == at else 0) for each in range(size)]

    return rng.choice(
        [
            (list[inner], items),
            (list[inner] | None, items),
            (tuple[inner, ...], lambda number: tuple(items(number))),
            (
                dict[uuid.UUID, inner],
                lambda number: {uuid.UUID(int=at): each for at, each in enumerate(items(number))},
            ),
            (record, lambda number: record(make(number))),
        ]
    )


def machine_of(**types):
    async def touch(self) -> None: ...

    cls = type("State", (), {"__annotations__": types, "touch": touch})
    return ServiceMachine(raft.replicated(rpcfw.service(cls)))


def checksums(layout, value, parts, paths=None):
    return [layout.checksum(value, paths or {each.path for each in layout}, at, parts) for at in range(parts)]


@pytest.mark.slow_cases
@pytest.mark.parametrize("case", range(4 * len(LEAVES)))
def test_a_generated_state_is_restored_and_compared(case, monkeypatch):
    rng = random.Random(case)
    monkeypatch.setattr(values, "_PART_BYTES", rng.choice((1, 40, 100_000)))
    monkeypatch.setattr(corrections, "_BULK", rng.choice((1, 1, 1000)))
    declared, make = generate(rng, *divmod(case, len(LEAVES)))
    saved, loaded = (
        machine_of(items=list[list[declared]], index=dict[str, list[declared]]) for _ in range(2)
    )
    saved.instance.items += [make(1)], [make(1)]
    saved.instance.index["last"] = saved.instance.items[1]
    loaded.load(saved.save())
    assert repr(vars(loaded.instance)) == repr(vars(saved.instance))
    assert [each is loaded.instance.index["last"] for each in loaded.instance.items] == [False, True]
    layout, parts = Column("value", declared), rng.choice((1, 3, 16))
    assert checksums(layout, loaded.instance.items[0][0], parts) == checksums(layout, make(1), parts)
    monkeypatch.setattr(Column, "_recent", lambda *_: ())  # the parts alone must cover the value
    assert checksums(layout, make(2), parts) != checksums(layout, make(1), parts)


@dataclasses.dataclass
class Premiere(Show):
    guest: str = ""


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (int, 2**64),
        (Show, Premiere(1)),
        (Any, Show(1)),
        (Show, {"capacity": 1}),
    ],
)
def test_a_snapshot_that_would_change_a_value_is_not_taken(declared, value):
    machine = machine_of(items=list[declared])
    machine.instance.items.append(value)
    with pytest.raises(ValueError, match="items"):
        machine.save()


def test_a_snapshot_does_not_depend_on_the_defaults_of_fields():
    saved = machine_of(items=list[Price])
    loaded = machine_of(items=list[msgspec.defstruct("Price", [("cents", float, 9.5)])])
    saved.instance.items.append(Price())
    loaded.load(saved.save())
    assert loaded.instance.items[0].cents == 1.5


def test_a_removed_attribute_returns_with_its_shared_objects_until_it_expires():
    new, old = machine_of(shows=dict[int, Show], best=list[Show]), machine_of(shows=dict[int, Show])
    new.instance.best.append(new.instance.shows.setdefault(1, Show(5)))
    old.load(new.save())
    old.instance.shows[1].left = 2
    new.load(old.save())
    assert new.instance.best[0] is new.instance.shows[1]
    assert new.instance.best[0].left == 2
    later = old.attributes.clock() + 31 * 86400
    old.attributes.clock = lambda: later
    new.load(old.save())
    assert new.instance.best == []


def test_an_expired_attribute_does_not_join_the_objects_that_it_once_shared():
    types = {"shows": dict[int, Show], "queue": list[Show]}
    first, second, third = machine_of(**types, best=list[Show]), machine_of(**types), machine_of(**types)
    first.instance.shows[1] = show = Show(5)
    first.instance.queue.append(show)
    first.instance.best.append(show)
    second.load(first.save())
    second.instance.queue[0] = Show(7)
    later = second.attributes.clock() + 31 * 86400
    second.attributes.clock = lambda: later
    third.load(second.save())
    assert (third.instance.shows[1].capacity, third.instance.queue[0].capacity) == (5, 7)


def test_a_removed_attribute_does_not_join_the_equal_objects_of_others():
    types = {"tags": dict[int, list[str]], "queue": list[list[str]]}
    first, second, third = machine_of(**types, best=list[list[str]]), machine_of(**types), machine_of(**types)
    first.instance.tags[1] = tags = []
    first.instance.queue.append(tags)
    first.instance.best.append(tags)
    second.load(first.save())
    second.instance.queue[0] = []
    third.load(second.save())
    assert third.instance.queue[0] is not third.instance.tags[1]


class Visitor(pydantic.BaseModel):
    _last: Show | None = None


def test_a_removed_attribute_does_not_reset_a_private_attribute_of_another():
    types = {"shows": dict[int, Show], "visitors": list[Visitor]}
    first, second, third = machine_of(best=list[Show], **types), machine_of(**types), machine_of(**types)
    first.instance.visitors.append(Visitor())
    first.instance.visitors[0]._last = first.instance.shows[1] = Show(1)
    first.instance.best.append(first.instance.shows[1])
    second.load(first.save())
    second.instance.visitors[0]._last = second.instance.shows[2] = Show(2)
    third.load(second.save())
    assert third.instance.visitors[0]._last is third.instance.shows[2]


def shared_chain(depth):
    """Return a machine that has a deeply nested document in two attributes."""
    machine = machine_of(latest=dict[str, Any], history=list[dict[str, Any]])
    chain = []
    for _ in range(depth):
        chain = [chain]
    machine.instance.latest["chain"] = chain
    machine.instance.history.append(machine.instance.latest)
    return machine


def test_the_snapshot_of_a_shared_document_grows_in_proportion_to_its_depth():
    assert len(shared_chain(400).save()) < 3 * len(shared_chain(200).save())


def test_the_end_of_the_deepest_document_stays_shared():
    def end_of(chain):
        while chain:
            (chain,) = chain
        return chain

    saved, loaded = shared_chain(1010), shared_chain(0)
    saved.instance.history.append({"end": end_of(saved.instance.latest["chain"])})
    loaded.load(saved.save())
    assert loaded.instance.history[0] is loaded.instance.latest
    assert loaded.instance.history[1]["end"] is end_of(loaded.instance.latest["chain"])


@pytest.mark.parametrize("depth", [0, 30])
def test_an_object_stays_shared_inside_a_shared_tuple(depth):
    declared, value = list[tuple[str, list[int]]], [("a", [1])] * 2
    for _ in range(depth):
        declared, value = list[declared], [value]
    saved, loaded = (machine_of(pairs=declared) for _ in range(2))
    saved.instance.pairs += value
    loaded.load(saved.save())
    pairs = loaded.instance.pairs
    for _ in range(depth):
        (pairs,) = pairs
    assert pairs[0][1] is pairs[1][1]


def test_items_stay_shared_if_their_shared_container_changes_its_type():
    saved = machine_of(queue=list[Show], batches=list[list[Show]])
    loaded = machine_of(queue=list[Show], batches=list[tuple[Show, ...]])
    saved.instance.queue.append(Show(1))
    saved.instance.batches.append(saved.instance.queue)
    loaded.load(saved.save())
    assert loaded.instance.batches[0][0] is loaded.instance.queue[0]


@dataclasses.dataclass(eq=False)
class Job:
    name: str


def test_a_removed_attribute_does_not_separate_the_shared_objects_of_others():
    types = {"by_id": dict[int, Job], "queue": list[Job]}
    first, second, third = machine_of(**types, legacy=list[int]), machine_of(**types), machine_of(**types)
    first.instance.legacy.append(1)
    second.load(first.save())
    second.instance.queue.append(second.instance.by_id.setdefault(1, Job("print")))
    third.load(second.save())
    assert third.instance.queue[0] is third.instance.by_id[1]


def test_versions_compare_the_fields_that_they_share():
    old, new = Column("shows", list[Show]), Column("shows", list[Premiere])
    paths = {each.path for each in old}
    for parts in 1, 4:
        assert checksums(new, [Premiere(1, guest="Ada")], parts, paths) == checksums(old, [Show(1)], parts)
        assert checksums(new, [Premiere(2)], parts, paths) != checksums(old, [Show(1)], parts)


def test_every_part_covers_the_items_that_recent_arguments_name():
    layout, before = Column("shows", dict[int, float]), dict.fromkeys(range(100), 0)
    after, paths = copy.copy(before) | {0: 0.0, 50: 1.0}, {each.path for each in layout}
    assert layout.checksum(before, paths, 0, 10) == layout.checksum(after, paths, 0, 10)
    assert layout.checksum(before, paths, 0, 10, [50]) != layout.checksum(after, paths, 0, 10, [50])


def test_related_types_have_few_columns():
    declared = int
    for _ in range(12):
        declared = dataclasses.make_dataclass("Node", [(name, declared) for name in "ab"])
    assert len([*Column("root", declared)]) < 100


def test_an_object_that_loading_would_reset_prevents_a_snapshot():
    @dataclasses.dataclass
    class Dice:
        seed: int

        def __post_init__(self):
            self.rng = random.Random(self.seed)

    machine = machine_of(dice=list[Dice], readings=list[float])
    machine.instance.dice.append(Dice(1))
    machine.instance.readings += [float("nan")] * 1000
    assert len(machine.save()) < 10_000
    machine.instance.dice[0].rng.random()
    with pytest.raises(ValueError, match=r"dice\[\]\.rng"):
        machine.save()
