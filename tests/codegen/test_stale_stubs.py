"""A stub that is older than its interface works correctly, or fails at import and names `rpcfw gen`."""

import re
import shutil

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw.grpc import Grpc
from rpcfw.middleware import IdempotencyCache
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
    ],
)
def test_a_stub_that_would_send_a_wrong_value_fails_at_import(project, parameters):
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


def test_a_method_is_compared_although_its_python_name_has_changed(project):
    renamed = BEFORE.replace("async def place", '@rpcfw.method(name="place")\n    async def order')
    assert stale(project, renamed).OrdersStub.place
    with pytest.raises(rpcfw.InterfaceError, match="now takes"):
        stale(project, renamed.replace("note", "coupon"))


def test_methods_with_similar_names_are_kept_apart(project):
    both = BEFORE + "    async def place_(self, first: int, second: int = 0) -> None: ...\n"
    assert stale(project, both, both).OrdersStub.place_
    with pytest.raises(rpcfw.InterfaceError, match="place_ now takes"):
        stale(project, both.replace("second", "third"), both)


@pytest.mark.parametrize(
    ("parameters", "received"),
    [
        (
            'sku: str, amount: int = 1, *, note: str = "", shop: str = "main"',
            "sku=tea amount=1 note= shop=main",
        ),
        ('sku: str, amount: int = 2, *, note: str = "none"', "sku=tea amount=2 note=none"),
        ('sku: str = "", *, amount: int = 1, note: str = ""', "sku=tea amount=1 note="),
    ],
)
@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
def test_a_stub_that_still_fits_uses_the_current_defaults(project, parameters, received, scheme):
    stubs = stale(project, CONTRACT.format(parameters))
    service = project.loaded("contract").Orders()
    with (
        rpcfw.blocking.serve(service, protocols=[Grpc()], middleware=[IdempotencyCache()]) as server,
        rpcfw.blocking.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        assert stubs.OrdersBlockingStub(client).place("tea") == received
        assert client.run(lambda: stubs.OrdersStub(client.client).place("tea")) == received


async def test_a_renamed_required_parameter_works_with_a_warning(project, caplog):
    stubs = stale(project, BEFORE.replace("sku", "product"))
    (warning,) = caplog.messages
    assert re.search(r"now receives 'sku' as 'product'.*rpcfw gen", warning)
    async with (
        rpcfw.serve(project.loaded("contract").Orders()) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        assert await stubs.OrdersStub(client).place(sku="tea") == "product=tea amount=1 note="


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
