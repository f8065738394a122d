"""The exceptions of rpcfw can be copied and pickled, as process pools require."""

from __future__ import annotations

import copy
import dataclasses
import pickle  # noqa: TID251  # what process pools do with exceptions; nothing of a peer is read
from collections.abc import Callable
from typing import Any

import pytest

import rpcfw
from rpcfw import Code, InterfaceError, Origin, RpcError, ServiceError
from rpcfw._core.interface import service_schema
from rpcfw.generic import service_from_schema
from rpcfw.registry.listing import ListingError
from rpcfw.testing import RealIOError
from tests.server.computing import OutOfStock


class Sold(ServiceError):
    sku: str
    _: dataclasses.KW_ONLY
    left: list[int] = dataclasses.field(default_factory=list)
    text: str = dataclasses.field(init=False, default="")

    def __post_init__(self) -> None:
        self.text += f"no {self.sku}"


class Refused(RpcError):
    """A user's own, with an `__init__` of its own."""

    def __init__(self, who: str) -> None:
        super().__init__(Code.PERMISSION_DENIED, f"not {who}")


@rpcfw.service("tests.Sales")
class Sales:
    @rpcfw.method(raises=[Sold, LookupError])
    async def sell(self) -> None: ...


def rpc_error() -> RpcError:
    error = RpcError(Code.NOT_FOUND, "no pen", {"left": [1]}, origin=Origin.REMOTE, executed=True)
    error.endpoint, error.remote_traceback = "tcp://127.0.0.1:1", "Traceback"
    error.message += " at all"
    error.add_note("a note")
    return error


def generic_errors() -> tuple[type[Exception], ...]:
    return service_from_schema(service_schema(rpcfw.spec_of(Sales))).methods["sell"].raises


ERRORS: dict[str, Callable[[], Exception]] = {
    "with fields by position": lambda: OutOfStock("pen", 3),
    "with fields by name": lambda: OutOfStock(sku="pen", left=3),
    "with defaults": lambda: Sold("pen", left=[1]),
    "RpcError": rpc_error,
    "a subclass of RpcError": lambda: Refused("ada"),
    "InterfaceError": lambda: InterfaceError("Shop.get: wrong"),
    "ListingError": lambda: ListingError("shop.Orders", "no endpoint", "x"),
    "RealIOError": lambda: RealIOError("open()", "use a disk"),
    "generic": lambda: generic_errors()[0](sku="pen", left=[2]),
    "generic, without fields": lambda: generic_errors()[1]("pen", 3),
}
COPIES: dict[str, Callable[[Any], Any]] = {
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    **{
        f"pickle {protocol}": lambda error, protocol=protocol: pickle.loads(pickle.dumps(error, protocol))
        for protocol in range(pickle.HIGHEST_PROTOCOL + 1)
    },
}


@pytest.mark.parametrize("copied", COPIES.values(), ids=COPIES)
@pytest.mark.parametrize("make", ERRORS.values(), ids=ERRORS)
def test_a_copy_of_an_error_has_all_that_the_error_has(
    make: Callable[[], Exception], copied: Callable[[Any], Any]
) -> None:
    error = make()
    again = copied(error)
    assert again is not error
    assert type(again).__qualname__ == type(error).__qualname__
    assert (str(again), repr(again), again.args, vars(again)) == (
        str(error),
        repr(error),
        error.args,
        vars(error),
    )
