"""A pool process takes the attributes that have changed in the server."""

import os
import random
import subprocess
import sys
import threading
import types
from typing import ClassVar, Final

import numpy as np
import pydantic
import pytest

import rpcfw
from rpcfw._server.processes.object_copy import PoolCopy, PoolState
from rpcfw._server.processes.pickled_attributes import MAX_COMPARED_BYTES
from rpcfw.testing.memory import in_memory
from tests.server.test_object_copy import Locked, Reloaded, Service, Settings, Unloadable

ONE = rpcfw.Limits(processes=1, block_threshold_s=None)
MISSING = object()


@rpcfw.service
class Prices:
    vat: ClassVar[dict[str, int]] = {}
    names: Final[dict[int, str]] = {}
    rounding: ClassVar = {"down": lambda cents: cents // 100}
    dice = random.Random()
    fallback = MISSING
    loaded = "never"

    def __init__(self) -> None:
        self.cents = {"tea": 100}
        self.discount = 0
        self.vat.update(NO=25)
        self.names.update((number, str(number)) for number in range(MAX_COMPARED_BYTES))

    @rpcfw.on_process_start
    def load(self) -> None:
        Prices.loaded = "in the process"

    @rpcfw.in_process
    def total(self) -> int:
        return self.rounding["down"]((self.cents["tea"] - self.discount) * (100 + self.vat["NO"]))

    @rpcfw.in_process
    def others(self) -> tuple[str, bool, int, str]:
        return self.names[7], self.fallback is MISSING, self.dice.randint(1, 1), self.loaded

    @rpcfw.in_process
    def die(self) -> None:

        os._exit(1)


@pytest.mark.slow
async def test_a_call_computes_with_the_current_attributes_of_the_service_and_its_class(monkeypatch):
    async with in_memory(prices := Prices(), limits=ONE, timeout_s=60) as client:
        stub = client.stub(Prices)
        assert await stub.total() == 125
        prices.cents["tea"] = 220
        prices.discount = 20
        assert await stub.total() == 250
        prices.vat["NO"] = 10
        assert await stub.total() == 220
        prices.discount = 0
        with pytest.raises(rpcfw.RpcError, match="terminated"):
            await stub.die()
        assert await stub.total() == 242
        monkeypatch.setattr(Prices, "loaded", "in the server")
        assert await stub.others() == ("7", True, 1, "in the process")


SCRIPT = """
import asyncio, rpcfw

class Sentinel: ...

MISSING = Sentinel()

@rpcfw.service
class Lookup:
    fallback = MISSING

    @rpcfw.in_process
    def is_missing(self) -> bool:
        return self.fallback is MISSING

async def main():
    async with rpcfw.serve(Lookup()) as server, rpcfw.connect(server.endpoint, timeout_s=60) as client:
        print(await client.stub(Lookup).is_missing())

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.slow
def test_a_class_attribute_of_a_script_keeps_its_identity(tmp_path):
    (script := tmp_path / "lookup.py").write_text(SCRIPT)
    assert subprocess.check_output([sys.executable, script], text=True) == "True\n"


def follow(served, hook=None):
    """Copy a service, and return a function that returns the copy as the next call would see it."""
    state = PoolState(served)
    copy = PoolCopy(state.take())
    if hook:
        with copy.running_hooks():
            hook(copy.instance)

    def current():
        copy.update(state.changes())
        return copy.instance

    return current


def test_attributes_are_added_and_deleted():
    current = follow(served := Service(old=1))
    served.new = 2
    del served.old
    assert vars(current()) == {"new": 2}
    served.old = 1
    assert vars(current()) == {"new": 2, "old": 1}


def test_slots_change_too():
    current = follow(served := Locked("tiny"))
    served.model = "large"
    del served.lock
    assert current().model == "large"
    assert not hasattr(current(), "lock")


def test_the_fields_and_private_attributes_of_a_model_change_too():
    current = follow(served := Settings())
    served.name, served._scale = "large", 7
    assert (current().name, current()._scale, current().model_fields_set) == ("large", 7, {"name"})


def test_setstate_does_not_run_again():
    current = follow(served := Reloaded("large"))
    session = current().session
    served.threshold = 0.9
    assert (current().threshold, current().session) == (0.9, session)


def test_a_process_keeps_its_own_values_until_the_server_changes_them():
    current = follow(served := Service(lazy=None, cache={}, requests=0))
    current().lazy = current().cache["key"] = "built"
    served.requests += 1
    assert vars(current()) == {"lazy": "built", "cache": {"key": "built"}, "requests": 1}
    served.lazy = "assigned"
    assert current().lazy == "assigned"


def test_a_new_object_replaces_the_one_that_a_process_has_filled():
    current = follow(served := Service(cache={}))
    current().cache["tea"] = 119
    served.cache = {}
    assert current().cache == {}


def test_a_call_that_arrives_late_does_not_bring_back_older_values():
    state = PoolState(served := Service(tax=19))
    copy = PoolCopy(state.take())
    served.tax = 7
    earlier = state.changes()
    served.tax = 5
    copy.update(state.changes())
    copy.update(earlier)
    assert copy.instance.tax == 5


def test_an_attribute_that_a_hook_assigns_belongs_to_the_process():
    current = follow(served := Service(weights=None), lambda copy: setattr(copy, "weights", [7]))
    served.weights = [1]
    assert current().weights == [7]


class FinalWords(Service):
    words: Final[dict[str, int]]


def test_an_attribute_that_both_a_hook_and_the_server_modify_fails_on_use():
    current = follow(served := Service(words={}), lambda copy: copy.words.update(tea=3))
    assert current().words == {"tea": 3}
    served.words["milk"] = 1
    with pytest.raises(TypeError, match=r"Service\.words .* on_process_start .* `words: Final\[dict\]`"):
        len(current().words)

    current = follow(served := FinalWords(words={}), lambda copy: copy.words.update(tea=3))
    served.words["milk"] = 1
    assert current().words == {"tea": 3}


def test_attributes_still_share_an_object_after_one_of_them_has_changed():
    tier = types.SimpleNamespace()
    current = follow(served := Service(tiers=[tier], default=tier, unrelated=[]))
    unrelated = current().unrelated
    served.tiers.append(served.read)
    assert current().default is current().tiers[0]
    assert current().tiers[1].__self__ is current()
    assert current().unrelated is unrelated


def test_what_a_hook_has_filled_in_survives_a_change_of_an_attribute_that_shares_an_object():
    shared = []
    served = Service(words={"shared": shared}, other=[shared])
    current = follow(served, lambda copy: copy.words.update(tea=3))
    served.other.append(1)
    assert (current().words["tea"], current().other) == (3, [[], 1])


@pytest.mark.parametrize("value", [threading.local(), Unloadable()])
def test_an_attribute_fails_on_use_while_it_cannot_be_copied(value):
    current = follow(served := Service(jobs=[], tax=19))
    served.jobs.append(value)
    served.tax = 7
    assert current().tax == 7
    with pytest.raises(TypeError, match=r"Service\.jobs cannot be pickled"):
        len(current().jobs)
    served.jobs.clear()
    assert current().jobs == []


def test_a_recreated_attribute_fails_on_use_once_the_server_has_replaced_it():
    current = follow(served := Reloaded("tiny"))
    served.session = type(served.session)("large")
    with pytest.raises(TypeError, match=r"Reloaded\.session cannot be pickled.*Final"):
        _ = current().session.model


def test_a_final_attribute_stays_as_the_process_has_created_it():
    current = follow(served := FinalWords(words=None))
    current().words = {"tea": 3}
    served.words = threading.local()
    assert current().words == {"tea": 3}


class Counted:
    pickles = 0

    def __reduce__(self):
        Counted.pickles += 1
        return Counted, ()


def test_an_attribute_that_grows_large_fails_on_use_and_is_not_pickled_again():
    current = follow(served := Service(cache=[Counted()], factor=2))
    served.cache += range(MAX_COMPARED_BYTES)
    with pytest.raises(TypeError, match=r"Service\.cache is larger than 8 KiB.*`cache: Final\[list\]`"):
        len(current().cache)
    pickles = Counted.pickles
    served.factor = 3
    assert current().factor == 3
    assert Counted.pickles == pickles
    served.cache = [1]
    assert current().cache == [1]


def test_an_attribute_that_could_not_be_pickled_at_startup_is_not_pickled_again():
    current = follow(Service(clients=[Counted(), threading.local()]))
    pickles = Counted.pickles
    current()
    assert Counted.pickles == pickles


@pytest.mark.parametrize("create", [str, lambda numbers: bytes(len(numbers)), tuple, frozenset])
def test_a_large_value_that_cannot_change_needs_no_annotation(create):
    value = create([*range(MAX_COMPARED_BYTES)])
    current = follow(served := Service(words=value))
    assert current().words == value
    served.words = create([*range(MAX_COMPARED_BYTES + 1)])
    with pytest.raises(TypeError, match="larger than 8 KiB"):
        len(current().words)
    with pytest.raises(rpcfw.InterfaceError, match="larger than 8 KiB"):
        follow(Service(words=(value, [])))


@rpcfw.service
class Large:
    def __init__(self) -> None:
        self.weights = np.ones(MAX_COMPARED_BYTES)

    @rpcfw.in_process
    def first(self) -> float:
        return float(self.weights[0])


class FinalLarge(Large):
    weights: Final[np.ndarray]


class LargeClass(FinalLarge):
    table: ClassVar = list(range(MAX_COMPARED_BYTES))


@pytest.mark.parametrize(
    ("kind", "line"), [(Large, r"weights: Final\[ndarray\]"), (LargeClass, r"table: Final = \.\.\.")]
)
async def test_a_large_attribute_stops_the_server_from_starting(kind, line):
    with pytest.raises(rpcfw.InterfaceError, match=f"larger than 8 KiB.*`{line}`"):
        await rpcfw.serve(kind()).start()


@pytest.mark.slow
async def test_a_large_attribute_is_copied_if_it_is_final():
    async with in_memory(FinalLarge(), limits=ONE, timeout_s=60) as client:
        assert await client.stub(Large).first() == 1


class Tables(Service):
    table: "Final[list[object]]"
    broken: Final[list[object]]


def test_a_large_attribute_shares_its_objects_and_is_pickled_once():
    unknown = []
    table = [unknown, *range(100_000), Counted()]
    pickles = Counted.pickles
    copy = follow(Tables(unknown=unknown, table=table))()
    assert copy.table[0] is copy.unknown
    assert Counted.pickles == pickles + 1


def test_a_large_attribute_is_copied_beside_those_that_cannot_be():
    table = list(range(100_000))
    copy = follow(Tables(small=Unloadable(), broken=[*table, threading.local()], table=table))()
    assert copy.table == table
    with pytest.raises(TypeError, match=r"Tables\.broken cannot be pickled.*_thread\._local"):
        len(copy.broken)


class Counter(pydantic.BaseModel):
    seen: ClassVar[list[int]] = []


def test_a_simulated_process_leaves_the_class_of_the_server_alone():
    current, seen = follow(Counter()), Counter.seen
    seen.append(1)
    assert current().seen is seen
