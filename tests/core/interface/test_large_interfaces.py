"""The cost, counted in steps, of declaring and serving many methods that share large unions."""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any, Union

import msgspec
import pytest

import rpcfw

MORE = 3


def events(count: int) -> Any:
    """A union of new classes, each with a list, so that they have to be looked at."""
    fields = [("id", int), ("tags", list[str])]
    return Union[tuple(msgspec.defstruct(f"Event{number}", fields, tag=True) for number in range(count))]  # noqa: UP007


def interface_of(methods: int, event: Any, parameter: str) -> type:
    body = {}
    for number in range(methods):
        names: dict[str, Any] = {}
        name = parameter.format(number)
        exec(f"async def call(self, {name}): return {name}", names)
        names["call"].__annotations__ = {name: event, "return": event}
        body[f"call_{number}"] = names["call"]
    return type("Bus", (), body)


async def steps_to_serve(methods: int, members: int, parameter: str) -> int:
    """Calls of Python functions until a new interface is served."""
    bus = interface_of(methods, events(members), parameter)
    steps = 0

    def count(frame: FrameType, event: str, argument: object) -> None:
        nonlocal steps
        steps += event == "call"

    sys.setprofile(count)
    try:
        server = rpcfw.serve(rpcfw.service(bus)())
    finally:
        sys.setprofile(None)
    await server.close()
    return steps


@pytest.mark.slow
@pytest.mark.parametrize("parameter", ["event", "event_{}"])
async def test_the_work_to_serve_an_interface_grows_in_step_with_its_size(parameter: str) -> None:
    await steps_to_serve(2, 2, parameter)  # exclude one-time initialization
    small = await steps_to_serve(20, 20, parameter)
    large = await steps_to_serve(20 * MORE, 20 * MORE, parameter)
    assert large < small * MORE * 1.5
