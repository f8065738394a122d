"""A snapshot equals its original, and does not change with it."""

import collections
import copy
import dataclasses
import errno
import json
import types
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import rpcfw
from rpcfw._core.snapshot import copier_of, copy_carefully, copy_error, snapshot


@dataclasses.dataclass
class Box:
    value: Any


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    value: Any


class Packed(msgspec.Struct, frozen=True):
    value: Any


class Pair(NamedTuple):
    value: Any


class Model(pydantic.BaseModel, extra="allow"):
    value: Any = None


class Names(list):
    pass


WRAPPERS = [
    Box,
    Frozen,
    Packed,
    Pair,
    pydantic.RootModel,
    lambda value: Model(value=value),
    lambda value: Model(other=value),
    lambda value: [1, value],
    lambda value: (value,),
    lambda value: {"a": value},
    lambda value: Names([value]),
    lambda value: collections.deque([value], 3),
    lambda value: collections.OrderedDict(a=value),
    lambda value: collections.defaultdict(list, a=value),
    lambda value: types.MappingProxyType({"a": value}),
]
LEAVES = [[1], {1}, {1: 2}, bytearray(b"a"), collections.Counter("a"), np.ones(2)]


@settings(derandomize=True, deadline=None)
@given(st.lists(st.sampled_from(WRAPPERS), max_size=4), st.sampled_from(LEAVES))
@pytest.mark.parametrize("is_careful", [True, False], ids=["careful", "fast"])
def test_a_copy_keeps_its_classes_and_values(is_careful, wrappers, leaf):
    value = leaf = copy.copy(leaf)
    for wrap in wrappers:
        value = wrap(value)
    before = repr(value)
    copied = copy_carefully(copier_of(Any), [], value) if is_careful else snapshot(value)
    if isinstance(leaf, np.ndarray):
        leaf.fill(0)
    else:
        leaf.clear()
    assert repr(copied) == before != repr(value)


def test_a_copy_has_its_own_set_fields():
    copied = snapshot(original := Model(), Model)
    original.value = 1
    assert (copied.value, copied.model_fields_set) == (None, set())


def test_a_field_that_is_not_sent_is_not_copied():
    summary = dataclasses.make_dataclass("Summary", [("tags", list[str])])
    player = dataclasses.make_dataclass("Player", ["tags", "world"])([], [])
    copied = snapshot(player, summary)
    assert (copied.tags is player.tags, copied.world is player.world) == (False, True)


def test_a_circular_value_is_left_to_the_encoder():
    items = []
    items.append(Box(items))
    assert snapshot(items)[0].value is items


@pytest.mark.parametrize(
    "error",
    [
        rpcfw.RpcError(rpcfw.Code.ABORTED, "no", {"users": []}),
        FileNotFoundError(errno.ENOENT, "missing", "a.txt"),
        TimeoutError("late"),
        json.JSONDecodeError("bad", "x", 0),
        UnicodeDecodeError("utf-8", b"a", 0, 1, "bad"),
        ExceptionGroup("two", [KeyError(1), ValueError()]),
    ],
)
def test_the_copy_of_an_error_is_equal_and_independent(error):
    error.add_note("first")
    copied = copy_error(error)
    assert (type(copied), str(copied), vars(copied)) == (type(error), str(error), vars(error))
    copied.add_note("second")
    assert error.__notes__ == ["first"]


@pytest.mark.parametrize("wrap", WRAPPERS, ids=range(len(WRAPPERS)))
def test_a_cycle_is_found_long_before_the_recursion_limit(wrap):
    """Near the limit, any finalizer that the garbage collector runs would fail."""

    class Probe:
        def __deepcopy__(self, memo):
            visits.append(1)
            return self

    rpcfw.register_type(Probe, int, encode=id, decode=lambda _: Probe())
    visits, items = [], [Probe()]
    items.append(wrap(items))
    snapshot(items)
    assert len(visits) < 100
