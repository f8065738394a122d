"""Annotations that name a class before it is defined, or one that is only imported for type checkers."""

import importlib
import inspect
import sys
import textwrap
from datetime import date
from decimal import Decimal

import pytest

import rpcfw
from rpcfw._cli.serve.app_loader import load_to_serve
from rpcfw._core.checks.arguments import check_maker
from rpcfw.testing._scenario import find
from rpcfw_codegen import generate

HEADER = """
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Generic, NamedTuple, NotRequired, Optional, Protocol, TypedDict, TypeVar
import decimal, functools, msgspec, pydantic, rpcfw
if TYPE_CHECKING:
    from decimal import Decimal
    from not_installed import Database
T = TypeVar("T")
"""
ECHO = """
@rpcfw.service
class Echo:
    async def echo(self, value: Message) -> Message:
        return value
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that imports source code as the module `deferred`."""
    monkeypatch.syspath_prepend(tmp_path)

    def load(*parts, future=False):
        header = f"from __future__ import annotations{HEADER}" if future else HEADER
        (tmp_path / "deferred.py").write_text("\n".join([header, *map(textwrap.dedent, parts)]))
        importlib.invalidate_caches()
        return importlib.import_module("deferred")

    yield load
    sys.modules.pop("deferred", None)


MESSAGES = {
    "dataclass": "@dataclass\nclass Message:",
    "slots": "@dataclass(slots=True)\nclass Message:",
    "struct": "class Message(msgspec.Struct):",
    "typed_dict": "class Message(TypedDict):",
    "named_tuple": "class Message(NamedTuple):",
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("head", MESSAGES.values(), ids=MESSAGES)
@pytest.mark.parametrize("price", ["Decimal", "Decimal | None", "list[Decimal] | Decimal"])
async def test_a_message_may_name_itself_and_a_type_checking_import(load, rpcfw_memory, head, price):
    module = load(f"{head}\n    price: {price}\n    parts: list[Message]", ECHO)
    message = module.Message(price=Decimal(2), parts=[module.Message(price=Decimal(1), parts=[])])
    async with rpcfw_memory(module.Echo()) as client:
        assert await client.stub(module.Echo).echo(message) == message


async def test_a_struct_field_may_have_the_name_of_its_module(load, rpcfw_memory):
    module = load("class Message(msgspec.Struct): decimal: decimal.Decimal", ECHO)
    message = module.Message(Decimal(2))
    async with rpcfw_memory(module.Echo()) as client:
        assert await client.stub(module.Echo).echo(message) == message


HIDING = {
    "struct": "class Message(msgspec.Struct): date: date",
    "optional": "@dataclass\nclass Message:\n    date: Optional[date] = None",
    "union": "@dataclass(slots=True)\nclass Message:\n    date: date | None = None",
    "named_tuple": "class Message(NamedTuple):\n    date: Optional[date] = None",
    "property": "@dataclass\nclass Message:\n    day: date\n    @property\n    def date(self): ...",
    "builtin": "@dataclass\nclass Message:\n    day: list[date] | date\n    list: int = 0",
}
DATES = ["from datetime import date", "if TYPE_CHECKING:\n    from datetime import date"]


@pytest.mark.parametrize("future", [False, True], ids=["native", "future"])
@pytest.mark.parametrize("imports", DATES, ids=["ordinary", "type_checking"])
@pytest.mark.parametrize("source", HIDING.values(), ids=HIDING)
async def test_a_field_does_not_hide_a_type(load, rpcfw_memory, source, imports, future):
    module = load(imports, source, ECHO, future=future)
    message = module.Message(date(2030, 1, 2))
    async with rpcfw_memory(module.Echo()) as client:
        assert await client.stub(module.Echo).echo(message) == message


@pytest.mark.parametrize("future", [False, True], ids=["native", "future"])
async def test_a_method_does_not_hide_a_type_but_a_constant_of_the_class_applies(load, rpcfw_memory, future):
    source = """
    from datetime import date
    @rpcfw.service
    class Diary:
        LIMIT = 1
        async def date(self) -> date: ...
        async def list(self, days: Annotated[list[date], msgspec.Meta(max_length=LIMIT)]) -> list[date]:
            return days
    """
    module = load(source, future=future)
    days = [date(2030, 1, 2)]
    async with rpcfw_memory(module.Diary()) as client:
        assert await client.stub(module.Diary).list(days) == days
        with pytest.raises(rpcfw.RpcError, match="length"):
            await client.stub(module.Diary).list(days * 2)


@pytest.mark.parametrize("future", [False, True], ids=["native", "future"])
def test_a_field_that_hides_a_type_from_pydantic_is_reported_with_the_fix(load, future):
    model = "class Message(pydantic.BaseModel):\n    date: Optional[date] = None"
    with pytest.raises(rpcfw.InterfaceError, match="hides the type of 'date' from pydantic; rename it"):
        load("from datetime import date", model, ECHO, future=future)


@pytest.mark.parametrize("future", [False, True], ids=["native", "future"])
async def test_a_dependency_alias_in_the_class_body_runs(load, rpcfw_memory, future):
    source = """
    @rpcfw.service
    class Api(Protocol):
        async def run(self) -> int: ...
    class Service(Api):
        Two = Annotated[int, rpcfw.Depends(lambda: 2)]
        async def run(self, two: Two = 0) -> int:
            return two
    """
    module = load(source, future=future)
    async with rpcfw_memory(module.Service()) as client:
        assert await client.stub(module.Api).run() == 2


async def test_a_condition_in_a_constraint_is_kept_beside_a_missing_type(load, rpcfw_memory):
    source = """
    LIMIT = None
    @rpcfw.service
    class Api:
        async def run(
            self, size: Annotated[int, msgspec.Meta(le=LIMIT or 5)], _: Annotated[Database, rpcfw.Depends(dict)]
        ) -> None: ...
    """
    module = load(source)
    async with rpcfw_memory(module.Api()) as client:
        with pytest.raises(rpcfw.RpcError, match="<= 5"):
            await client.stub(module.Api).run(6)


@pytest.mark.parametrize("future", [False, True], ids=["native", "future"])
def test_a_field_does_not_stand_in_for_a_type_that_cannot_be_imported(load, future):
    with pytest.raises(rpcfw.InterfaceError, match="import of 'Database'"):
        load("@dataclass\nclass Message:\n    Database: Optional[Database] = None", ECHO, future=future)


@pytest.mark.parametrize("future", [False, True], ids=["native", "future"])
async def test_an_inherited_constructor_is_read_in_its_own_module(load, rpcfw_memory, future):
    source = """
    import pydantic_settings
    class Settings(pydantic_settings.BaseSettings):
        deferred_size: int = 2
    @rpcfw.service
    class Api:
        async def run(self, settings: Settings = rpcfw.Depends(Settings)) -> int:
            return settings.deferred_size
    """
    module = load(source, future=future)
    async with rpcfw_memory(module.Api()) as client:
        assert await client.stub(module.Api).run() == 2


PROVIDED = """
@rpcfw.service
class Api:
    async def run(self, client: object = rpcfw.Depends(Client)) -> str:
        return repr(client.option)
"""


@pytest.mark.parametrize("future", [False, True], ids=["native", "future"])
@pytest.mark.parametrize("hint", ["Database | None", "Optional[Database]", "Optional[list['Unknown']]"])
async def test_an_option_of_a_class_needs_no_type(load, rpcfw_memory, hint, future):
    source = f"class Client:\n    def __init__(self, option: {hint} = None): self.option = option"
    module = load(source, PROVIDED, future=future)
    async with rpcfw_memory(module.Api()) as client:
        assert await client.stub(module.Api).run() == "None"


def test_a_name_that_may_be_a_dependency_is_reported_with_the_fix(load):
    module = load("class Client:\n    def __init__(self, option: Database = None): ...", PROVIDED)
    with pytest.raises(rpcfw.InterfaceError, match="may declare a dependency; if it does not, remove it"):
        rpcfw.serve(module.Api())


async def test_the_type_of_a_dependency_may_fail_to_import(load, rpcfw_memory, tmp_path):
    (tmp_path / "unconfigured.py").write_text("raise RuntimeError('no settings')")
    source = """
    if TYPE_CHECKING:
        from unconfigured import Engine
    @rpcfw.service
    class Api:
        async def run(self, engine: Engine = rpcfw.Depends(lambda: 2)) -> int:
            return engine
    """
    module = load(source)
    async with rpcfw_memory(module.Api()) as client:
        assert await client.stub(module.Api).run() == 2


async def test_a_dependency_in_an_init_var_runs(load, rpcfw_memory):
    source = """
    from dataclasses import InitVar
    @dataclass
    class Client:
        user: InitVar[Annotated[str, rpcfw.Depends(lambda: "ada")]] = None
        def __post_init__(self, user): self.option = user
    """
    module = load(source, PROVIDED)
    async with rpcfw_memory(module.Api()) as client:
        assert await client.stub(module.Api).run() == "'ada'"


@pytest.mark.parametrize("head", ["@dataclass\nclass Part:", "class Part(TypedDict):"])
def test_metadata_that_pydantic_ignores_inside_a_model_is_reported(load, head):
    module = load(
        "if TYPE_CHECKING:\n    from pydantic import Field",
        f"{head}\n    size: Annotated[int, Field(gt=0)]",
        "class Message(pydantic.BaseModel): part: Part",
        ECHO,
    )
    with pytest.raises(rpcfw.InterfaceError, match="pydantic ignores 'Field' in Part"):
        rpcfw.serve(module.Echo())


async def test_a_model_applies_deferred_metadata_inside_a_type(load, rpcfw_memory):
    model = "class Message(pydantic.BaseModel): size: Annotated[int, Gt(0)] | None"
    module = load("if TYPE_CHECKING:\n    from annotated_types import Gt", model, ECHO)
    async with rpcfw_memory(module.Echo()) as client:
        with pytest.raises(rpcfw.RpcError, match="greater than 0"):
            await client.stub(module.Echo).echo({"size": -1})


async def test_a_model_may_name_a_later_one(load, rpcfw_memory):
    module = load(
        "class Message(pydantic.BaseModel): part: Part\nclass Part(pydantic.BaseModel): size: int", ECHO
    )
    message = module.Message(part={"size": 1})
    async with rpcfw_memory(module.Echo()) as client:
        assert await client.stub(module.Echo).echo(message) == message


@pytest.mark.parametrize("price", ["Decimal", "decimal.Decimal"])
@pytest.mark.parametrize("earlier", ["", ECHO.replace("Message", "Base[str]")], ids=["unused", "used"])
async def test_a_typed_dict_may_extend_a_generic_one(load, rpcfw_memory, price, earlier):
    module = load(
        f"class Base(TypedDict, Generic[T]):\n    price: {price}\n    items: list[T]",
        earlier,
        f"class Message(Base[int]):\n    more: list[{price}]",
        ECHO,
    )
    message = {"price": Decimal(1), "items": [2], "more": [Decimal(3)]}
    async with rpcfw_memory(module.Echo()) as client:
        assert await client.stub(module.Echo).echo(message) == message
        with pytest.raises(rpcfw.RpcError, match="items"):
            await client.stub(module.Echo).echo({**message, "items": ["two"]})


async def test_a_local_message_may_name_itself(load, rpcfw_memory):
    module = load(
        """
        def declare():
            @dataclass
            class Message:
                price: Decimal
                parts: list[Message]

            @rpcfw.service
            class Echo:
                async def echo(self, value: Message) -> Message:
                    return value

            return Echo, Message
        """
    )
    echo, cls = module.declare()
    message = cls(Decimal(1), [cls(Decimal(2), [])])
    async with rpcfw_memory(echo()) as client:
        assert await client.stub(echo).echo(message) == message


SHOP = """
class Routed(rpcfw.Marker):
    database: Database | None = None

class TooCheap(rpcfw.ServiceError):
    minimum: Decimal

def logged(function):
    @functools.wraps(function)
    async def run(*args: Database) -> Database:
        return await function(*args)
    return run

@rpcfw.service
class Shop(Protocol):
    @Routed()
    @rpcfw.method(raises=[TooCheap])
    @logged
    async def pay(self, price: Decimal) -> list[Decimal]: ...
    def prices(self, last: Decimal | None = None) -> AsyncIterator[Decimal]: ...

class Store(Shop):
    database: Database

    def __init__(self, database: Database | None = None) -> None: ...

    @logged
    async def pay(self, amount: Decimal) -> Database:
        if amount < 1:
            raise TooCheap(amount + 1)
        return [amount]

    async def prices(self, end: Decimal | None = None) -> Database:
        yield end

def create(database: Database | None = None) -> Store:
    return Store()

async def scenario(simulation: Database) -> None: ...
"""


async def test_methods_errors_and_markers_may_name_type_checking_imports(load, rpcfw_memory):
    module = load(SHOP)
    async with rpcfw_memory(module.Store()) as client:
        shop = client.stub(module.Shop)
        assert list(inspect.signature(shop.pay).parameters) == ["price"]
        assert await shop.pay(Decimal(2)) == [Decimal(2)]
        assert [price async for price in shop.prices(Decimal(3))] == [Decimal(3)]
        with pytest.raises(module.TooCheap) as raised:
            await shop.pay(Decimal(0))
    assert raised.value.minimum == Decimal(1)


@pytest.mark.parametrize("annotation", ["Missing", "list[Missing]", "Missing | None"])
def test_an_unknown_name_is_an_interface_error(load, annotation):
    with pytest.raises(rpcfw.InterfaceError, match="refers to 'Missing', which is not defined") as raised:
        load(ECHO.replace("value: Message", f"value: {annotation}"))
    assert f"`{annotation}`" in str(raised.value)


def test_an_invalid_annotation_is_an_interface_error(load):
    with pytest.raises(rpcfw.InterfaceError, match="is not a valid type"):
        load(ECHO.replace("Message", "int[str]"))


def test_the_annotations_of_a_factory_are_not_evaluated(load):
    check_maker(load(SHOP).Store, "store", "pay", "Store")


async def test_the_command_line_loads_factories_and_scenarios(load):
    load(SHOP)
    assert find("deferred:scenario").__name__ == "scenario"
    for target in ("deferred:create", "deferred:Store"):
        async with load_to_serve(target, lambda: 1.0):
            pass


def test_generated_stubs_keep_an_alias_next_to_a_type_checking_import(load, tmp_path):
    module = load("Name = str | None", ECHO.replace("Message", "tuple[Name, Decimal]"))
    assert any(
        "value: tuple[Name, Decimal]" in file.text for file in generate(module.__name__, tmp_path / "stubs")
    )
