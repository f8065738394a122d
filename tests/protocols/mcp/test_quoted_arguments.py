"""A parameter that takes no string accepts its value as JSON text, which some clients send."""

from decimal import Decimal
from typing import Annotated, Any, Literal

import pydantic
import pytest

from rpcfw.mcp import Mcp
from tests.protocols.http.raw import serving
from tests.protocols.mcp.raw import service_with, tool_call


class Filter(pydantic.BaseModel):
    tag: str = ""
    parent: "Filter | None" = None


async def outcome(declared, text, limit="1"):
    async def find(self, value: declared, limit: int) -> str:
        return repr(value)

    async with serving(service_with(find), protocols=[Mcp()]) as site:
        response = await site.ask(*tool_call("run", {"value": text, "limit": limit}))
    return response.json()["result"]["content"][0]["text"]


@pytest.mark.parametrize(
    ("declared", "text", "received"),
    [
        (int | None, "100", 100),
        (int | None, "null", None),
        (bool, "true", True),
        (Literal[1, 2], "2", 2),
        (list[Decimal], "[0.10000000000000000001]", [Decimal("0.10000000000000000001")]),
        (Filter | None, '{"tag": "a"}', Filter(tag="a")),
        (str | None, "null", "null"),
        (int | str, "1", "1"),
        (Literal["1"], "1", "1"),
        (Any, "[]", "[]"),
    ],
)
async def test_only_a_parameter_without_strings_is_parsed(declared, text, received):
    assert await outcome(declared, text) == repr(received)


@pytest.mark.parametrize(
    ("declared", "text"), [(int, "many"), (int, '1,"limit":2'), (Filter, '{"tga": "a"}')]
)
async def test_the_text_is_validated(declared, text):
    assert "INVALID_ARGUMENT" in await outcome(declared, text)


async def test_a_validator_that_reads_the_text_still_receives_it():
    declared = Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(","))]
    assert await outcome(declared, "7", limit=1) == "['7']"
