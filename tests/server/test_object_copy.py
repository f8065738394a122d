"""The copy of a served object that `offload="process"` methods run on."""

from __future__ import annotations

import collections
import copy
import dataclasses
import functools
import operator
import random
import sys
import threading
import types
from typing import Any, Final

import numpy as np
import pydantic
import pytest

from rpcfw._server.processes.object_copy import PoolCopy, PoolState
from rpcfw.errors import InterfaceError


def copied(served: object) -> Any:
    return PoolCopy(PoolState(served).take()).instance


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


class Cents:
    def __get__(self, instance, owner):
        return vars(instance)["price"]

    def __set__(self, instance, euros):
        vars(instance)["price"] = euros * 100


class Priced:
    price = Cents()

    def __init__(self) -> None:
        self.price = 2


def test_a_descriptor_does_not_convert_a_stored_value_again():
    assert copied(Priced()).price == 200


class Loaded:
    def __init__(self, model: str = "tiny", threshold: float = 0.5) -> None:
        self.session, self.threshold = Session(model), threshold


class Reloaded(Loaded):
    table: Final[np.memmap]

    def __getstate__(self) -> str:
        return self.session.model

    def __setstate__(self, model: str) -> None:
        self.session = Session(model)


class Parameterless:
    weights: Final[bytes]

    def __init__(self) -> None:
        self.model = "tiny"
        self.session = Session("tiny")
        self.database: Session | None = None
        self.weights = bytes(2 << 20)


@pytest.mark.parametrize("kind", [Frozen, Locked])
def test_the_copy_has_the_arguments_of_the_served_object(kind: Any) -> None:
    assert copied(kind("large")).model == "large"


def test_a_lock_is_replaced_with_a_new_one() -> None:
    served = Locked("large")
    with served.lock:
        assert not copied(served).lock.locked()


@pytest.mark.parametrize("arguments", [(), ("large", 0.5), ("tiny", 0.9)])
def test_an_attribute_that_cannot_be_pickled_fails_on_use(arguments, caplog):
    restored = copied(served := Loaded(*arguments))
    assert not caplog.text  # the methods in the pool may never use it
    assert restored.threshold == served.threshold
    with pytest.raises(
        TypeError, match=r"Loaded\.session cannot be pickled.*_thread\._local.*on_process_start"
    ):
        _ = restored.session.model


def test_getstate_and_setstate_recreate_such_an_attribute() -> None:
    assert copied(Reloaded("large")).session.model == "large"


def test_attributes_that_were_set_after_construction_are_copied() -> None:
    served = Parameterless()
    served.model, served.database = "large", Session("orders")
    served.weights = bytes([7]) * (2 << 20)
    restored = copied(served)
    assert (restored.model, restored.weights) == ("large", served.weights)
    with pytest.raises(TypeError, match=r"Parameterless\.database cannot be pickled"):
        bool(restored.database)


def test_a_deleted_attribute_is_not_recreated():
    served = Parameterless()
    del served.model
    assert not hasattr(copied(served), "model")


class Service:
    def __init__(self, **attributes: object) -> None:
        vars(self).update(attributes)

    def read(self) -> None: ...


class CustomService(Service):
    def __getstate__(self) -> object:
        return vars(self)


@pytest.mark.parametrize(
    "use",
    [str, len, next, operator.call, operator.itemgetter(0), lambda value: operator.setitem(value, 0, 1)],
)
def test_each_use_of_a_missing_attribute_names_the_fix(use):
    with pytest.raises(TypeError, match=r"Service\.tax cannot be pickled.*on_process_start"):
        use(copied(Service(tax=lambda: 0)).tax)


class Unloadable:
    def __reduce__(self):
        return int, ("seven",)


def test_an_attribute_that_cannot_be_unpickled_fails_on_use():
    restored = copied(Service(broken=[Unloadable(), "text"], other=["text"]))
    assert restored.other == ["text"]
    with pytest.raises(TypeError, match=r"Service\.broken cannot be pickled.*ValueError.*seven"):
        len(restored.broken)


def test_attributes_that_share_an_object_still_share_it():
    left, right = [], []
    restored = copied(
        Service(left=left, right={"list": right}, both=(left, right), broken=[left, Session("")])
    )
    assert restored.both[0] is restored.left
    assert restored.both[1] is restored.right["list"]


def test_an_attribute_that_refers_to_the_service_refers_to_the_copy():
    served = Service(session=Session("tiny"))
    served.operations = {"read": served.read}
    restored = copied(served)
    assert restored.operations["read"].__self__ is restored


@pytest.mark.parametrize(
    "base", [dict, list, set, collections.deque, collections.OrderedDict, collections.Counter]
)
def test_a_service_that_is_a_collection_is_rejected(base):
    with pytest.raises(InterfaceError, match=r"items of Jobs.*keep the items in an attribute"):
        copied(type("Jobs", (base,), {})())


def test_a_collection_in_an_attribute_keeps_its_items():
    jobs = copied(Service(jobs=collections.deque("ab", maxlen=2))).jobs
    assert (list(jobs), jobs.maxlen) == (["a", "b"], 2)


