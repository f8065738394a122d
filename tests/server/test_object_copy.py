"""The copy of a served object that `offload="process"` methods run on."""

from __future__ import annotations

import cmath
import collections
import dataclasses
import functools
import math
import mmap
import random
import re
import sqlite3
import threading
import types
from typing import Any, NamedTuple

import numpy as np
import pytest

import rpcfw
from rpcfw._server.processes import attribute_digests, process_calls
from rpcfw._server.processes.object_copy import ObjectCopy, PoolState
from rpcfw._server.processes.recreated_attributes import MissingAttributes


def copied(served: object) -> Any:
    return ObjectCopy.of(served).restore()


class Session:
    """Cannot be pickled, like a native model or a connection."""

    def __init__(self, model: str) -> None:
        self.model = model
        self.handle = threading.local()


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    model: str = "tiny"


class Locked:
    __slots__ = ("lock", "model")

    def __init__(self, model: str) -> None:
        self.model, self.lock = model, threading.Lock()


class Loaded:
    def __init__(self, model: str = "tiny", threshold: float = 0.5) -> None:
        self.session, self.threshold = Session(model), threshold
        self.random = random.Random()


class Reloaded(Loaded):
    def __getstate__(self) -> str:
        return self.session.model

    def __setstate__(self, model: str) -> None:
        self.session = Session(model)


class Sampler:
    def __init__(self, seed: int | None = None) -> None:
        self.seed, self.random = seed, random.Random(seed)


class Parameterless:
    def __init__(self) -> None:
        self.model = "tiny"
        self.session = Session("tiny")
        self.database: Session | None = None
        self.random = random.Random()
        self.weights = bytes(2 << 20)


@pytest.mark.parametrize("kind", [Frozen, Locked])
def test_the_copy_has_the_arguments_of_the_served_object(kind: Any) -> None:
    assert copied(kind("large")).model == "large"


def test_a_lock_is_replaced_with_a_new_one() -> None:
    served = Locked("large")
    with served.lock:
        assert not copied(served).lock.locked()


def test_a_default_instance_rebuilds_attributes_that_cannot_be_pickled() -> None:
    assert copied(Loaded()).session.model == "tiny"


@pytest.mark.parametrize("arguments", [("large", 0.5), ("tiny", 0.9)])
def test_a_configured_instance_never_uses_a_default_attribute(
    arguments: tuple[str, float], caplog: pytest.LogCaptureFixture
) -> None:
    copy = copied(Loaded(*arguments))
    assert not caplog.text  # the methods in the pool may never use it
    assert copy.threshold == arguments[1]
    with pytest.raises(TypeError, match=r"Loaded\.session cannot be pickled.*__getstate__"):
        _ = copy.session.model


@pytest.mark.parametrize("seed", [None, 7])
def test_processes_draw_the_same_random_numbers_only_with_a_seed(seed: int | None) -> None:
    state = ObjectCopy.of(Sampler(seed))
    assert (state.restore().random.getstate() == state.restore().random.getstate()) is (seed is not None)


def test_getstate_and_setstate_recreate_such_an_attribute() -> None:
    assert copied(Reloaded("large")).session.model == "large"


def test_attributes_that_were_set_after_construction_are_copied() -> None:
    served = Parameterless()
    served.model, served.database = "large", Session("orders")
    copy = copied(served)
    assert copy.model == "large"
    with pytest.raises(TypeError, match=r"Parameterless\.database cannot be pickled"):
        bool(copy.database)


def test_a_constructor_without_parameters_runs_in_each_process(caplog: pytest.LogCaptureFixture) -> None:
    state = ObjectCopy.of(Parameterless())
    first, second = state.restore(), state.restore()
    assert first.random.getstate() != second.random.getstate()
    assert (first.session.model, len(first.weights)) == ("tiny", 2 << 20)
    assert state.captured.attributes["weights"] is None
    assert not caplog.records


@dataclasses.dataclass
class Layer:
    weights: Any = dataclasses.field(compare=False)
    extra: Any = None


