"""The copy of a served object that `offload="process"` methods run on."""

from __future__ import annotations

import dataclasses
import random
import threading
from typing import Any

import pytest

from rpcfw._server.object_copy import ObjectCopy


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
    assert "its attribute session cannot be pickled" in caplog.text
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
    assert state.attributes["weights"] is None
    assert not caplog.records