def test_a_mapped_file_that_getstate_omits_is_not_read(monkeypatch, tmp_path):
    reads, served = [], Reloaded()
    served.table = np.memmap(tmp_path / "table", mode="w+", shape=2 << 20)
    monkeypatch.setattr(np.memmap, "__reduce_ex__", lambda *_: reads.append(1))
    copied(served)
    assert not reads


class Settings(pydantic.BaseModel):
    name: str = "tiny"
    _scale: int = 1
    _session: object = None


def test_the_private_attributes_of_a_model_in_the_state_are_copied():
    settings = Settings()
    settings._scale = 7
    assert copied(Service(settings=settings)).settings._scale == 7


@pytest.mark.parametrize("session", [None, Session("tiny")])
def test_a_service_that_is_a_model_keeps_its_private_attributes(session):
    served = Settings(name="large")
    served._scale, served._session = 7, session
    restored = copied(served)
    assert (restored.name, restored._scale, restored.model_fields_set) == ("large", 7, {"name"})
    if session:
        with pytest.raises(TypeError, match=r"Settings\._session cannot be pickled"):
            _ = restored._session.model
    restored._session = "connected"  # as a start hook does
    assert restored._session == "connected"


class Dice(random.Random):
    pass


GENERATORS = {
    "Random": (random.Random, lambda generator: generator.choice("ab")),
    "seeded": (functools.partial(random.Random, 7), lambda generator: generator.random()),
    "subclass": (Dice, lambda generator: generator.randint(1, 6)),
    "Generator": (np.random.default_rng, lambda generator: np.random.default_rng(generator).normal()),
    "its bits": (np.random.default_rng, lambda generator: generator.bit_generator.random_raw()),
    "RandomState": (np.random.RandomState, lambda generator: generator.rand()),
    "bit generator": (np.random.PCG64, lambda generator: generator.random_raw()),
    "wrapped bit generator": (np.random.MT19937, lambda generator: np.random.Generator(generator).random()),
}


@pytest.mark.parametrize("kind", [Service, CustomService])
@pytest.mark.parametrize("name", GENERATORS)
def test_a_generator_fails_when_it_is_drawn_from(kind, name):
    create, draw = GENERATORS[name]
    model = types.SimpleNamespace(weights=[7], steps=[{"generator": create()}])
    restored = copied(kind(generator=create(), model=model))
    assert restored.model.weights == [7]
    with pytest.raises(TypeError, match=r"Service\.generator .* same random numbers.*on_process_start"):
        draw(restored.generator)
    with pytest.raises(TypeError, match=r"Service\.model .* same random numbers.*on_process_start"):
        draw(restored.model.steps[0]["generator"])


@pytest.mark.parametrize(
    "method", [random.random, random.Random().gauss, np.random.rand, np.random.default_rng().random]
)
def test_a_stored_method_of_a_generator_fails_when_it_is_called(method):
    restored = copied(Service(model={"weights": [7], "draw": method}))
    assert restored.model["weights"] == [7]
    with pytest.raises(TypeError, match=r"Service\.model .* same random numbers"):
        restored.model["draw"]()


def test_an_object_can_check_and_copy_a_generator_that_it_only_holds():
    generator = copy.deepcopy(copied(Service(generator=np.random.RandomState())).generator)
    assert isinstance(generator, np.random.RandomState)
    assert not hasattr(generator, "get_params")
    with pytest.raises(TypeError, match=r"Service\.generator"):
        generator.rand()


def test_the_error_names_every_attribute_that_shares_the_generator():
    generator = random.Random()
    with pytest.raises(TypeError, match=r"Service\.first and Service\.second"):
        copied(Service(first=[generator], second=[generator])).second[0].random()


def test_a_generator_of_pytorch_is_replaced_by_an_object_of_another_class(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", types.SimpleNamespace(Generator=Parameterless))
    restored = copied(Service(model={"weights": [7], "generator": Parameterless()}))
    assert restored.model["weights"] == [7]
    assert not isinstance(restored.model["generator"], Parameterless)
    with pytest.raises(TypeError, match=r"Service\.model .* same random numbers.*on_process_start"):
        restored.model["generator"].manual_seed(1)


def test_a_generator_without_state_works():
    assert 0 <= copied(Service(generator=random.SystemRandom())).generator.random() < 1


class Mistyped(Loaded):
    def __getstate__(self) -> str:
        return self.sesion.model


def test_a_placeholder_names_the_error_of_getstate():
    with pytest.raises(TypeError, match=r"Mistyped\.session cannot be pickled.*no attribute 'sesion'"):
        copied(Mistyped()).session.model  # noqa: B018


def test_the_error_of_getstate_is_logged_if_the_attributes_can_be_copied(caplog):
    served = Mistyped()
    del served.session
    with caplog.at_level("DEBUG", "rpcfw"):
        assert copied(served).threshold == 0.5
    assert "no attribute 'sesion'" in caplog.text