LAYERS = {
    "small": lambda: Layer([0.0]),
    "large": lambda: Layer(np.zeros(200_000)),
    "large, column-major": lambda: Layer(np.zeros(200_000), np.zeros((500, 500), order="F")),
    "random": lambda: Layer([random.Random().random()]),
    "large, random": lambda: Layer(np.random.default_rng().random(200_000)),
    "with a generator": lambda: Layer([0.0], np.random.default_rng()),
    "large, with a generator": lambda: Layer(np.zeros(200_000), np.random.default_rng()),
    "unpicklable": lambda: Layer([0.0], Session("tiny")),
    "large, unpicklable": lambda: Layer(np.zeros(200_000), lambda: 1),
}


class Network:
    create: Any = None
    scale = 1

    def __init__(self) -> None:
        self.layer = type(self).create()


class ConfigurableNetwork(Network):
    def __init__(self, name: str = "") -> None:
        super().__init__()


class CustomNetwork(Network):
    def __getstate__(self) -> object:
        return vars(self)


def restored(snapshot: PoolState) -> Any:
    try:
        return snapshot.copy().restore()
    except MissingAttributes as error:
        return snapshot.copy(error.args).restore()


@pytest.mark.slow_cases
@pytest.mark.parametrize("change", ["none", "in place", "assigned", "assigned before serving"])
@pytest.mark.parametrize("layer", LAYERS)
@pytest.mark.parametrize("kind", [Network, ConfigurableNetwork])
def test_a_copy_has_the_served_state_or_reports_the_difference(kind, layer, change, monkeypatch, caplog):
    monkeypatch.setattr(Network, "create", LAYERS[layer])
    snapshot = PoolState(served := kind())
    snapshot.before_lifespan()
    if change.startswith("assigned"):
        served.layer = LAYERS[layer]()
    if change != "none":
        served.layer.weights[-1] = 7.0
    copy = restored(PoolState(served) if change == "assigned before serving" else snapshot)
    is_untouched = change in ("none", "assigned before serving")
    if "unpicklable" in layer:
        assert copy.layer.weights[-1] == 0.0
        assert "Network.layer may differ" in caplog.text
    elif "random" in layer and kind is Network and is_untouched:
        assert copy.layer.weights[-1] != served.layer.weights[-1]
        assert "Network.layer may differ" in caplog.text
    else:
        assert copy.layer.weights[-1] == served.layer.weights[-1]
        assert "differ" not in caplog.text
        shares_seed = "generator" in layer and kind is Network and change != "none"
        assert ("same random numbers" in caplog.text) is shares_seed


class Linked:
    def __init__(self) -> None:
        self.scratch, self.layer = random.Random().random(), Layer([0.0])
        self.operations = {"read": self.read}
        self.cached = functools.cache(self.layer.weights.__getitem__)

    def read(self) -> float:
        return self.scratch


@pytest.mark.parametrize("has_lifespan", [False, True])
def test_a_recreated_attribute_refers_to_the_copy_or_is_reported(has_lifespan, caplog):
    snapshot = PoolState(served := Linked())
    if has_lifespan:
        snapshot.before_lifespan()
    served.layer.weights[0] = 7.0
    copy = restored(snapshot)
    assert copy.operations["read"].__self__ is copy
    assert copy.read() != served.read()
    assert "Linked.cached may differ" in caplog.text


def test_an_opaque_attribute_is_reported_if_a_lifespan_could_have_filled_it(monkeypatch, caplog):
    (database := sqlite3.connect(":memory:")).close()
    monkeypatch.setattr(Network, "create", lambda: database)
    restored(PoolState(Network()))
    assert not caplog.text
    (snapshot := PoolState(Network())).before_lifespan()
    restored(snapshot)
    assert "Network.layer may differ" in caplog.text


def test_an_attribute_that_is_too_deep_to_compare_is_reported(monkeypatch, caplog):
    chain = functools.reduce(Layer, range(100_000), None)
    monkeypatch.setattr(Network, "create", lambda: chain)
    restored(PoolState(Network()))
    assert "Network.layer may differ" in caplog.text


def test_a_nested_generator_without_a_seed_differs_between_processes(monkeypatch):
    monkeypatch.setattr(Network, "create", LAYERS["with a generator"])
    snapshot = PoolState(Network())
    assert restored(snapshot).layer.extra.random() != restored(snapshot).layer.extra.random()


def test_a_deleted_attribute_is_not_recreated():
    served = Parameterless()
    del served.model
    assert not hasattr(copied(served), "model")


