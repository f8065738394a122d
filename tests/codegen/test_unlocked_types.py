"""Over gRPC, a retyped or missing field never arrives as zero, even without a lock file."""

import dataclasses
import datetime
import enum
from collections.abc import AsyncIterator
from typing import Any

import pydantic
import pytest

import rpcfw
from rpcfw._protocols.grpc import versions
from rpcfw._protocols.protobuf.method import proto_method
from tests.support.versions import GRPC, connected, refused

BOTH = pytest.mark.parametrize("way", GRPC)
RETYPED = "do not agree on the type of .*keep its type, and add a field"
MISSING = "requires .*, which the .* lacks; give it a default"


class Size(enum.IntEnum):
    SMALL = 10


def row(*fields: tuple[Any, ...]) -> type:
    return dataclasses.make_dataclass("Row", [("count", int), *fields])


def shop(argument: Any = int, result: Any = None, reply: object = None) -> type:
    @rpcfw.service("tests.Shop")
    class Shop:
        received: object = "nothing"

        async def call(self, value: argument) -> result:
            self.received = value
            return reply

    return Shop


async def call(way: str, caller: type, callee: type, value: object = 0) -> tuple[object, object]:
    """Return the argument and the result as they arrive."""
    service = callee()
    async with connected(way, service) as client:
        await client.stub(caller).call(value)
        result = await client.stub(caller).call(value)
    return service.received, result


CHANGES = {
    "int to float": (int, 5, float),
    "int to bool": (int, 5, bool),
    "int to enum": (int, 10, Size),
    "int to str": (int, 5, str),
    "int to list": (int, 5, list[int]),
    "item": (list[int], [5], list[float]),
    "key": (dict[int, int], {5: 5}, dict[str, int]),
    "value": (dict[str, int], {"a": 5}, dict[str, float]),
    "list to optional list": (list[str], ["a"], list[str] | None),
    "duration to time": (datetime.timedelta, datetime.timedelta(1), datetime.datetime),
    "member of a union": (int | str, 5, float | str),
    "position": (tuple[int, int], (5, 5), tuple[int, float]),
    "optional field": (row(("price", int, 0)), {"count": 1, "price": 5}, row(("price", float, 0.0))),
}


@BOTH
@pytest.mark.parametrize("change", CHANGES)
async def test_a_retyped_value_is_refused(way, change):
    old, value, new = CHANGES[change]
    with refused(RETYPED):
        await call(way, shop(old), shop(new), value)
    with refused(RETYPED):
        await call(way, shop(result=new), shop(result=old, reply=value))


async def test_a_retyped_item_or_field_of_an_error_is_refused():
    def version(item: type, field: type) -> type:
        class Declined(rpcfw.ServiceError):
            limit: field

        @rpcfw.service("tests.Feed")
        class Feed:
            @rpcfw.method(raises=[Declined])
            async def load(self, rows: AsyncIterator[item]) -> None: ...

        return Feed

    async def rows() -> AsyncIterator[int]:
        yield 5

    for server, name in [(version(float, int), "LoadRequest.rows"), (version(int, float), "Declined.limit")]:
        async with connected("grpc", server()) as client:
            with refused(f"the type of {name}"):
                await client.stub(version(int, int)).load(rows())


@BOTH
@pytest.mark.parametrize("declared", [int, str, list[int], dict[str, int], int | None])
async def test_a_new_required_field_is_refused_only_if_its_receiver_has_it(way, declared):
    old, new = row(), row(("extra", declared))
    value = new(0, None if declared == int | None else declared())
    with refused("the server requires Row.extra, which the client lacks"):
        await call(way, shop(list[old]), shop(list[new]), [old(0)])
    with refused("the client requires a field of Row, which the server lacks"):
        await call(way, shop(result=new), shop(result=old, reply=old(0)))
    assert await call(way, shop(new, old), shop(old, new, value), value) == (old(0), old(0))


async def test_a_class_is_checked_in_each_direction_in_which_it_is_sent():
    old, new = row(), row(("extra", int))
    with refused(MISSING):
        await call("grpc", shop(new, new), shop(old, old, old(0)), new(0, 0))
    with refused(MISSING):
        await call("grpc", shop(old, old), shop(new, new, new(0, 0)), old(0))


async def test_a_new_required_parameter_or_result_is_refused():
    @rpcfw.service("tests.Shop")
    class Wider:
        async def call(self, value: int, units: int) -> None: ...

    with refused("the server requires CallRequest.units"):
        await call("grpc", shop(), Wider)
    with refused(MISSING):
        await call("grpc", shop(result=int), shop())
    assert await call("grpc", shop(result=int | None), shop()) == (0, None)
    assert await call("grpc", shop(), shop(result=int, reply=5)) == (0, None)


@BOTH
async def test_new_fields_with_defaults_and_real_zeros_pass(way):
    """This follows the advice of both errors."""
    old = row()
    new = row(("exact", float, 1.5), ("tags", list[str], dataclasses.field(default_factory=list)))
    assert await call(way, shop(old, old), shop(new, new, new(0)), old(0)) == (new(0), old(0))
    assert await call(way, shop(new, new), shop(old, old, old(0)), new(0)) == (old(0), new(0))


@pytest.mark.parametrize("field", [(int, 5), (int | None, None)])
async def test_a_field_can_gain_or_lose_its_default(field):
    old, new = pydantic.create_model("Row", count=int), pydantic.create_model("Row", count=field)
    for caller, callee in [(old, new), (new, old)]:
        seen = await call(
            "grpc", shop(caller, caller), shop(callee, callee, callee(count=0)), caller(count=0)
        )
        assert [each.count for each in seen] == [0, 0]


async def test_a_result_can_allow_none_before_its_callers_do():
    assert await call("grpc", shop(result=int), shop(result=int | None, reply=5)) == (0, 5)


def wide(last: type) -> type:
    return row(*[(f"extra_{n}", int) for n in range(400)], ("last", last))


async def test_types_are_also_checked_after_the_listed_fields():
    old = wide(int)
    value = old(*range(402))
    assert await call("grpc", shop(old), shop(old), value) == (value, None)
    with refused("the type of a field after about the first 250"):
        await call("grpc", shop(old), shop(wide(float)), value)


def verdict(service: type, header: str) -> versions.Verdict:
    return versions.verdict_on(proto_method(rpcfw.spec_of(service).methods["call"]), header)


WITHOUT_TYPES = "once/crRw/l4-f:1,ewv7:2;d1g0:3;2URi;2URi//value:1"
"""The header of rpcfw 0.12.0 for ``shop(row(), row())``."""


def test_a_header_without_types_is_accepted_unless_it_lacks_a_required_field():
    assert verdict(shop(row(), row()), WITHOUT_TYPES) == versions.Verdict([(versions.TRAILER, "1")])
    assert verdict(shop(row(("extra", int)), row()), WITHOUT_TYPES).error is not None


def test_the_types_are_an_entry_that_older_servers_take_for_an_unknown_enum_member():
    description = versions._description(proto_method(rpcfw.spec_of(shop(row(), row())).methods["call"]))
    assert f"once/{description}/value:1" == WITHOUT_TYPES.replace("/value", ",.mmMII/value")


@pytest.mark.parametrize("types", ["m", "mmMIII", "12"])
def test_types_that_do_not_match_the_numbering_are_rejected(types):
    with pytest.raises(rpcfw.RpcError, match="invalid rpcfw-interface header"):
        verdict(shop(row(), row()), WITHOUT_TYPES.replace("/value", f",.{types}/value"))
