"""Generated models and dataclasses arrive as they do from pydantic's own round trip, on both cores."""

# mypy: disable-error-code="valid-type"
# The types are built at run time.

import base64
import dataclasses
import datetime
import decimal
import json
import os
import random
import subprocess
import sys
import uuid
from collections.abc import Callable
from typing import Annotated, Any

import pydantic
import pytest

import rpcfw
from tests.core.codec.test_pydantic_calls import fields_set_in
from tests.seed import seeded_rng

Draw = Callable[[random.Random], Any]
"""Draws a valid input for a type."""


def text(rng: random.Random) -> str:
    return "".join(rng.choices("ab \0é\U0001f600", k=rng.choice([0, 1, 5, 40])))


PLAIN: list[tuple[Any, Draw]] = [
    (int, lambda rng: rng.choice([0, 219, -1, 2**63, rng.getrandbits(32)])),
    (float, lambda rng: rng.uniform(-1e9, 1e9)),
    (bool, lambda rng: rng.random() < 0.5),
    (str, text),
    (bytes, lambda rng: rng.choice([b"", b"\xdb\0\0\0\x01a", bytes(219), rng.randbytes(9)])),
]
OTHER: list[tuple[Any, Draw]] = [
    (decimal.Decimal, lambda rng: decimal.Decimal(rng.getrandbits(70)) / 100),
    (uuid.UUID, lambda rng: uuid.UUID(int=rng.getrandbits(128))),
    (datetime.date, lambda rng: datetime.date.fromordinal(rng.randint(1, 999_999))),
    (datetime.datetime, lambda rng: datetime.datetime.fromtimestamp(rng.getrandbits(31), datetime.UTC)),
    (Annotated[int, pydantic.Field(gt=0)], lambda rng: rng.randint(1, 9)),
    (pydantic.SecretStr, text),
    (pydantic.Base64Bytes, lambda rng: base64.b64encode(rng.randbytes(6))),
    (pydantic.Json[list[str]], lambda rng: json.dumps([text(rng)])),
    (pydantic.HttpUrl, lambda rng: f"http://localhost/{rng.getrandbits(8)}"),
]


def own_init(self: pydantic.BaseModel, **fields: Any) -> None:
    pydantic.BaseModel.__init__(self, **fields)


def any_type(rng: random.Random, depth: int, is_plain: bool) -> tuple[Any, Draw]:
    """Return a random type. Plain ones consist of what the compiled core decodes."""
    form = rng.choice(["leaf", "leaf", "list", "dict", "optional", "class", "class"]) if depth else "leaf"
    if form == "leaf":
        return rng.choice(PLAIN if is_plain else PLAIN + OTHER)
    if form == "class":
        return any_class(rng, depth - 1, is_plain)
    inner, draw = any_type(rng, depth - 1, is_plain)
    if form == "optional":
        return inner | None, lambda rng: draw(rng) if rng.random() < 0.7 else None
    if form == "dict" and not is_plain:
        return dict[str, inner], lambda rng: {text(rng): draw(rng) for _ in range(rng.randrange(3))}
    return list[inner], lambda rng: [draw(rng) for _ in range(rng.randrange(3))]


def any_class(rng: random.Random, depth: int, is_plain: bool) -> tuple[Any, Draw]:
    """Return a random model or dataclass."""
    name = f"Class{rng.getrandbits(32)}"
    fields = {f"field_{place}": any_type(rng, depth, is_plain) for place in range(rng.randint(1, 4))}
    if rng.random() < 0.3:
        record = dataclasses.make_dataclass(name, [(field, fields[field][0]) for field in fields])
        return record, lambda rng: {field: draw(rng) for field, (_, draw) in fields.items()}
    keys = {field: rng.choice([field, field.upper()]) for field in fields}
    optional = [field for field in fields if rng.random() < 0.6]
    namespace: dict[str, Any] = {"__module__": __name__, "__annotations__": {}}
    for field, (declared, draw) in fields.items():
        options: dict[str, Any] = {"alias": keys[field]}
        if field in optional:
            default = pydantic.TypeAdapter(declared).validate_python(draw(rng))
            options |= rng.choice([{"default": default}, {"default_factory": lambda *, value=default: value}])
        namespace["__annotations__"][field] = declared
        namespace[field] = pydantic.Field(**options)
    if not is_plain:
        namespace["model_config"] = {"extra": rng.choice(["ignore", "forbid", "allow"])}
        if rng.random() < 0.3:
            namespace["__init__"] = own_init

    def draw_model(rng: random.Random) -> Any:
        given = [field for field in fields if field not in optional or rng.random() < 0.5]
        return {keys[field]: fields[field][1](rng) for field in given}

    return type(name, (pydantic.BaseModel,), namespace), draw_model


async def check_class(rng: random.Random) -> None:
    declared, draw = any_class(rng, 2, is_plain=rng.random() < 0.3)
    adapter = pydantic.TypeAdapter(declared)
    received = []

    @rpcfw.service("test.Sink")
    class Sink:
        async def take(self, value: declared) -> None:
            received.append(value)

    async with rpcfw.serve(Sink()) as server, rpcfw.connect(server.endpoint) as client:
        for _ in range(4):
            value = adapter.validate_python(draw(rng))
            dumped = adapter.dump_python(value, by_alias=True, round_trip=True, exclude_unset=True)
            expected = adapter.validate_python(dumped)
            await client.stub(Sink).take(value)
            assert received[-1] == expected
            assert fields_set_in(received[-1]) == fields_set_in(expected)


@pytest.mark.slow_cases
@pytest.mark.parametrize("batch", range(3))
async def test_generated_classes_arrive_as_from_pydantics_round_trip(batch: int) -> None:
    rng = seeded_rng()
    for _ in range(10):
        await check_class(rng)


@pytest.mark.slow
def test_generated_classes_also_arrive_on_the_pure_python_core() -> None:
    test = f"{__file__}::{test_generated_classes_arrive_as_from_pydantics_round_trip.__name__}"
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", test]
    environment = {**os.environ, "RPCFW_CORE": "plain"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