def test_a_class_attribute_that_only_the_server_has_changed_is_reported(monkeypatch, caplog):
    monkeypatch.setattr(Network, "create", LAYERS["small"])
    with monkeypatch.context() as server:
        server.setattr(Network, "scale", 2)
        state = ObjectCopy.of(Network())
    state.restore()
    assert "Network.scale may differ" in caplog.text


class Hooked(Network):
    @rpcfw.on_process_start
    def load(self) -> None: ...


def test_a_start_hook_silences_the_warnings_about_attributes_that_differ(monkeypatch, caplog):
    monkeypatch.setattr(Network, "create", LAYERS["random"])
    with monkeypatch.context() as server:
        server.setattr(Network, "scale", 2)
        state = ObjectCopy.of(Hooked())
    state.restore()
    assert not caplog.text


def test_the_order_of_a_set_is_not_a_difference(monkeypatch, caplog):
    monkeypatch.setattr(Network, "create", LAYERS["small"])
    monkeypatch.setattr(Network, "scale", [{0, 8}])
    state = ObjectCopy.of(Network())
    monkeypatch.setattr(Network, "scale", [{8, 0}])
    state.restore()
    assert not caplog.text


@pytest.mark.parametrize("owner", ["class", "instance"])
def test_a_mapped_file_that_is_not_copied_is_not_read(owner, monkeypatch, tmp_path):
    reads, served = [], Reloaded()
    table = np.memmap(tmp_path / "table", mode="w+", shape=2 << 20)
    monkeypatch.setattr(np.memmap, "__reduce_ex__", lambda *_: reads.append(1))
    monkeypatch.setattr(Reloaded if owner == "class" else served, "table", [table], raising=False)
    (snapshot := PoolState(served)).before_lifespan()
    restored(snapshot)
    assert not reads


def test_an_array_in_shared_memory_stays_shared(monkeypatch):
    memory = mmap.mmap(-1, 2 << 20)
    monkeypatch.setattr(Network, "create", lambda: np.frombuffer(memory, np.uint8)[1:])
    (snapshot := PoolState(Network())).take()
    memory[1] = 1
    copy = restored(snapshot)
    memory[1] = 2
    assert copy.layer[0] == 2


def test_a_closure_with_other_content_is_reported(monkeypatch, caplog):
    def predictor(weights):
        def predict(depth):
            return predict(depth - 1) if depth else weights

        return predict

    monkeypatch.setattr(Network, "create", lambda: predictor([0.0]))
    copied(served := Network())
    assert not caplog.text
    served.layer = predictor([7.0])
    copied(served)
    assert "Network.layer may differ" in caplog.text


@pytest.mark.parametrize("wrap", [types.MappingProxyType, lambda rates: lambda rates=rates: rates])
def test_a_mapping_proxy_or_default_argument_with_other_content_is_reported(wrap, monkeypatch, caplog):
    monkeypatch.setattr(Network, "create", lambda: wrap({"tax": 0}))
    copied(served := Network())
    assert not caplog.text
    served.layer = wrap({"tax": 7})
    copied(served)
    assert "Network.layer may differ" in caplog.text


def test_an_array_that_replaces_a_mapped_one_is_copied(monkeypatch):
    monkeypatch.setattr(Network, "create", lambda: np.frombuffer(mmap.mmap(-1, 2 << 20)))
    snapshot = PoolState(served := Network())
    served.layer = np.ones(200_000)
    assert restored(snapshot).layer[0] == 1


def test_a_graph_is_compared_without_following_every_path(monkeypatch):
    def digest(names):
        nodes = [Session(name) for name in names]
        for node in nodes:
            vars(node)["neighbours"] = set(nodes)
        return attribute_digests.digest_of(set(nodes))

    printed = []
    monkeypatch.setattr(Session, "__repr__", lambda self: printed.append(self) or "")
    assert digest("abcd") == digest("dcba") != digest("abce")
    assert not printed


def test_a_shared_set_is_read_once():
    numbers = set(range(500))
    assert attribute_digests.digest_of([numbers] * 100).size < 2 * attribute_digests.digest_of(numbers).size


class Entry(NamedTuple):
    number: int


