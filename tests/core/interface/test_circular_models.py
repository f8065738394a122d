"""Models in two files that refer to each other, and import each other for type checkers only."""

from __future__ import annotations

import importlib
import py_compile
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType

import pytest

import rpcfw
from rpcfw.errors import InterfaceError

HEAD = """
from __future__ import annotations
import dataclasses
import typing
from typing import TYPE_CHECKING
import msgspec
import pydantic
import rpcfw
"""
ORDERS = """
if TYPE_CHECKING:
    from .customers import Customer

@decorator
class Order(Base):
    id: int
    customer: Customer | None = None
"""
CUSTOMERS = """
if typing.TYPE_CHECKING:
    import circular.orders as o

@decorator
class Customer(Base):
    name: str
    orders: list[o.Order]
"""
SERVICE = """
@rpcfw.service
class Echo:
    async def echo(self, order: Order) -> Order:
        return order
"""
KINDS = {
    "dataclasses": "decorator, Base = dataclasses.dataclass, object",
    "Structs": "decorator, Base = (lambda cls: cls), msgspec.Struct",
    "pydantic models": "decorator, Base = (lambda cls: cls), pydantic.BaseModel",
}

Import = Callable[[dict[str, str]], ModuleType]


@pytest.fixture
def import_last(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Import]:
    """Write files of a package called circular, and import the last of them."""
    monkeypatch.syspath_prepend(tmp_path)

    def write(files: dict[str, str]) -> ModuleType:
        (tmp_path / "circular").mkdir(exist_ok=True)
        for name, text in files.items():
            (tmp_path / "circular" / f"{name}.py").write_text(HEAD + textwrap.dedent(text))
        return importlib.import_module(f"circular.{name}")

    yield write
    for name in [name for name in sys.modules if name.partition(".")[0] == "circular"]:
        del sys.modules[name]


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS.keys())
async def test_models_that_import_each_other_for_type_checkers_only_arrive(
    import_last: Import, kind: str
) -> None:
    orders, customers = f"{kind}\n{ORDERS}", f"{kind}\n{CUSTOMERS}"
    module = import_last(
        {"orders": orders, "customers": customers, "service": f"from .orders import Order\n{SERVICE}"}
    )
    from circular.customers import Customer  # type: ignore[import-not-found]  # written above

    order = module.Order(id=1, customer=Customer(name="Ada", orders=[module.Order(id=2)]))
    async with rpcfw.serve(module.Echo()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(module.Echo).echo(order) == order


def test_an_unresolvable_circular_import_is_reported_with_the_file_and_the_fix(
    import_last: Import,
) -> None:
    kind = KINDS["dataclasses"]
    orders = f"{kind}\n{ORDERS}{SERVICE}"
    customers = (
        f"from .orders import Order\n{kind}\n@decorator\nclass Customer(Base):\n    orders: list[Order]"
    )
    message = (
        r"Order\.customer: cannot resolve the annotation `Customer \| None` because the `if TYPE_CHECKING:` "
        r"import of 'Customer' in .*/circular/orders\.py failed: cannot import name 'Customer' .*; "
        r"if the import is circular, declare the service in a separate module that imports both"
    )
    with pytest.raises(InterfaceError, match=message):
        import_last({"orders": orders, "customers": customers})


def test_an_undefined_name_is_reported_with_the_file_that_uses_it(import_last: Import) -> None:
    models = "@dataclasses.dataclass\nclass Order:\n    customer: Customer"
    message = (
        r"Order\.customer: .* refers to 'Customer', which is not defined in "
        r".*/circular/models\.py; define or import the name in that module before the service is declared$"
    )
    with pytest.raises(InterfaceError, match=message):
        import_last({"models": models, "service": f"from .models import Order\n{SERVICE}"})


def test_an_import_for_type_checkers_in_a_module_without_source_is_reported_with_the_cause(
    import_last: Import, tmp_path: Path
) -> None:
    source = tmp_path / "models.py"
    source.write_text(
        f"{HEAD}if TYPE_CHECKING:\n    from decimal import Decimal\n"
        "@dataclasses.dataclass\nclass Order:\n    price: Decimal"
    )
    py_compile.compile(str(source), str(tmp_path / "circular/models.pyc"))
    source.unlink()
    with pytest.raises(InterfaceError, match=r"'Decimal'.* source is missing, .*`if TYPE_CHECKING:`"):
        import_last({"service": f"from .models import Order\n{SERVICE}"})
