"""Generic types and aliases arrive as themselves from a client to a server and back, in every syntax of Python."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

import rpcfw
from rpcfw._core.codec import MessageError, encode_value, plan_of
from rpcfw._core.interface import schema_of
from rpcfw._core.interface.notation import spell
from rpcfw.generic import generic_stub

from .conftest import PRELUDE, Declare

POSTPONED = "from __future__ import annotations\n" + PRELUDE

GENERICS = {
    "a TypedDict that binds the variable of its base to a type of its own variable": (
        "T = TypeVar('T')\nclass Of(TypedDict, Generic[T]):\n    item: T\n"
        "class Pair(Of[list[T]], Generic[T]):\n    more: T",
        "Pair[Order]",
        "{'item': [Order(1)], 'more': Order(2)}",
    ),
    "a model that a generic dataclass gives its variable": (
        "T = TypeVar('T')\nclass Of(pydantic.BaseModel, Generic[T]):\n    item: T\n"
        "@dataclass\nclass Box(Generic[T]):\n    of: Of[T]",
        "Box[int]",
        "Box(Of[int](item=1))",
    ),
    "a class without arguments, whose variable has a bound": (
        "B = TypeVar('B', bound='Order')\n@dataclass\nclass Page(Generic[B]):\n    items: list[B]",
        "Page",
        "Page([Order(1)])",
    ),
    "a class without arguments, whose variable has constraints": (
        "C = TypeVar('C', int, str)\n@dataclass\nclass Page(Generic[C]):\n    items: list[C]",
        "list[Page]",
        "[Page([1, 'two'])]",
    ),
    "a type variable of a method, which has a bound": (
        "B = TypeVar('B', bound=Order)",
        "list[B]",
        "[Order(1)]",
    ),
}
GENERICS |= {
    "a dataclass": (
        "@dataclass\nclass Page[T]:\n    items: list[T]\n    next: Page[T] | None = None",
        "Page[Order]",
        "Page([Order(1)], Page([]))",
    ),
    "a dataclass in a dataclass": (
        "@dataclass\nclass Page[T]:\n    items: list[T]\n"
        "@dataclass\nclass Book[T]:\n    pages: dict[str, Page[T]]\n    page: Page[Page[T]]",
        "Book[Order]",
        "Book({'a': Page([Order(1)])}, Page([Page([Order(2)])]))",
    ),
    "a dataclass that derives from one": (
        "@dataclass\nclass Page[T]:\n    items: list[T]\n@dataclass\nclass Book[T](Page[list[T]]):\n    more: T",
        "Book[int]",
        "Book([[1]], 2)",
    ),
    "a Struct": ("class Box[T](msgspec.Struct):\n    item: T", "Box[Order]", "Box(Order(1))"),
    "a TypedDict": ("class Box[T](TypedDict):\n    item: T", "Box[Order]", "{'item': Order(1)}"),
    "a TypedDict that derives from one": (
        "class Box[T](TypedDict):\n    item: T\nclass Crate[T](Box[list[T]]):\n    more: T",
        "Crate[Order]",
        "{'item': [Order(1)], 'more': Order(2)}",
    ),
    "a NamedTuple": ("class Box[T](NamedTuple):\n    item: T", "Box[Order]", "Box(Order(1))"),
    "a pydantic model": (
        "class Box[T](pydantic.BaseModel):\n    item: T",
        "Box[Order] | None",
        "Box[Order](item=Order(1))",
    ),
}
GENERICS |= {
    "a variable with a default": (
        "@dataclass\nclass Box[T = Order]:\n    item: T",
        "Box",
        "Box(Order(1))",
    ),
    "a default made of another variable": (
        "@dataclass\nclass Box[T, U = list[T]]:\n    item: T\n    more: U",
        "Box[Order]",
        "Box(Order(1), [Order(2)])",
    ),
    "a field whose class has a default for its variable": (
        "@dataclass\nclass Box[T = Order]:\n    item: T\n@dataclass\nclass Crate:\n    box: Box",
        "Crate",
        "Crate(Box(Order(1)))",
    ),
}


JSON = 'Json = TypeAliasType("Json", "dict[str, Json] | list[Json] | str | int | float | bool | None")\n'
DEEP = "{'a': [1, {'b': [None, True, 1.5, 'x', [[[[[[[[{'c': [1]}]]]]]]]]]}]}"
ALIASES = {
    "JSON": (JSON, "Json", DEEP),
    "JSON in a union": (JSON, "Json | None", DEEP),
    "JSON whose parts are quoted": (
        'Json = TypeAliasType("Json", Union[dict[str, "Json"], list["Json"], str, int])',
        "Json",
        "{'a': [1, {'b': ['x', [[[[[[[[{'c': [1]}]]]]]]]]]}]}",
    ),
    "JSON in a dataclass": (
        JSON + "@dataclass\nclass Row:\n    data: Json\n    more: Json = None",
        "Row",
        f"Row({DEEP})",
    ),
    "JSON in tagged Structs": (
        JSON + "class Old(msgspec.Struct, tag=True):\n    data: Json\n"
        "class New(msgspec.Struct, tag=True):\n    data: list[Json] | None",
        "Old | New",
        f"New([{DEEP}])",
    ),
    "JSON in a TypedDict": (
        JSON + "class Row(TypedDict):\n    data: NotRequired[Json]\n    more: Required[list[Json]]",
        "list[Row]",
        f"[{{'data': {DEEP}, 'more': []}}, {{'more': [{DEEP}]}}]",
    ),
    "JSON in a pydantic model": (
        JSON + "class Row(pydantic.BaseModel):\n    data: Json",
        "Row",
        f"Row(data={DEEP})",
    ),
    "a generic tree of objects": (
        "T = TypeVar('T')\nTree = TypeAliasType('Tree', 'T | list[Tree[T]]', type_params=(T,))",
        "Tree[Order]",
        "[Order(1), [Order(2), [[[[[[[[[Order(3)]]]]]]]]]]]",
    ),
    "two aliases that hold each other": (
        "Odd = TypeAliasType('Odd', 'list[Even] | int')\nEven = TypeAliasType('Even', 'dict[str, Odd] | str')",
        "Odd",
        "[{'a': [{'b': [{'c': [{'d': [{'e': 1}, 'x']}]}]}]}]",
    ),
    "an alias that only names a type": (
        "Ids = TypeAliasType('Ids', list[uuid.UUID])\n@dataclass\nclass Page:\n    ids: Ids",
        "dict[str, Page]",
        "{'a': Page([uuid.UUID(int=7)])}",
    ),
    "a RootModel that holds itself": (
        "class Tree(pydantic.RootModel[dict[str, 'Tree']]): ...",
        "Tree",
        "Tree({'a': Tree({'b': Tree({})})})",
    ),
}
STATEMENT = "type Json = dict[str, Json] | list[Json] | str | int | float | bool | None\n"
ALIASES |= {
    "JSON by a type statement": (STATEMENT, "Json", DEEP),
    "JSON by a type statement in a Struct": (
        STATEMENT + "class Row(msgspec.Struct):\n    data: Json",
        "list[Row]",
        f"[Row({DEEP})]",
    ),
    "a generic tree by a type statement": (
        "type Tree[T] = T | list[Tree[T]]",
        "Tree[Order]",
        "[Order(1), [Order(2), [[[[[[[[[Order(3)]]]]]]]]]]]",
    ),
}


async def echoed(declare: Declare, source: str, declared: str, value: str) -> tuple[Any, Any]:
    """Return the sent and received values, echoed as a result, as a stream item and in an error."""
    interface = f"""