@pytest.mark.parametrize("kind", [dict, functools.partial(collections.defaultdict, int)])
@pytest.mark.parametrize("row", [int, lambda number: {"ids": [number]}, Layer, Frozen, Entry])
def test_a_table_is_compared_without_a_python_call_for_each_item(kind, row, monkeypatch):
    visits, visit = [], attribute_digests._DigestPickler.persistent_id
    monkeypatch.setattr(
        attribute_digests._DigestPickler, "persistent_id", lambda *a: visits.append(1) or visit(*a)
    )
    first, second = (kind({str(number): row(number) for number in range(2000)}) for _ in range(2))
    assert attribute_digests.digest_of(first) == attribute_digests.digest_of(second)
    second["777"] = row(0)
    assert attribute_digests.digest_of(first) != attribute_digests.digest_of(second)
    assert len(visits) < 200


def test_a_table_may_contain_sets_or_itself():
    first, second = ([*range(2000), last] for last in ({0, 8}, {8, 0}))
    assert attribute_digests.digest_of(first) == attribute_digests.digest_of(second)
    first[0], second[0] = first, second
    assert attribute_digests.digest_of(first) == attribute_digests.digest_of(second)


def test_a_requested_attribute_needs_only_one_more_instance(monkeypatch):
    instances = []
    monkeypatch.setattr(Network, "create", lambda: instances.append(1) or np.zeros(200_000))
    (served := Network()).layer[0] = 7
    assert PoolState(served).copy(["layer"]).restore().layer[0] == 7
    assert len(instances) == 2


@pytest.mark.parametrize("has_lifespan", [False, True])
def test_loading_continues_after_an_abandoned_call_with_the_same_instance(has_lifespan, monkeypatch):
    monkeypatch.setattr(process_calls, "_restored", {})
    monkeypatch.setattr(Network, "create", [np.zeros(200_000), np.zeros(200_000)].pop)  # a third call fails
    snapshot, where = PoolState(served := Network()), process_calls._CallTarget(-1, "", "")
    if has_lifespan:
        snapshot.before_lifespan()
    served.layer[0] = 7
    process_calls._restore(where._replace(copy=snapshot.copy()))
    request: Any = process_calls._restore(where)
    assert process_calls._restore(where._replace(copy=snapshot.copy(request.needs))) is None
    assert process_calls._restored[-1].layer[0] == 7


class Buffered:
    def __init__(self) -> None:
        self.weights, self.operations = b"", [self.reset]
        self.reset()

    def reset(self) -> None:
        self.buffer = np.zeros(4)
        self.head = self.buffer[:2]


@pytest.mark.parametrize("size", [1, 2 << 20])
def test_attributes_that_equal_those_of_the_constructor_stay_linked(size):
    (snapshot := PoolState(served := Buffered())).before_lifespan()
    served.reset()
    served.weights = bytes(size)
    copy = restored(snapshot)
    assert copy.head.base is copy.buffer
    assert copy.operations[0].__self__ is copy
    assert len(copy.weights) == size


@pytest.mark.parametrize("count", [1, 2000])
def test_classes_with_the_same_name_are_compared_by_module(count):
    def digest(module):
        return attribute_digests.digest_of([type("Model", (), {"__module__": module})()] * count)

    assert digest("v1") != digest("v2")
    assert digest("__main__") == digest("__mp_main__")


def test_another_slice_of_a_mapped_file_is_reported(monkeypatch, tmp_path, caplog):
    table = np.memmap(tmp_path / "table", mode="w+", shape=(2, 2 << 20))
    monkeypatch.setattr(Network, "create", lambda: table[0])
    copied(served := Network())
    assert not caplog.text
    served.layer = table[1]
    copied(served)
    assert "Network.layer may differ" in caplog.text


@pytest.mark.parametrize(
    "pair",
    [
        (math.sqrt, cmath.sqrt),
        (set(), frozenset()),
        ({0.5}, frozenset({0.5})),
        ([re.compile("a")] * 2000, [re.compile("b")] * 2000),
    ],
)
def test_similar_values_have_different_digests(pair):
    assert len({*map(attribute_digests.digest_of, pair)}) == 2


class Prepared(Buffered):
    def __init__(self, path: str) -> None:
        super().__init__()

    @rpcfw.on_process_start
    def load(self) -> None: ...


def test_an_attribute_that_misses_the_start_hook_is_reported(caplog):
    copied(Prepared("model"))
    assert [message.split()[0] for message in caplog.messages] == ["Prepared.operations"]
