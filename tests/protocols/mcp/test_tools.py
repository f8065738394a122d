"""The descriptions of tools, and the methods that cannot be tools."""

import dataclasses
import datetime
from collections.abc import AsyncIterator
from typing import Annotated

import jsonschema
import pydantic
import pytest

import rpcfw
from rpcfw import http, raft
from rpcfw import transactions as tx
from rpcfw.mcp import Mcp, tool
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.protocols.http.raw import serving
from tests.protocols.mcp.raw import error_of, message, tool_call


@dataclasses.dataclass
class Node:
    format: str
    at: datetime.datetime
    children: "list[Node]"


class Report(pydantic.BaseModel):
    pattern: str = pydantic.Field(pattern=r"(?P<word>\w+)")


@rpcfw.service("shop.Catalog", version="2.1")
class Catalog:
    @tool
    @http.get("/products")
    @rpcfw.idempotent
    async def search(
        self, text: Annotated[str, pydantic.Field(description="Words")], limit: int = 5
    ) -> list[str]:
        """Find products."""
        return [text] * limit

    @tool(name="remove", destructive=True)
    async def delete(self) -> None: ...

    @tool
    @raft.reads
    async def tree(self) -> Node:
        return Node("csv", datetime.datetime(2026, 1, 2), [Node("tsv", datetime.datetime(2026, 1, 3), [])])

    @tool(read_only=False)
    @http.get("/report")
    async def report(self) -> Report:
        return Report(pattern="tea")

    @tool
    async def text(self) -> str:
        return 'a "b"'

    async def hidden(self) -> None: ...


async def listed(site):
    return {each["name"]: each for each in (await site.ask(*message("tools/list"))).json()["result"]["tools"]}


async def test_only_marked_methods_are_tools():
    async with serving(Catalog(), http=Mcp()) as site:
        assert [*await listed(site)] == ["search", "remove", "tree", "report", "text"]
        for name in ("hidden", "delete", "shop.Catalog/hidden", "list"):
            assert (await site.ask(*tool_call(name))).json()["error"]["code"] == -32602
        assert (await site.ask("/shop.Catalog/hidden", {})).status == 404


async def test_a_tool_is_described_by_its_interface():
    async with serving(Catalog(), http=Mcp()) as site:
        tools = await listed(site)
    assert tools["search"]["description"] == "Find products."
    inputs = tools["search"]["inputSchema"]
    assert (inputs["required"], inputs["additionalProperties"]) == (["text"], False)
    assert (inputs["properties"]["text"]["description"], inputs["properties"]["limit"]["default"]) == (
        "Words",
        5,
    )
    assert {name: each["annotations"] for name, each in tools.items()} == {
        "search": {"readOnlyHint": True, "idempotentHint": True},
        "remove": {"destructiveHint": True},
        "tree": {"readOnlyHint": True, "idempotentHint": True},
        "report": {"readOnlyHint": False},
        "text": {},
    }


async def test_a_result_is_an_object_that_passes_the_strictest_client():
    async with serving(Catalog(), http=Mcp()) as site:
        tools, results = await listed(site), {}
        for name, described in tools.items():
            results[name] = (
                await site.ask(*tool_call(name, {"text": "a"} if name == "search" else {}))
            ).json()["result"]
            assert described["outputSchema"]["type"] == "object"
            jsonschema.validate(results[name]["structuredContent"], described["outputSchema"])
    assert results["remove"]["structuredContent"] == {"result": None}
    assert results["report"]["structuredContent"] == {"pattern": "tea"}
    assert results["text"]["content"] == [{"type": "text", "text": 'a "b"'}]
    assert results["search"]["content"][0]["text"] == '["a","a","a","a","a"]'
    properties = tools["tree"]["outputSchema"]["properties"]
    assert (properties["format"], properties["at"]) == ({"type": "string"}, {"type": "string"})
    assert "pattern" not in tools["report"]["outputSchema"]["properties"]["pattern"]


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (b'{"text":"a","limt":1}', "unknown field `limt`); the parameters are: text, limit"),
        (b'{"text":"a","limit":"many"}', "limit: expected `int`"),
        (b'["a"]', "the parameters are"),
        (b"null", "missing required field `text`"),
    ],
)
async def test_invalid_arguments_are_a_tool_error(arguments, problem):
    async with serving(Catalog(), http=Mcp()) as site:
        response = await site.ask(*tool_call("search", arguments))
    assert (response.status, response.json()["result"]["isError"]) == (200, True)
    assert problem in error_of(response.json())["message"]


