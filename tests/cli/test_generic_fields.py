"""A generic stub warns about fields that the server's schema does not have."""

import dataclasses

import msgspec
import pydantic
import pytest

import rpcfw
from rpcfw.generic import generic_stub


@dataclasses.dataclass
class Line:
    count: int = 1


class Notes(pydantic.BaseModel, extra="allow"):
    text: str = ""


class Renamed(pydantic.BaseModel):
    new: int = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def accept_old_name(cls, data):
        return {"new": data["old"]}


class Card(msgspec.Struct, tag=True):
    number: str = ""


class Cash(msgspec.Struct, tag=True):
    change: int = 0


@dataclasses.dataclass
class Order:
    lines: list[Line] | None = None
    by_name: dict[str, Line] | None = None
    pair: tuple[int, Line] | None = None
    notes: Notes | None = None
    renamed: Renamed | None = None
    payment: Card | Cash | None = None


@pytest.mark.parametrize(
    ("name", "order", "problem"),
    [
        ("Top", {"line": []}, "Order has no field 'line'"),
        ("List", {"lines": [{}, {"cuont": 2}]}, "Line has no field 'cuont'"),
        ("Dict", {"by_name": {"a": {"cuont": 2}}}, "Line has no field 'cuont'"),
        ("Tuple", {"pair": (1, {"cuont": 2})}, "Line has no field 'cuont'"),
        ("Union", {"payment": {"type": "Cash", "chnage": 2}}, "Card | Cash has no field 'chnage'"),
        ("Valid", {"lines": [{"count": 2}], "payment": {"type": "Cash", "change": 2}}, None),
        ("Validator", {"renamed": {"old": 1}}, None),
        ("Extra", {"notes": {"color": "red"}}, None),
    ],
)
async def test_an_unknown_field_causes_one_warning(name, order, problem, caplog):
    @rpcfw.service(name)
    class Orders:
        async def place(self, order: Order) -> bool:
            return True

    async with rpcfw.serve(Orders()) as server, rpcfw.connect(server.endpoint) as client:
        for _ in range(2):
            stub = await generic_stub(client, name)
            assert await stub.call("place", order=order)
    warnings = [
        each.getMessage().partition(",")[0] for each in caplog.records if each.name == "rpcfw.generic"
    ]
    assert warnings == ([f"{name}/place: {problem}"] if problem else [])


async def test_only_the_first_calls_of_a_stub_pay_for_the_check(caplog):
    @rpcfw.service
    class Busy:
        async def add(self, line: Line) -> None: ...

    async with rpcfw.serve(Busy()) as server, rpcfw.connect(server.endpoint) as client:
        stub = await generic_stub(client, "Busy")
        for _ in range(10):
            await stub.with_options(timeout_s=1000).call("add", line={})
        await stub.call("add", line={"cuont": 2})
        assert "cuont" not in caplog.text
        stub = await generic_stub(client, "Busy")
        await stub.call("add", line={"cuont": 2})
        assert "cuont" in caplog.text
