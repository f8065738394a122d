"""A stub that is older than its interface fails at import and names `rpcfw gen`."""

import shutil

import pytest

import rpcfw
import rpcfw.blocking
from tests.released.releases import LATEST

CONTRACT = """
@rpcfw.service("shop.Orders")
class Orders:
    async def place(self, {}) -> str:
        return " ".join(f"{{name}}={{value}}" for name, value in locals().items() if name != "self")
"""
BEFORE = CONTRACT.format('sku: str, amount: int = 1, *, note: str = ""')


def stale(project, after, before=BEFORE):
    project.module("contract.py", before)
    project.write("contract", "stubs")
    project.module("contract.py", after)
    return project.load("stubs.contract")


@pytest.mark.parametrize(
    "parameters",
    [
        'sku: str, amount: int = 1, *, coupon: str = "", note: str = ""',
        'sku: str, amount: int = 1, *, coupon: str = ""',
        'sku: str, price: int = 1, *, note: str = ""',
        'sku: str, note: str = "", amount: int = 1',
        'sku: str, amount: int, *, note: str = ""',
        'sku: str, amount: int = 1, *, note: str = "", shop: str',
        "sku: str, amount: int = 1",
        'sku: str, amount: int = 1, *, note: str = "", shop: str = "main"',
        'sku: str, amount: int = 2, *, note: str = ""',
        'sku: str, amount: float = 1.0, *, note: str = ""',
        'sku: str = "", amount: int = 1, *, note: str = ""',
        'sku: str, *, amount: int = 1, note: str = ""',
        'sku: str, amount: int = 1, note: str = ""',
        'product: str, amount: int = 1, *, note: str = ""',
    ],
)
def test_a_stub_with_other_parameters_fails_at_import(project, parameters):
    with pytest.raises(
        rpcfw.InterfaceError, match=r"stubs.contract is out of date: shop.Orders.place .*rpcfw gen"
    ):
        stale(project, CONTRACT.format(parameters))
    project.write("contract", "stubs")
    assert project.load("stubs.contract").OrdersStub


def test_swapped_required_parameters_fail_at_import(project):
    with pytest.raises(rpcfw.InterfaceError, match=r"now takes \(payee, payer\) instead of \(payer, payee\)"):
        stale(project, CONTRACT.format("payee: str, payer: str"), CONTRACT.format("payer: str, payee: str"))


def test_a_result_that_became_a_stream_fails_at_import(project):
    with pytest.raises(rpcfw.InterfaceError, match="now returns a stream"):
        stale(project, BEFORE.replace("-> str", "-> AsyncIterator[str]").replace("return", "yield"))


def test_a_removed_method_names_the_generator(project):
    with pytest.raises(KeyError, match=r"no method 'place'.*rpcfw gen"):
        stale(project, BEFORE.replace("place", "order"))


def test_a_stub_works_without_a_method_that_was_added(project):
    stubs = stale(project, BEFORE + "    async def order(self) -> None: ...\n")
    assert not hasattr(stubs.OrdersStub, "order")


def test_a_method_that_only_keeps_its_wire_name_fails_at_import(project):
    renamed = BEFORE.replace("async def place", '@rpcfw.method(name="place")\n    async def order')
    with pytest.raises(rpcfw.InterfaceError, match=r"Orders.order is missing .* has 'place' .*rpcfw gen"):
        stale(project, renamed)


def test_a_default_that_varies_names_a_fix_that_works(project):
    varying = "import time\n" + CONTRACT.format("since: int = time.time_ns() // 1000")
    with pytest.raises(rpcfw.InterfaceError, match=r"now has the default since=\d+ .*declare None"):
        stale(project, varying.replace("1000", "2000"), varying)
    fixed = CONTRACT.format("since: int | None = None")
    assert stale(project, fixed, fixed).OrdersStub


def test_methods_with_similar_names_are_kept_apart(project):
    both = BEFORE + "    async def place_(self, first: int, second: int = 0) -> None: ...\n"
    assert stale(project, both, both).OrdersStub.place_
    with pytest.raises(rpcfw.InterfaceError, match="place_ now takes"):
        stale(project, both.replace("second", "third"), both)


async def test_a_stub_uses_the_current_types(project):
    stubs = stale(project, BEFORE.replace("sku: str", "sku: int"))
    async with (
        rpcfw.serve(project.loaded("contract").Orders()) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        assert await stubs.OrdersStub(client).place(7) == "sku=7 amount=1 note="


def test_a_subclass_of_a_stub_can_have_other_parameters(project):
    class Tea(stale(project, BEFORE).OrdersStub):
        async def place(self, amount=3):
            return await super().place("tea", amount)

    assert Tea.place.__defaults__ == (3,)


def test_the_files_of_the_latest_release_are_compared(project):
    recorded = LATEST / "programs/bakery"
    shutil.copytree(recorded, project.root / "old_bakery", ignore=shutil.ignore_patterns("__pycache__"))
    project.load("old_bakery.stubs.contract")
    contract = project.root / "old_bakery/contract.py"
    contract.write_text(contract.read_text().replace("(self, ", "(self, inserted: str, "))
    with pytest.raises(rpcfw.InterfaceError, match=r"now takes \(inserted, .*rpcfw gen"):
        project.load("old_bakery.stubs.contract")


def test_a_removed_class_names_the_generator(project):
    before = "class Size(enum.Enum):\n    SMALL = 1\n" + CONTRACT.format("size: Size = Size.SMALL")
    with pytest.raises(ImportError, match="rpcfw gen"):
        stale(project, before.replace("Size", "Cup"), before)
    with pytest.raises(AttributeError, match="rpcfw gen"):
        stale(project, before.replace("SMALL", "TINY"), before)
