"""The verdicts of `rpcfw check` match real calls between old and new peers.

Field changes are applied to each kind of class, and other changes to a method. Old clients call new servers and vice
versa. Each side sends the values that its own version supports.
"""

from __future__ import annotations

import itertools
import sys
import textwrap
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

import rpcfw
from rpcfw import Code
from rpcfw._core.interface import compare, service_schema, spec_of
from tests.support.harness import Harness

Module = Callable[[str], ModuleType]

PRELUDE = """
import enum
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict
import msgspec, pydantic, rpcfw
class Card(msgspec.Struct, tag=True): number: int
class Cheque(msgspec.Struct, tag=True): number: int
"""
HEADS = {
    "dataclass": "@dataclass\nclass M:",
    "Struct": "class M(msgspec.Struct):",
    "sparse Struct": "class M(msgspec.Struct, omit_defaults=True):",
    "pydantic": "class M(pydantic.BaseModel):",
    "TypedDict": "class M(TypedDict):",
    "NamedTuple": "class M(NamedTuple):",
    "Struct like an array": "class M(msgspec.Struct, array_like=True):",
}
MAPS = ("dataclass", "Struct", "sparse Struct", "pydantic", "TypedDict")
ARRAYS = ("NamedTuple", "Struct like an array")
REFUSALS = (Code.FAILED_PRECONDITION, Code.INVALID_ARGUMENT, Code.INTERNAL, Code.UNIMPLEMENTED)
Version = tuple[str, list[dict[str, Any]]]
"""The fields of a class, and messages as far as they are given."""

ONE: Version = ("a: int", [{"a": 5}])
TWO: Version = ("a: int; b: int", [{"a": 5, "b": 6}])
TWO_OR_ONE: Version = ("a: int; b: int = 0", [{"a": 5}, {"a": 5, "b": 0}, {"a": 5, "b": 6}])
CHANGES: dict[str, tuple[Version, Version, str, dict[str, str]]] = {
    "add with a default": (ONE, TWO_OR_ONE, "safe", {"NamedTuple": "breaking"}),
    "add without a default": (ONE, TWO, "breaking", {}),
    "remove with a default": (TWO_OR_ONE, ONE, "safe", {"NamedTuple": "breaking"}),
    "remove without a default": (TWO, ONE, "breaking", {}),
    "give a default": (TWO, TWO_OR_ONE, "safe", {"TypedDict": "warning", "sparse Struct": "breaking"}),
    "take a default": (TWO_OR_ONE, TWO, "warning", {"TypedDict": "breaking", "sparse Struct": "breaking"}),
    "rename with a default": (
        TWO_OR_ONE,
        ("a: int; c: int = 0", [{"a": 5}, {"a": 5, "c": 6}]),
        "warning",
        {},
    ),
    "rename without a default": (
        TWO,
        ("a: int; c: int", [{"a": 5, "c": 6}]),
        "breaking",
        dict.fromkeys(ARRAYS, "warning"),
    ),
    "reorder": (TWO, ("b: int; a: int", [{"b": 6, "a": 5}]), "safe", dict.fromkeys(ARRAYS, "breaking")),
    "int to float": (ONE, ("a: float", [{"a": 5.5}]), "breaking", {}),
    "int to str": (ONE, ("a: str", [{"a": "x"}]), "breaking", {}),
    "allow None": (ONE, ("a: int | None", [{"a": 5}, {"a": None}]), "warning", {}),
    "forbid None": (("a: int | None", [{"a": 5}, {"a": None}]), ONE, "breaking", {}),
    "add a value": (
        ("a: Literal['x', 'y']", [{"a": "x"}, {"a": "y"}]),
        ("a: Literal['x', 'y', 'z']", [{"a": "x"}, {"a": "z"}]),
        "warning",
        {},
    ),
    "remove a value": (
        ("a: Literal['x', 'y']", [{"a": "x"}, {"a": "y"}]),
        ("a: Literal['x']", [{"a": "x"}]),
        "breaking",
        {},
    ),
    "replace all values": (
        ("a: Literal['x']", [{"a": "x"}]),
        ("a: Literal['y']", [{"a": "y"}]),
        "breaking",
        {},
    ),
    "a value to any text": (
        ("a: Literal['x']", [{"a": "x"}]),
        ("a: str", [{"a": "x"}, {"a": "y"}]),
        "warning",
        {},
    ),
    "loosen a constraint": (
        ("a: Annotated[int, rule(le=5)]", [{"a": 5}]),
        ("a: Annotated[int, rule(le=6)]", [{"a": 5}, {"a": 6}]),
        "warning",
        {},
    ),
    "tighten a constraint": (
        ("a: Annotated[int, rule(le=6)]", [{"a": 5}, {"a": 6}]),
        ("a: Annotated[int, rule(le=5)]", [{"a": 5}]),
        "breaking",
        {},
    ),
}

