"""The titles, descriptions, hints and schemas in the list of tools."""

import dataclasses
import enum
import json
from typing import Annotated, Literal

import jsonschema
import msgspec
import pydantic
import pytest
from typing_extensions import Doc

import rpcfw
from rpcfw.mcp import Mcp, tool
from tests.protocols.http.raw import serving
from tests.protocols.mcp.raw import message, service_with

GOOGLE = """Find products.

Args:
    text (tuple(str)): Words (any): such as
        limit: tea.

    limit:
        Page size.
    removed: No longer a parameter.

Returns:
    text: Something else.
"""
NUMPY = """Find products.

Parameters
----------
text : str
    Words (any): such as
    limit: tea.
limit, offset
    Page size.

Returns
-------
text : str
    Something else.
"""
SPHINX = """Find products.

:param text: Words (any): such as
    limit: tea.
:type text: str
:param dict[str, int] limit: Page size.
:returns: Something else.
"""


async def described(function, **options):
    async with serving(service_with(function, **options), http=Mcp()) as site:
        return (await site.ask(*message("tools/list"))).json()["result"]["tools"][0]


def descriptions(listed):
    return [each.get("description") for each in listed["inputSchema"]["properties"].values()]


@pytest.mark.parametrize("docstring", [GOOGLE, NUMPY, SPHINX], ids=["Google", "NumPy", "Sphinx"])
async def test_the_docstring_describes_parameters(docstring):
    async def search(self, text: str, limit: int, other: int) -> None: ...

    search.__doc__ = docstring
    listed = await described(search)
    assert descriptions(listed) == ["Words (any): such as\nlimit: tea.", "Page size.", None]
    assert listed["description"] == docstring.strip()


@pytest.mark.parametrize(
    "note", ["Words", Doc("Words"), pydantic.Field(description="Words"), msgspec.Meta(description="Words")]
)
async def test_an_annotation_takes_precedence_over_the_docstring(note):
    async def search(self, text: Annotated[str, note], limit: Annotated[int, note] | None) -> None: ...

    search.__doc__ = GOOGLE
    assert descriptions(await described(search)) == ["Words", "Words"]


@pytest.mark.parametrize(
    "docstring",
    [
        "Args:\n        text: Words\n        limit: Size\n    ",
        "Find.\n\nArgs:\ntext: Words\nlimit: Size\n\nReturns:\ntext: Other",
        "Find.\n\nArgs:\n  - text: Words\n  * limit (int): Size",
    ],
    ids=["no summary", "flush", "bullets"],
)
async def test_variants_of_the_google_style_describe_parameters(docstring):
    async def search(self, text: str, limit: int) -> None: ...

    search.__doc__ = docstring
    assert descriptions(await described(search)) == ["Words", "Size"]


async def test_a_tool_sets_its_title_description_and_hints():
    async def search(self, limit: int) -> None: ...

    search.__doc__ = GOOGLE
    listed = await described(search, title="Search", description="Find.", idempotent=False, open_world=False)
    assert (listed["title"], listed["description"], descriptions(listed)) == (
        "Search",
        "Find.",
        ["Page size."],
    )
    assert listed["annotations"] == {"idempotentHint": False, "openWorldHint": False}


@pytest.mark.parametrize("option", ["title", "description", "idempotent", "open_world"])
def test_an_option_of_the_wrong_type_is_rejected(option):
    with pytest.raises(rpcfw.InterfaceError, match=f"{option} must be .*, got 5"):
        tool(**{option: 5})


class Size(enum.Enum):
    """A size."""

    SMALL = "small"


class Tea(pydantic.BaseModel):
    kind: Literal["tea"]
    default: Size


class Cup(pydantic.BaseModel):
    kind: Literal["cup"]
    sizes: dict[Size, tuple[Size, int]]


class Basket(pydantic.BaseModel):
    items: list[Annotated[Tea | Cup, pydantic.Field(discriminator="kind")]]


@dataclasses.dataclass
class Shelf:
    basket: Basket
    below: "list[Shelf]"


async def test_schemas_have_no_references():
    async def pack(self, basket: Basket, box: Annotated[Size, "Of the box."], bag: Size) -> Basket: ...

    listed = await described(pack)
    assert "$ref" not in json.dumps(listed)
    assert "$defs" not in json.dumps(listed)
    assert descriptions(listed) == [None, "Of the box.", "A size."]
    for schema in (listed["inputSchema"]["properties"]["basket"], listed["outputSchema"]):
        is_valid = jsonschema.Draft202012Validator(schema).is_valid
        assert is_valid({"items": [{"kind": "tea", "default": "small"}]})
        assert not is_valid({"items": [{"kind": "tea", "default": "huge"}]})


@pytest.mark.parametrize(("count", "has_references"), [(6, False), (20, True)])
async def test_types_that_would_be_copied_too_often_keep_their_definitions(count, has_references):
    classes = []
    for number in range(count):
        fields = [(cls.__name__.lower(), cls | None, None) for cls in classes[-2:]]
        classes.append(dataclasses.make_dataclass(f"Part{number}", [("id", int, 0), *fields]))

    async def save(self, part: classes[-1]) -> classes[-1]: ...

    listed = await described(save)
    assert len(json.dumps(listed)) < 2000 * count
    assert ("$ref" in json.dumps(listed)) == has_references
    assert listed["outputSchema"]["type"] == "object"
    for schema in (listed["inputSchema"], listed["outputSchema"]):
        is_valid = jsonschema.Draft202012Validator(schema).is_valid
        for identifier in (1, "one"):
            part = {f"part{count - 2}": {"id": identifier}}
            assert is_valid({"part": part} if schema is listed["inputSchema"] else part) == (identifier == 1)


async def test_only_recursive_types_keep_their_definitions():
    async def tidy(self, below: list[Shelf]) -> Shelf: ...

    listed = await described(tidy)
    for schema in (listed["inputSchema"], listed["outputSchema"]):
        assert [*schema["$defs"]] == ["Shelf"]
        jsonschema.validate({"below": [{"basket": {"items": []}, "below": []}]}, schema)
