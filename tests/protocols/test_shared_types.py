"""The work for classes that share other classes grows with their number, not with the number of paths to them."""

import dataclasses
import sys
import types
from typing import Annotated

import httpx
import msgspec
import pydantic
import pytest

import rpcfw
import rpcfw.grpc
import rpcfw.http
import rpcfw.mcp
import rpcfw.raft
from rpcfw._core.codec.limits.fail_fast import json_validator, python_validator
from rpcfw._core.interface.schema import service_schema
from rpcfw._core.tree import Scalar, node_of
from tests.support.work import Work

FEW, MANY = 11, 22


def model(name, fields):
    return pydantic.create_model(name, **{field: (hint, None) for field, hint in fields.items()})


def dataclass(name, fields):
    return dataclasses.make_dataclass(name, [(field, hint, None) for field, hint in fields.items()])


def struct(name, fields):
    return msgspec.defstruct(name, [(field, hint, None) for field, hint in fields.items()])


def shared(make, count):
    """Return `count` classes, each of which uses the two before it. Only the first has a list and a constraint."""
    classes = [make("Part0", {"sizes": list[Annotated[int, pydantic.Field(ge=0)]] | None})]
    for number in range(1, count):
        fields = {name: cls | None for name, cls in zip(("near", "far"), classes[::-1], strict=False)}
        classes.append(make(f"Part{number}", {"id": int | None, **fields}))
    return classes


def nested(value, depth):
    for _ in range(depth):
        value = {"near": value}
    return value


async def work_of_first_calls(cls):
    """Return the work of each step from the declaration of a service to its first calls."""
    steps = {}

    def step(name):
        return steps.setdefault(name, Work())

    with step("declaration"):

        @rpcfw.service("shared.Parts")
        class Parts:
            @rpcfw.mcp.tool()
            @rpcfw.http.post("/parts")
            async def save(self, part: cls) -> cls:
                return part

        service_schema(rpcfw.spec_of(Parts))

    http = rpcfw.http.Http(errors=rpcfw.http.fastapi_errors)
    with step("start"):
        server = rpcfw.serve(Parts(), protocols=[rpcfw.grpc.Grpc(), http, rpcfw.mcp.Mcp()])
    async with server, httpx.AsyncClient(base_url=http.endpoints[0], timeout=None) as web:
        for scheme in ("tcp", "grpc"):
            async with rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}", timeout_s=600) as client:
                with step(scheme):
                    assert await client.stub(Parts).save(cls(id=1)) == cls(id=1)
                with step(f"invalid {scheme}"), pytest.raises(rpcfw.RpcError, match="id"):
                    await client.stub(Parts).save({"id": "one"})
        with step("http"):
            assert (await web.post("/parts", json={"id": 1})).json()["id"] == 1
        with step("invalid http"):
            assert (await web.post("/parts", json={"id": "one"})).status_code == 422
    with step("openapi"):
        rpcfw.http.openapi(Parts)
    return {name: work.calls for name, work in steps.items()}


@pytest.mark.slow
@pytest.mark.parametrize("make", [model, dataclass, struct])
async def test_each_step_to_the_first_calls_is_linear(make):
    await work_of_first_calls(shared(make, 3)[-1])  # imports modules
    few = await work_of_first_calls(shared(make, FEW)[-1])
    many = await work_of_first_calls(shared(make, MANY)[-1])
    # The constant covers the limited attempts to expand a type as a tree, and the turns of the event loop.
    assert {name: calls for name, calls in many.items() if calls > 3 * few[name] + 200_000} == {}


def test_the_declaration_of_replicated_state_is_linear():
    def calls(count):
        cls = shared(model, count)[-1]

        class Store:
            parts: dict[int, cls]

            async def clear(self) -> None: ...

        with Work() as work:
            rpcfw.raft.replicated(rpcfw.service(Store))
        return work.calls

    calls(2)
    assert calls(MANY) < 3 * calls(FEW)


def unchanged(value, handler):
    return handler(value)


@pytest.mark.parametrize("notes", [[None], [pydantic.WrapValidator(unchanged)]], ids=["plain", "wrapped"])
def test_the_size_of_a_private_validator_is_linear(notes):
    def size(count):
        hint = list[Annotated[(shared(model, count)[-1], *notes)]]
        validate = python_validator(node_of(hint))
        return len(repr(getattr(validate, "__self__", validate)))

    assert size(24) < 5 * size(12)