Method = tuple[str, list[dict[str, Any]]]
"""The methods of a service, and the arguments for calls of the one named f."""

PLAIN: Method = ("async def f(self, a: int) -> Any: return a", [{"a": 1}])
DEFAULT: Method = ("async def f(self, a: int = 0) -> Any: return a", [{}, {"a": 1}])
CARD: Method = ("async def f(self, a: Card) -> Any: return a", [{"a": "Card(1)"}])
CARD_OR_CHEQUE: Method = (
    "async def f(self, a: Card | Cheque) -> Any: return a",
    [{"a": "Card(1)"}, {"a": "Cheque(1)"}],
)
GONE = """class Gone(rpcfw.ServiceError): {}
@rpcfw.method(raises=[Gone])
async def f(self) -> None: raise Changes.Gone(1)"""
METHODS: dict[str, tuple[Method, Method, str]] = {
    "a parameter with a default": (
        PLAIN,
        # Like a call of a new method, a call that sets `b` needs a new server. See test_unknown_arguments.py.
        ("async def f(self, a: int, b: int = 0) -> Any: return a", [{"a": 1}, {"a": 1, "b": 0}]),
        "safe",
    ),
    "a parameter without a default": (
        PLAIN,
        ("async def f(self, a: int, b: int) -> Any: return a", [{"a": 1, "b": 2}]),
        "breaking",
    ),
    "a default for a parameter": (PLAIN, DEFAULT, "safe"),
    "no default for a parameter": (DEFAULT, PLAIN, "warning"),
    "another name of a parameter with a default": (
        (DEFAULT[0], [{}]),  # the warning says to stop passing the parameter first
        ("async def f(self, b: int = 0) -> Any: return b", [{}, {"b": 1}]),
        "warning",
    ),
    "another name of a parameter": (
        PLAIN,
        ("async def f(self, b: int) -> Any: return b", [{"b": 1}]),
        "breaking",
    ),
    "parameters in another order": (
        ("async def f(self, a: int, b: int) -> Any: return a", [{"a": 1, "b": 2}]),
        ("async def f(self, b: int, a: int) -> Any: return a", [{"a": 1, "b": 2}]),
        "safe",
    ),
    "a member of a union": (CARD, CARD_OR_CHEQUE, "warning"),
    "a member of a union less": (CARD_OR_CHEQUE, CARD, "breaking"),
    "a result that may be None": (
        ("async def f(self) -> int: return 1", [{}]),
        ("async def f(self) -> int | None: return 1", [{}]),
        "warning",
    ),
    "a wider result": (
        ("async def f(self) -> int: return 1", [{}]),
        ("async def f(self) -> float: return 1.5", [{}]),
        "breaking",
    ),
    "another method": (PLAIN, (f"{PLAIN[0]}\nasync def g(self) -> None: ...", PLAIN[1]), "safe"),
    "a method less": (
        (f"{PLAIN[0]}\nasync def g(self) -> None: ...", PLAIN[1]),
        ("async def g(self) -> None: ...", []),
        "breaking",
    ),
    "a one-way call": (
        ("async def f(self) -> None: ...", [{}]),
        ("@rpcfw.method(oneway=True)\nasync def f(self) -> None: ...", [{}]),
        "warning",
    ),
    "a stream of results": (
        ("async def f(self) -> int: return 1", [{}]),
        ("async def f(self) -> AsyncIterator[int]: yield 1", [{}]),
        "breaking",
    ),
    "a new field of an error": (
        (GONE.format("left: int"), [{}]),
        (GONE.format("left: int; sku: str = ''"), [{}]),
        "safe",
    ),
}

SERVICE = """
@rpcfw.service("tests.Changes")
class Changes:
    async def take(self, m: M) -> dict[str, Any]:
        return {name: getattr(m, name, None) for name in M.__annotations__} if not isinstance(m, dict) else m

    async def give(self, index: int) -> M:
        return MESSAGES[index]
"""


@pytest.fixture
def module(monkeypatch: pytest.MonkeyPatch) -> Module:
    """Run source text as a module of its own."""
    numbers = itertools.count()

    def run(source: str) -> ModuleType:
        made = ModuleType(f"changes_{next(numbers)}")
        monkeypatch.setitem(sys.modules, made.__name__, made)
        exec(
            compile(PRELUDE + textwrap.dedent(source), made.__name__, "exec", dont_inherit=True),
            made.__dict__,
        )
        return made

    return run


