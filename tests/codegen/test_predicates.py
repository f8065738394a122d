"""The type guards that are generated for declared errors."""

from tests.codegen.conftest import Project

SERVICE = """
class OutOfStock(rpcfw.ServiceError):
    sku: str

@rpcfw.service
class {name}(Protocol):
    @rpcfw.method(raises=[OutOfStock, KeyError])
    async def get(self, order_id: int) -> Order: ...
"""


def test_a_type_guard_recognizes_only_its_error(project: Project) -> None:
    project.module("contract.py", SERVICE.format(name="Orders"))
    project.write("contract", "stubs")
    stubs, contract = project.load("stubs"), project.loaded("contract")
    assert stubs.is_out_of_stock(contract.OutOfStock("tea"))
    assert not stubs.is_out_of_stock(KeyError())
    assert stubs.is_out_of_stock.__annotations__["return"] == "TypeGuard[OutOfStock]"


def test_errors_with_the_same_name_are_qualified_and_shared_errors_are_exported_once(
    project: Project,
) -> None:
    project.package("shop")
    project.module("shop/orders.py", SERVICE.format(name="Orders"))
    project.module("shop/carts.py", SERVICE.format(name="Carts"))
    project.write("shop", "shop/stubs")
    stubs, carts = project.load("shop.stubs"), project.loaded("shop.carts")
    guards = [name for name in stubs.__all__ if name.startswith("is_")]
    assert guards == ["is_key_error", "is_shop_carts_out_of_stock", "is_shop_orders_out_of_stock"]
    assert [getattr(stubs, name)(carts.OutOfStock("tea")) for name in guards] == [False, True, False]


def test_an_error_that_cannot_be_imported_has_no_type_guard(project: Project) -> None:
    hidden = SERVICE.format(name="Orders").replace("KeyError", "type('Hidden', (Exception,), {})")
    text = project.contract(hidden)
    assert "def is_out_of_stock(" in text
    assert "hidden" not in text