class Refused(ServiceError):
    value: {declared}

@service
class Echo:
    async def echo(self, value: {declared}) -> {declared}:
        return value

    @method(raises=[Refused])
    async def refuse(self, value: {declared}) -> None:
        raise Refused(value)

    async def repeat(self, values: AsyncIterator[{declared}]) -> AsyncIterator[{declared}]:
        async for value in values:
            yield value
"""
    module = declare(source + interface, POSTPONED)
    given = eval(value, vars(module))

    async def values() -> Any:
        yield given

    async with rpcfw.serve(module.Echo()) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(module.Echo)
        result = await stub.echo(given)
        assert [item async for item in stub.repeat(values())] == [result]
        with pytest.raises(module.Refused) as refused:
            await stub.refuse(given)
        assert refused.value.value == result
    return given, result


@pytest.mark.parametrize(("source", "declared", "value"), GENERICS.values(), ids=GENERICS.keys())
async def test_a_generic_type_arrives_as_it_was(
    declare: Declare, source: str, declared: str, value: str
) -> None:
    sent, arrived = await echoed(declare, source, declared, value)
    assert arrived == sent
    assert repr(arrived) == repr(sent)


@pytest.mark.slow_cases
@pytest.mark.parametrize(("source", "declared", "value"), ALIASES.values(), ids=ALIASES.keys())
async def test_a_named_alias_arrives_as_its_underlying_type(
    declare: Declare, source: str, declared: str, value: str
) -> None:
    source = f"from typing_extensions import TypeAliasType\n{source}"
    sent, arrived = await echoed(declare, source, declared, value)
    assert arrived == sent
    assert repr(arrived) == repr(sent)


def test_a_value_deep_in_json_is_checked_and_named_by_its_whole_path(declare: Declare) -> None:
    module = declare(
        f"from typing_extensions import TypeAliasType\n{JSON}\n@dataclass\nclass Row:\n    data: Json"
    )
    plan = plan_of(module.Row)
    data = encode_value({"data": {"a": [0, [[[[[[[[{"b": b"binary"}]]]]]]]]]}})
    with pytest.raises(msgspec.ValidationError) as refused:
        plan.decode(data)
    told = str(plan.decoding_error(refused.value, data))
    assert told.startswith("data['a'][1][0][0][0][0][0][0][0][0]['b']: expected `bool | int")
    assert told.endswith("got `bytes`: b'binary'")


def test_excessively_nested_json_is_rejected(declare: Declare) -> None:
    module = declare(f"from typing_extensions import TypeAliasType\n{JSON}")
    plan = plan_of(module.Json)
    data = b"\x91" * 100_000 + b"\x01"
    with pytest.raises(RecursionError) as refused:
        plan.decode(data)
    assert "nested too deeply" in str(plan.decoding_error(refused.value, data))


def test_the_json_type_is_described_up_to_its_recursion(declare: Declare) -> None:
    module = declare(f"from typing_extensions import TypeAliasType\n{JSON}")
    described = schema_of(module.Json)
    assert spell(described["type"], described["definitions"]) == (
        "None | bool | int | float | str | list[Any] | dict[str, Any]"
    )


async def test_json_can_be_sent_without_the_interface(declare: Declare) -> None:
    module = declare(
        f"""
from typing_extensions import TypeAliasType
{JSON}
@service
class Echo:
    async def echo(self, value: Json) -> Json:
        return value
"""
    )
    async with rpcfw.serve(module.Echo()) as server, rpcfw.connect(server.endpoint) as client:
        stub = await generic_stub(client, "Echo")
        assert await stub.call("echo", value=eval(DEEP)) == eval(DEEP)


def test_rules_in_a_named_alias_are_checked(declare: Declare) -> None:
    module = declare(
        "import annotated_types\nfrom typing_extensions import TypeAliasType\n"
        "Positive = TypeAliasType('Positive', Annotated[int, annotated_types.Gt(0)])"
    )
    plan = plan_of(list[module.Positive])
    with pytest.raises(MessageError, match=r"\[1\]: Input should be greater than 0"):
        plan.decode(encode_value([1, 0]))