async def upload(self, lines: AsyncIterator[str]) -> None: ...
async def notify(self, callback: rpcfw.Ref[Catalog]) -> None: ...
async def flags(self) -> dict[bool, int]: ...
async def größe(self) -> None: ...  # noqa: PLC2401


@pytest.mark.parametrize(
    ("function", "problem"),
    [
        (upload, "takes a stream"),
        (notify, "by reference"),
        (flags, "cannot be a tool"),
        (größe, "ASCII|name"),
    ],
)
def test_a_method_that_cannot_be_a_tool_is_rejected_at_startup(function, problem):
    with pytest.raises(rpcfw.InterfaceError, match=problem):
        rpcfw.serve(rpcfw.service(type("Api", (), {function.__name__: tool(function)}))(), protocols=[Mcp()])


def test_a_transaction_step_cannot_be_a_tool(tmp_path):
    @rpcfw.service
    class Mail:
        @tool
        @tx.after_commit()
        async def send(self) -> None: ...

    transactions = tx.Transactions("test", SqlAlchemyStore(f"sqlite:///{tmp_path}/steps.db"))
    with pytest.raises(rpcfw.InterfaceError, match="only a transaction can call it"):
        transactions.serve(Mail(), protocols=[Mcp()])


def test_a_server_needs_tools_with_distinct_names():
    @rpcfw.service
    class Index:
        @tool
        async def search(self) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match=r"shop\.Catalog/search and Index/search are both"):
        rpcfw.serve(Catalog(), Index(), protocols=[Mcp()])
    with pytest.raises(rpcfw.InterfaceError, match="no tools"):
        rpcfw.serve(Catalog(), protocols=[Mcp(expose=["shop.Catalog/hidden"])])
    mcp = Mcp(expose=[Index])
    rpcfw.serve(Catalog(), Index(), protocols=[mcp])
    assert mcp.tools == ["search"]


@pytest.mark.parametrize(
    "options",
    [{"name": "a b"}, {"max_items": 0}, {"read_only": "yes"}, {"read_only": True, "destructive": True}],
)
def test_invalid_options_are_rejected(options):
    with pytest.raises(rpcfw.InterfaceError, match=next(iter(options))):
        tool(**options)


def test_a_class_cannot_be_marked():
    with pytest.raises(rpcfw.InterfaceError, match="mark each method"):
        tool(Catalog)


class Loose(pydantic.BaseModel):
    price: float = pydantic.Field(19.99, multiple_of=0.01)
    name: str = pydantic.Field("", min_length=1)
    keys: set[Annotated[pydantic.SecretStr, pydantic.Field(min_length=12)]]
    note: str | None = pydantic.Field(None, json_schema_extra={"nullable": True})
    at: datetime.date = datetime.date(2026, 1, 2)

    @pydantic.field_serializer("at")
    def as_number(self, at):
        return at.toordinal()


class Sparse(pydantic.BaseModel):
    note: str | None = None

    @pydantic.model_serializer(mode="wrap")
    def without_none(self, serialize):
        return {name: value for name, value in serialize(self).items() if value is not None}


@pytest.mark.parametrize("value", [Loose(keys={"a" * 12, "b" * 12}), Sparse()])
async def test_an_output_schema_accepts_all_that_the_server_sends(value):
    async def get(self):
        return value

    get.__annotations__["return"] = type(value)
    async with serving(rpcfw.service(type("Api", (), {"get": tool(get)}))(), http=Mcp()) as site:
        schema, response = (await listed(site))["get"]["outputSchema"], await site.ask(*tool_call("get"))
    jsonschema.validate(response.json()["result"]["structuredContent"], schema)
    assert "nullable" not in str(schema)
    jsonschema.validate({}, schema)  # from a later version without these fields
    if isinstance(value, Loose):
        assert schema["properties"]["keys"]["items"] == {"type": "string"}
