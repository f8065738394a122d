"""References to interfaces that are defined later in a module with postponed annotations."""

from __future__ import annotations

import dataclasses
import sys
import types
from collections.abc import Iterator
from typing import TypedDict

import pytest

import rpcfw
from rpcfw import Ref as Reference


class Slot(TypedDict):
    axis: rpcfw.Ref[Axis]


@dataclasses.dataclass
class Mount:
    axes: list[Reference[Axis]]
    slot: Slot


@rpcfw.service
class Stage:
    async def same(self) -> rpcfw.Ref[Stage] | None:
        return Stage()

    async def mount(self) -> tuple[Mount, rpcfw.Ref[Axis], rpcfw.Ref[Parts.Motor]]:
        return Mount([Axis()], {"axis": Axis()}), Axis(), Parts.Motor()

    @rpcfw.in_thread
    def axes(self) -> Iterator[rpcfw.Ref[Axis]]:
        yield Axis()


@rpcfw.service
class Axis:
    async def position(self) -> int:
        return 7


class Parts:
    @rpcfw.service
    class Motor:
        async def position(self) -> int:
            return 7


async def test_a_forward_reference_needs_no_quotes():
    async with rpcfw.serve(Stage()) as server, rpcfw.connect(server.endpoint) as client:
        stage = await client.stub(Stage).same()
        mount, axis, motor = await stage.mount()
        (streamed,) = [each async for each in stage.axes()]
        for proxy in (mount.axes[0], mount.slot["axis"], axis, motor, streamed):
            assert await proxy.position() == 7


@pytest.mark.parametrize(
    ("annotation", "words"),
    [
        ("rpcfw.Ref[Missing]", "does not define Missing"),
        ("tuple[rpcfw.Ref[Missing], list[Missing]]", "'Missing', which is not defined"),
        ("rpcfw.Ref[list[Missing]]", "'Missing', which is not defined"),
    ],
)
def test_an_undefined_name_is_rejected_before_the_server_starts(annotation, words, monkeypatch):
    module = types.ModuleType("misspelled")
    monkeypatch.setitem(sys.modules, "misspelled", module)
    source = f"""
from __future__ import annotations
import rpcfw
@rpcfw.service
class Service:
    async def get(self) -> {annotation}: ...
rpcfw.serve(Service())
"""
    with pytest.raises(rpcfw.InterfaceError, match=words):
        exec(source, vars(module))
