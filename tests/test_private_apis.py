"""The private APIs that rpcfw uses are listed on the architecture page.

The other tests cover those whose removal would not raise an error, because rpcfw only sets them or has a fallback.
"""

import ast
import asyncio
import dataclasses
import functools
import gc
import re
import typing
from pathlib import Path

import pydantic
import pytest
import sqlalchemy
import typing_extensions
from sqlalchemy import orm

from rpcfw._core.codec.common.functions import on_first_use
from rpcfw._core.hints import is_protocol
from rpcfw._core.snapshot import is_mapped
from rpcfw._core.tree import node_of
from rpcfw._protocols.protobuf.forms import _is_simple_dataclass

ROOT = Path(__file__).parents[1]
DOCUMENTED = {
    *("_asdict", "_field_defaults", "_name_", "_value_"),  # named tuples and enums
    *("_current_frames", "_getframe"),  # sys
    *("_enter_task", "_leave_task", "_register_task", "_unregister_task"),  # "Extending asyncio"
    "_exit",  # of os
}


def underscore_names():
    """Return the names with one leading underscore that the sources use, but do not define."""
    used, defined = set(), {"_core"}
    for path in (*ROOT.glob("rpcfw/**/*.py"), *ROOT.glob("codegen/**/*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            match node:
                case (
                    ast.FunctionDef(name=name)
                    | ast.AsyncFunctionDef(name=name)
                    | ast.ClassDef(name=name)
                    | ast.Name(name, ast.Store())
                    | ast.Attribute(ast.Name("self" | "cls"), name, ast.Store())
                ):
                    defined.add(name)
                case (
                    ast.Attribute(attr=name)
                    | ast.Call(ast.Name("getattr" | "hasattr"), [_, ast.Constant(str(name)), *_])
                    | ast.keyword(str(name))
                ):
                    used.add(name)
                case ast.ImportFrom(str(module), names) if not module.startswith("rpcfw"):
                    used.update(module.split("."), (each.name for each in names))
    return {name for name in used - defined if re.match(r"_(?!_|rpcfw_|grpcio_)\w", name)}


@pytest.mark.slow
def test_the_architecture_page_lists_each_private_name():
    page = (ROOT / "docs/internals/architecture.md").read_text(encoding="utf-8")
    names = underscore_names()
    assert "_run_exitfuncs" in names
    assert names - DOCUMENTED - set(re.findall(r"\w+", page.partition("## Private APIs")[2])) == set()


@pytest.mark.slow
@pytest.mark.parametrize("logs", [True, False])
def test_log_destroy_pending_decides_whether_a_dropped_task_is_reported(logs):
    loop, reports = asyncio.new_event_loop(), []
    loop.set_exception_handler(lambda _, context: reports.append(context["message"]))
    task = loop.create_task(asyncio.Event().wait())
    task._log_destroy_pending = logs
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()
    del task
    gc.collect()
    assert reports == ["Task was destroyed but it is pending!"] * logs


def test_dataclasses_reveal_that_they_are_frozen_and_have_a_generated_init():
    generated = dataclasses.make_dataclass("Generated", ["x"], frozen=True)
    written = dataclasses.make_dataclass(
        "Written", ["x"], init=False, namespace={"__init__": lambda _, x: None}
    )
    assert (generated.__dataclass_params__.frozen, written.__dataclass_params__.frozen) == (True, False)
    assert (_is_simple_dataclass(generated), _is_simple_dataclass(written)) == (True, False)


def test_classes_reveal_whether_instances_have_a_dict_and_weak_references():
    plain, slotted = type("Plain", (), {}), type("Slotted", (), {"__slots__": ()})
    assert plain.__dictoffset__
    assert plain.__weakrefoffset__
    assert (slotted.__dictoffset__, slotted.__weakrefoffset__) == (0, 0)


def test_a_forward_reference_has_its_text():
    assert typing.ForwardRef("list[Order]").__forward_arg__ == "list[Order]"


def test_pydantic_reveals_its_dataclasses_and_the_type_of_extra_fields():
    class Open(pydantic.BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, int]

    @pydantic.dataclasses.dataclass
    class Point:
        x: int

    assert node_of(Open).extra.cls is int
    assert Point.__is_pydantic_dataclass__


@pytest.mark.parametrize("protocol", [typing.Protocol, typing_extensions.Protocol])
def test_a_protocol_is_distinguished_from_its_implementation(protocol):
    class Interface(protocol[typing.AnyStr]): ...

    class Implementation(Interface[str]): ...

    assert (is_protocol(Interface), is_protocol(Implementation)) == (True, False)


def test_an_imperatively_mapped_class_is_a_row():
    row, registry = type("Row", (), {}), orm.registry()
    assert not is_mapped(row)
    key = sqlalchemy.Column("id", sqlalchemy.Integer, primary_key=True)
    registry.map_imperatively(row, sqlalchemy.Table("rows", registry.metadata, key))
    assert is_mapped(row)


@pytest.mark.parametrize("target", [hex, functools.partial(int, base=16)], ids=["function", "partial"])
def test_setstate_points_a_partial_at_the_function_that_is_built_on_first_use(target):
    builds = []
    lazy = on_first_use(lambda: builds.append(target) or target)
    value = 255 if target is hex else "ff"
    assert builds == []
    assert [lazy(value), lazy(value)] == [target(value)] * 2
    assert builds == [target]
    assert lazy.func is getattr(target, "func", target)  # later calls pass through no wrapper


def test_a_function_whose_first_build_fails_is_built_again():
    targets = []
    lazy = on_first_use(targets.pop)
    with pytest.raises(IndexError):
        lazy(255)
    targets.append(hex)
    assert lazy(255) == "0xff"
