"""The arguments of a generic `type` alias are bound in the order of its parameters, with their defaults and bounds."""

import dataclasses
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID

import httpx
import msgspec
import pytest

import rpcfw
from rpcfw._core.codec.receive.targets import target_of
from rpcfw._core.tree import node_of
from rpcfw.grpc import Grpc
from rpcfw.http import Http


@dataclasses.dataclass
class Line:
    count: int


type Table[V, K = str] = dict[K, V]
type Swapped[V, K] = dict[K, V]
type Lines[V = Line] = list[V]
type Bounded[V: Line] = list[V]
type Second[Unused, V] = list[V]
type Owners = Table[str, UUID]
type Rows[V] = list[V]


@dataclasses.dataclass
class Report:
    owners: Swapped[str, UUID]


class Summary(msgspec.Struct):
    lines: Lines


OWNERS = {UUID(int=1): str(UUID(int=2))}
VALUES = {
    "default argument": (Table[Decimal], {"1001": Decimal("9.50")}),
    "other order": (Swapped[str, UUID], OWNERS),
    "no arguments": (Lines, [Line(1)]),
    "bound": (Bounded, [Line(1)]),
    "unused parameter": (Second[str, UUID], [UUID(int=1)]),
    "inside an alias": (Owners, OWNERS),
    "annotated": (Annotated[Swapped[str, UUID], "note"], OWNERS),
    "optional": (Swapped[str, UUID] | None, OWNERS),
    "argument of an alias": (Rows[Owners], [OWNERS]),
    "dataclass field": (Report, Report(OWNERS)),
    "struct field": (Summary, Summary([Line(1)])),
}


@pytest.mark.parametrize("name", VALUES)
async def test_a_value_arrives_with_the_types_that_its_alias_declares(name):
    hint, value = VALUES[name]

    @rpcfw.service("test.Echo")
    class Echo:
        async def echo(self, given: hint) -> hint:
            assert given == value
            return given

    async with rpcfw.serve(Echo(), protocols=[Http(), Grpc()]) as server:
        address = f"127.0.0.1:{server.endpoint.port}"
        for scheme in ("tcp", "grpc"):
            async with rpcfw.connect(f"{scheme}://{address}") as client:
                assert await client.stub(Echo).echo(value) == value
        data = msgspec.to_builtins(value)
        async with httpx.AsyncClient(verify=False) as web:
            response = await web.post(f"http://{address}/test.Echo/echo", json={"given": data})
        assert response.json() == data


def test_an_alias_with_its_arguments_in_order_is_decoded_directly():
    assert target_of(node_of(Rows[Line])).type == Rows[Line]


type Colour = Literal["red"]


def test_an_alias_inside_a_literal_is_rejected_with_the_fix():
    with pytest.raises(rpcfw.InterfaceError, match=r"Colour \| Literal"):

        @rpcfw.service
        class Paint:
            async def mix(self, colour: Literal[Colour, "blue"]) -> None: ...