def test_a_private_validator_of_many_models_reports_the_first_invalid_item_at_its_path():
    classes = shared(model, MANY)
    node = node_of(classes[-1])
    valid = nested({"sizes": [1]}, MANY - 1)
    assert python_validator(node)(valid) == classes[-1].model_validate(valid)
    invalid = nested({"sizes": [-1, -2]}, MANY - 1)
    for validate, data in (
        (python_validator(node), invalid),
        (json_validator(node), msgspec.json.encode(invalid)),
    ):
        with pytest.raises(pydantic.ValidationError) as raised:
            validate(data)
        assert raised.value.title == classes[-1].__name__
        assert [error["loc"] for error in raised.value.errors()] == [(*["near"] * (MANY - 1), "sizes", 0)]


def test_large_models_keep_their_config_their_recursion_and_their_names_in_unions():
    fields = {f"field{number}": (list[int], []) for number in range(80)}
    strict = pydantic.create_model("Strict", __config__={"strict": True}, id=int, **fields)
    tree = pydantic.create_model(
        "Tree", id=int, below=("list[Tree]", []), leaf=(strict | None, None), **fields
    )
    top = pydantic.create_model("Top", first=(tree | None, None), second=(strict | tree | None, None))
    validate = python_validator(node_of(top))

    valid = {"first": {"id": "1", "below": [{"id": "2", "leaf": {"id": 3}}]}, "second": {"id": "4"}}
    assert validate(valid) == top.model_validate(valid)
    for invalid in ({"first": {"id": 1, "below": [{"id": 2, "leaf": {"id": "3"}}]}}, {"second": {"id": "x"}}):
        with pytest.raises(pydantic.ValidationError) as ours:
            validate(invalid)
        with pytest.raises(pydantic.ValidationError) as original:
            top.model_validate(invalid)
        assert ours.value.errors() == original.value.errors()


@pytest.mark.parametrize("order", [1, -1], ids=["inner first", "outer first"])
def test_asking_each_class_for_a_trait_tests_each_type_once(order):
    tested = []

    def is_constrained(node):
        tested.append(node)
        return bool(node.notes)

    assert all(node_of(cls).holds(is_constrained) for cls in shared(dataclass, MANY)[::order])
    assert len(tested) <= len(set(tested)) + MANY


def test_the_cached_traits_of_recursive_types_match_a_full_walk(monkeypatch):
    module = types.ModuleType("recursive_traits")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    edges = {"A": "B C", "B": "A D", "C": "C E", "D": "D", "E": "F float", "F": "E D", "G": "D D"}
    for name, inner in edges.items():
        cls = dataclasses.make_dataclass(name, [(f"f{n}", each) for n, each in enumerate(inner.split())])
        cls.__module__ = module.__name__
        setattr(module, name, cls)
    nodes = [node_of(getattr(module, name)) for name in edges]
    for first in nodes:

        def is_scalar(node):  # a new function has no cached answers
            return isinstance(node, Scalar)

        for node in (first, *nodes):
            assert node.holds(is_scalar) == any(map(is_scalar, node.walk()))


Columns = model("Columns", {f"column{number}": str | None for number in range(60)})


class Revision(Columns):
    tags: list[str] | None = None
    parent: "Revision | None" = None


class Item(Columns):
    count: int


class Order(Columns):
    items: dict[str, Item] | list[Item]


async def test_a_large_recursive_model_keeps_its_depth(rpcfw_memory):
    @rpcfw.service("tests.History")
    class History:
        async def accept(self, revision: Revision) -> bool:
            return True

    revision = None
    for _ in range(200):
        revision = Revision(parent=revision)
    async with rpcfw_memory(History()) as client:
        assert await client.stub(History).accept(revision)


async def test_an_error_in_a_large_model_names_the_member_of_a_union():
    @rpcfw.service("tests.Orders")
    class Orders:
        async def place(self, order: Order) -> None: ...

    async with (
        rpcfw.serve(Orders(), protocols=[rpcfw.http.Http()]) as server,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{server.endpoint.port}", trust_env=False) as web,
    ):
        response = await web.post("/tests.Orders/place", json={"order": {"items": {"a": {"count": "x"}}}})
    assert "dict[str,Item]" in response.text