@pytest.fixture
async def memory() -> Any:
    harness = Harness("mem")
    yield harness
    await harness.close()


def declared(module: Module, head: str, version: Version) -> ModuleType:
    fields, messages = version
    if "TypedDict" in head:
        fields = "; ".join(
            f"{name}: NotRequired[{kind.removesuffix(' = 0')}]"
            if kind.endswith(" = 0")
            else f"{name}: {kind}"
            for name, kind in (field.split(": ", 1) for field in fields.split("; "))
        )
    rule = "pydantic.Field" if "BaseModel" in head else "msgspec.Meta"
    made = module(
        f"rule = {rule}\n{head} {fields}\nMESSAGES = [M(**message) for message in {messages!r}]\n{SERVICE}"
    )
    made.SENT = messages
    return made


async def refused(harness: Harness, sender: ModuleType, receiver: ModuleType) -> list[bool]:
    """Return, for each message, whether it is rejected or altered as an argument and as a result."""
    outcomes = []
    as_client = harness.connect(await harness.serve(receiver.Changes())).stub(sender.Changes)
    as_server = harness.connect(await harness.serve(sender.Changes())).stub(receiver.Changes)
    for index, message in enumerate(sender.MESSAGES):
        sent = {
            name: value for name, value in sender.SENT[index].items() if name in receiver.M.__annotations__
        }
        for call in (as_client.take(message), as_server.give(index)):
            try:
                got = await call
            except rpcfw.RpcError as error:
                outcomes.append(error.code in REFUSALS)
            else:
                got = got if isinstance(got, dict) else {name: getattr(got, name) for name in sent}
                outcomes.append(not sent.items() <= got.items())
    return outcomes


def level_between(old: ModuleType, new: ModuleType) -> str:
    changes = compare(service_schema(spec_of(old.Changes)), service_schema(spec_of(new.Changes)))
    if any(change.breaking for change in changes):
        return "breaking"
    return "warning" if any(change.warning for change in changes) else "safe"


@pytest.mark.slow_cases
@pytest.mark.one_loop
@pytest.mark.parametrize("kind", HEADS)
@pytest.mark.parametrize("change", CHANGES)
async def test_the_check_predicts_the_effect_of_message_changes(
    memory: Harness, module: Module, change: str, kind: str
) -> None:
    before, after, level, others = CHANGES[change]
    old, new = (declared(module, HEADS[kind], version) for version in (before, after))
    level = others.get(kind, level)
    assert level_between(old, new) == level
    of_old, of_new = await refused(memory, old, new), await refused(memory, new, old)
    if any(of_old) or all(of_new):
        assert level == "breaking"
    elif any(of_new):
        assert level in ("warning", "breaking")
    else:
        assert level != "breaking"


def with_methods(module: Module, version: Method) -> ModuleType:
    body, calls = version
    made = module(f"@rpcfw.service('tests.Changes')\nclass Changes:\n{textwrap.indent(body, '    ')}\n")
    made.CALLS = [
        {
            name: eval(value, made.__dict__) if isinstance(value, str) else value
            for name, value in call.items()
        }
        for call in calls
    ]
    return made


async def failures(harness: Harness, client: ModuleType, server: ModuleType) -> list[bool]:
    """For each call that a client makes, whether it fails with a server, other than by an error that is declared."""
    stub = harness.connect(await harness.serve(server.Changes())).stub(client.Changes)
    outcomes = []
    for arguments in client.CALLS:
        result = stub.f(**arguments)
        try:
            _ = [item async for item in result] if hasattr(result, "__aiter__") else await result
        except rpcfw.RpcError as error:
            outcomes.append(error.code in REFUSALS)
        except rpcfw.ServiceError:
            outcomes.append(False)
        else:
            outcomes.append(False)
    return outcomes


@pytest.mark.slow_cases
@pytest.mark.parametrize("change", METHODS)
async def test_the_check_predicts_the_effect_of_method_changes(
    memory: Harness, module: Module, change: str
) -> None:
    before, after, level = METHODS[change]
    old, new = with_methods(module, before), with_methods(module, after)
    assert level_between(old, new) == level
    of_old, of_new = await failures(memory, old, new), await failures(memory, new, old)
    if any(of_old) or (of_new and all(of_new)):
        assert level == "breaking"
    elif any(of_new):
        assert level == "warning"
    else:
        assert level != "breaking"
