"""One table of the places that have annotations, by each way of deferring a name, with and without the future import.

A deferred name gives the same result as an ordinary one, or an error at startup that names it.
"""

import importlib
import re
import sys
import textwrap
from decimal import Decimal
from typing import NamedTuple

import pytest

import rpcfw

LIBRARY = """
import enum
from collections.abc import Iterator
from decimal import Decimal
from typing import Annotated
from pydantic import Field
import rpcfw
from rpcfw import Call, Depends

def deny() -> None:
    raise rpcfw.RpcError(rpcfw.Code.PERMISSION_DENIED, "only for admins")

def price_of(message):
    return message["price"] if isinstance(message, dict) else message.price

class Color(enum.StrEnum):
    RED = "red"
    BLUE = "blue"

LIMIT = 10
Admin = Annotated[None, Depends(deny)]
Positive = Annotated[int, Field(gt=0)]
Decision = bool | None
"""
HEADER = """
import collections.abc, dataclasses, msgspec, pydantic, rpcfw, rpcfw.http, table_library
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple, Protocol, TypedDict
from table_library import deny, price_of
"""
DENIED, INVALID = rpcfw.Code.PERMISSION_DENIED, rpcfw.Code.INVALID_ARGUMENT


class Place(NamedTuple):
    """A module that defines `Service`. Its deferred annotation is written as ``<<annotation>>``."""

    name: str
    source: str
    argument: object
    expected: object
    is_read_at_import: bool = False
    is_needed: bool = True


def service(parameters, result="value", before="", decorator=""):
    return f"""
{textwrap.dedent(before)}
@rpcfw.service
class Service:
    {decorator}
    async def run(self, {parameters}) -> str:
        return repr({result})
"""


def implementation(parameters, result="value", declared="int", before=""):
    return f"""
{textwrap.dedent(before)}
@rpcfw.service
class Api(Protocol):
    async def run(self, value: {declared}) -> str: ...
class Service(Api):
    async def run(self, {parameters}) -> str:
        return repr({result})
"""


def provided(provider):
    return service("value: int, other: object = rpcfw.Depends(provider)", "other", provider)


def declared(name, source, argument, expected):
    return Place(name, source, argument, expected, is_read_at_import=True)


ONE = repr(Decimal(1))
CLASSES = {
    "dataclass": "@dataclasses.dataclass\nclass Message:",
    "struct": "class Message(msgspec.Struct):",
    "typed_dict": "class Message(TypedDict):",
    "model": "class Message(pydantic.BaseModel):",
}
PLACES = {
    "parameter": declared("Decimal", service("value: <<Decimal | None>>"), Decimal(1), ONE),
    "metadata": declared("Field", service("value: <<Annotated[int, Field(gt=0)]>>"), -1, INVALID),
    "bound": declared("LIMIT", service("value: <<Annotated[int, pydantic.Field(le=LIMIT)]>>"), 11, INVALID),
    "literal": declared("Color", service("value: <<Literal[Color.RED]>>"), "blue", INVALID),
    "alias": declared("Positive", service("value: <<Positive>>"), -1, INVALID),
    "type_statement": declared(
        "Field", service("value: Size", before="type Size = <<Annotated[int, Field(gt=0)]>>"), -1, INVALID
    ),
    "depends": declared("Depends", service("value: int, _: <<Annotated[None, Depends(deny)]>>"), 1, DENIED),
    "dependency_alias": declared("Admin", service("value: int, _: <<Admin>> = None"), 1, DENIED),
    "beside_a_dependency": declared(
        "Decimal", service("value: <<Decimal>>, _: Annotated[None, rpcfw.Depends(deny)]"), Decimal(1), DENIED
    ),
    "beside_a_lambda": declared(
        "Decimal",
        service("value: <<Decimal>>, two: Annotated[int, rpcfw.Depends(lambda: 2)]", "value / two * two"),
        Decimal(1),
        repr(Decimal("1.0")),
    ),
    "implementation_metadata": Place(
        "Field", implementation("value: <<Annotated[int, Field(gt=0)]>>"), -1, INVALID
    ),
    "implementation_bound": Place(
        "LIMIT", implementation("value: <<Annotated[int, pydantic.Field(le=LIMIT)]>>"), 11, INVALID
    ),
    "implementation_alias": Place("Positive", implementation("value: <<Positive>>"), -1, INVALID),
    "implementation_dependency": Place("Admin", implementation("value: int, _: <<Admin>> = None"), 1, DENIED),
    "implementation_type_statement": Place(
        "Admin", implementation("value: int, _: Check = None", before="type Check = <<Admin>>"), 1, DENIED
    ),
    "provider_dependency": Place("Admin", provided("def provider(_: <<Admin>> = None): ..."), 1, DENIED),
    "provider_call": Place(
        "Call", provided("def provider(call: <<Call | None>> = None): return call.method.name"), 1, "'run'"
    ),
    "constructor": Place(
        "Admin", provided("class provider:\n def __init__(self, _: <<Admin>> = None): ..."), 1, DENIED
    ),
    "dataclass_constructor": Place(
        "Admin", provided("@dataclasses.dataclass\nclass provider:\n check: <<Admin>> = None"), 1, DENIED
    ),
    "struct_constructor": Place(
        "Admin", provided("class provider(msgspec.Struct):\n check: <<Admin>> = None"), 1, DENIED
    ),
    "guard_parameter": Place(
        "Admin",
        service("value: int", before="def check(_: <<Admin>> = None): ...", decorator="@rpcfw.guard(check)"),
        1,
        DENIED,
    ),
    "guard_result": Place(
        "Decision",
        service("value: int", before="def check() -> <<Decision>>: ...", decorator="@rpcfw.guard(check)"),
        1,
        DENIED,
    ),
    "dependency_type": Place(
        "Decimal",
        service("value: int, two: <<Decimal>> = rpcfw.Depends(lambda: 2)", "two"),
        1,
        "2",
        is_needed=False,
    ),
    "annotated_dependency_type": Place(
        "Decimal",
        service("value: int, _: <<Annotated[list[Decimal] | None, rpcfw.Depends(deny)]>>"),
        1,
        DENIED,
        is_needed=False,
    ),
    "aliased_dependency_type": Place(
        "Decimal",
        implementation(
            "value: int, _: Check", before="type Check = <<Annotated[Decimal, rpcfw.Depends(deny)]>>"
        ),
        1,
        DENIED,
        is_needed=False,
    ),
    "nested_dependency_type": Place(
        "Decimal",
        provided("def provider(_: <<Annotated[Decimal, rpcfw.Depends(deny)]>>) -> <<Decimal>>: ..."),
        1,
        DENIED,
        is_needed=False,
    ),
    **{
        kind: declared(
            "Decimal",
            service("value: Message", "price_of(value)", f"{head}\n price: <<Decimal>>"),
            {"price": Decimal(1)},
            ONE,
        )
        for kind, head in CLASSES.items()
    },
    "named_tuple": declared(
        "Decimal",
        service("value: Message", "value.price", "class Message(NamedTuple):\n price: <<Decimal>>"),
        (Decimal(1),),
        ONE,
    ),
    **{
        f"{kind}_metadata": declared(
            "Field",
            service("value: Message", before=f"{head}\n size: <<Annotated[int, Field(gt=0)]>>"),
            {"size": -1},
            INVALID,
        )
        for kind, head in CLASSES.items()
    },
    "type_variable": declared(
        "Decimal",
        service("value: Box", "value.item", "@dataclasses.dataclass\nclass Box[T: <<Decimal>>]:\n item: T"),
        {"item": Decimal(1)},
        ONE,
    ),
    "blocking_generator": declared(
        "Iterator",
        """
@rpcfw.service
class Service:
    @rpcfw.in_thread
    def items(self) -> <<Iterator[int]>>:
        yield 1
    async def run(self, value: int) -> str:
        return rpcfw.spec_of(self).methods["items"].kind.name
""",
        1,
        "SERVER_STREAM",
    ),
    "replicated_state": declared(
        "Decimal",
        service(
            "value: int",
            "rpcfw.spec_of(Ledger).methods['add'].parameters[0].type(1)",
            """
            @rpcfw.raft.replicated
            @rpcfw.service
            class Ledger:
                prices: <<list[Decimal]>>
                async def add(self, price: <<Decimal>>) -> None: ...
            """,
        ),
        1,
        ONE,
    ),
    "error_hook": Place(
        "Call",
        service(
            "value: int",
            "ErrorFormat(hook).bodies",
            """
            from rpcfw._protocols.http.failures.error_format import ErrorFormat
            def hook(failure: <<Call>>) -> tuple[Literal[422], int]: ...
            """,
        ),
        1,
        repr({422: [int]}),
        is_needed=False,
    ),
}
WAYS = {
    "ordinary": ("from table_library import {}", ""),
    "type_checking": ("if TYPE_CHECKING:\n from table_library import {}", ""),
    "later": ("", "from table_library import {}"),
    "quoted": ("if TYPE_CHECKING:\n from table_library import {}", ""),
    "missing": ("if TYPE_CHECKING:\n from not_installed import {}", ""),
}
"""The lines before and after the declarations."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("table")
    (folder / "table_library.py").write_text(LIBRARY)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        yield folder
    for name in [name for name in sys.modules if name.startswith("table_")]:
        del sys.modules[name]


@pytest.mark.parametrize("future", ["", "from __future__ import annotations"], ids=["native", "future"])
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("key", PLACES)
async def test_a_deferred_name_is_never_ignored(folder, rpcfw_memory, key, way, future):
    place = PLACES[key]
    before, after = (each.format(place.name) for each in WAYS[way])
    source = re.sub("<<|>>", '"' if way == "quoted" else "", place.source)
    module = f"table_{key}_{way}_{bool(future)}"
    (folder / f"{module}.py").write_text(f"{future}\n{HEADER}\n{before}\n{source}\n{after}")
    importlib.invalidate_caches()

    is_undefined = way == "missing" or (way == "later" and place.is_read_at_import)
    # pydantic builds a model's validator without the metadata, before rpcfw sees the class.
    is_too_late = (key, way, future) == ("model_metadata", "type_checking", "")
    if (is_undefined and place.is_needed) or is_too_late:
        with pytest.raises(rpcfw.InterfaceError, match=f"'{place.name}'"):
            rpcfw.serve(importlib.import_module(module).Service())
        return
    cls = importlib.import_module(module).Service
    async with rpcfw_memory(cls()) as client:
        try:
            outcome = await client.stub(cls).run(place.argument)
        except rpcfw.RpcError as error:
            outcome = error.code
    assert outcome == place.expected
