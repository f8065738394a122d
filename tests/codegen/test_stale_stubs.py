"""A stub that is older than its interface sends its arguments by name. If a call cannot, it names `rpcfw gen`."""

import asyncio
import inspect
import shutil

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw.testing.memory import in_memory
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


@pytest.fixture(params=["async", "blocking"])
def call(request, project):
    """Return a function that calls a method of the stubs, with a server of the current interface."""

    def call(stubs, name, /, *arguments, **named):
        async def call_async(endpoint):
            async with rpcfw.connect(endpoint) as client:
                return await getattr(stubs.OrdersStub(client), name)(*arguments, **named)

        with rpcfw.blocking.serve(project.loaded("contract").Orders()) as server:
            if request.param == "async":
                return asyncio.run(call_async(server.endpoint))
            with rpcfw.blocking.connect(server.endpoint) as client:
                return getattr(stubs.OrdersBlockingStub(client), name)(*arguments, **named)

    return call


@pytest.mark.parametrize(
    ("parameters", "received"),
    [
        ('sku: str, amount: int = 1, *, coupon: str = "", note: str = ""', "amount=5 coupon= note=gift"),
        ('sku: str, note: str = "", amount: int = 1', "note=gift amount=5"),
        ('sku: str, amount: int, *, note: str = ""', "amount=5 note=gift"),
        ('sku: str, amount: int = 1, *, note: str = "", shop: str = "main"', "amount=5 note=gift shop=main"),
        ('sku: str, *, amount: int = 1, note: str = ""', "amount=5 note=gift"),
        ('sku: str, amount: int = 1, note: str = ""', "amount=5 note=gift"),
    ],
)
def test_each_argument_reaches_the_parameter_of_its_name(project, call, parameters, received):
    stubs = stale(project, CONTRACT.format(parameters))
    assert call(stubs, "place", "tea", 5, note="gift") == f"sku=tea {received}"


@pytest.mark.parametrize(
    ("parameters", "received"),
    [
        ('sku: str, amount: int = 2, *, note: str = ""', "amount=2 note="),
        ('sku: str, amount: bool = True, *, note: str = ""', "amount=True note="),
        ('sku: str, price: int = 3, *, note: str = ""', "price=3 note="),
        ("sku: str", ""),
    ],
)
def test_an_omitted_argument_has_the_current_default(project, call, parameters, received):
    assert call(stale(project, CONTRACT.format(parameters)), "place", "tea") == f"sku=tea {received}".strip()


def test_an_argument_that_equals_the_old_default_is_sent(project, call):
    stubs = stale(project, BEFORE.replace("= 1", "= 2"))
    assert call(stubs, "place", "tea", 1) == "sku=tea amount=1 note="


@pytest.mark.parametrize(
    ("parameters", "problem"),
    [
        ('sku: str, price: int = 1, *, note: str = ""', "has no parameter 'amount'"),
        ('product: str, amount: int = 1, *, note: str = ""', "has no parameter 'sku'"),
        ("sku: str, amount: int = 1, *, note: str", "requires 'note'"),
        ('sku: str, amount: int = 1, *, note: str = "", shop: str', "requires 'shop'"),
    ],
)
def test_a_call_that_does_not_fit_names_the_generator(project, call, parameters, problem):
    stubs = stale(project, CONTRACT.format(parameters))
    with pytest.raises(rpcfw.InterfaceError, match=f"stubs.contract is out of date: .*{problem}.*rpcfw gen"):
        call(stubs, "place", "tea", 5)


def test_swapped_required_parameters_keep_their_values(project, call):
    stubs = stale(
        project, CONTRACT.format("payee: str, payer: str"), CONTRACT.format("payer: str, payee: str")
    )
    assert call(stubs, "place", "ada", "bob") == "payee=bob payer=ada"


def as_stream(contract):
    return contract.replace("-> str", "-> AsyncIterator[str]").replace("return", "yield")


async def test_a_stream_takes_its_arguments_by_name(project):
    stubs = stale(
        project,
        as_stream(CONTRACT.format("shop: int = 0, amount: int = 1")),
        as_stream(CONTRACT.format("amount: int")),
    )
    async with in_memory(project.loaded("contract").Orders()) as client:
        assert [each async for each in stubs.OrdersStub(client).place(5)] == ["shop=0 amount=5"]


def test_a_call_of_a_result_that_became_a_stream_fails(project, call):
    with pytest.raises(rpcfw.InterfaceError, match=r"returns a stream.*rpcfw gen"):
        call(stale(project, as_stream(BEFORE)), "place", "tea")


def test_a_call_of_a_stream_that_became_one_result_fails(project, call):
    with pytest.raises(rpcfw.InterfaceError, match=r"returns a single value.*rpcfw gen"):
        list(call(stale(project, BEFORE, as_stream(BEFORE)), "place", "tea"))


def test_a_removed_method_names_the_generator(project):
    with pytest.raises(KeyError, match=r"no method 'place'.*rpcfw gen"):
        stale(project, BEFORE.replace("place", "order"))


def test_a_stub_works_without_a_method_that_was_added(project):
    stubs = stale(project, BEFORE + "    async def order(self) -> None: ...\n")
    assert not hasattr(stubs.OrdersStub, "order")


def renamed(contract, name, wire_name="place"):
    return contract.replace("async def place", f'@rpcfw.method(name="{wire_name}")\n    async def {name}')


def test_a_method_that_only_keeps_its_wire_name_is_called_by_name(project, call):
    stubs = stale(project, renamed(CONTRACT.format("amount: int, sku: str"), "order"))
    assert call(stubs, "place", "tea", 5) == "amount=5 sku=tea"


def test_a_method_that_was_renamed_and_never_had_its_wire_name_fails(project, call):
    after = renamed(CONTRACT.format("amount: int, sku: str"), "order", "Put")
    stubs = stale(project, after, renamed(BEFORE, "place", "Put"))
    with pytest.raises(rpcfw.InterfaceError, match=r"no method 'place'.*rpcfw gen"):
        call(stubs, "place", "tea", 5)


def test_methods_with_similar_names_are_kept_apart(project, call):
    both = BEFORE + "    async def place_(self, first: int, second: int = 0) -> int: return second\n"
    stubs = stale(project, both.replace("second: int = 0", "second: int = 2"), both)
    assert call(stubs, "place_", 1) == 2
    assert not hasattr(stubs.OrdersStub.place, "__wrapped__")
    assert inspect.iscoroutinefunction(stubs.OrdersStub.place_)


PROTOCOL = """
@rpcfw.service("shop.Orders")
class Orders(Protocol):
    async def place(self, {}) -> str: ...
"""


@pytest.mark.parametrize(
    ("parameters", "problem"),
    [
        ("sku: str, amount: int = 2", "default 2 instead of 1"),
        ("sku: str, amount: int = 1, shop: int = 0", "is incompatible"),
        ("amount: int, sku: str", "would be passed to parameter"),
        ("sku: str, price: int = 1", "'price' would be passed to parameter 'amount'.*rpcfw gen"),
    ],
)
def test_a_stale_implementation_stops_the_server(project, parameters, problem):
    stubs = stale(project, PROTOCOL.format(parameters), PROTOCOL.format("sku: str, amount: int = 1"))

    class Shop(stubs.OrdersSkeleton):
        async def place(self, sku: str, amount: int = 1) -> str: ...

    with pytest.raises(rpcfw.InterfaceError, match=problem):
        rpcfw.serve(Shop())


async def test_a_current_implementation_runs_with_a_stale_skeleton(project):
    stubs = stale(project, PROTOCOL.format("price: int = 2"), PROTOCOL.format("amount: int = 1"))

    class Shop(stubs.OrdersSkeleton):
        async def place(self, price: int = 2) -> str:
            return f"price={price}"

    async with in_memory(Shop()) as client:
        assert await stubs.OrdersStub(client).place() == "price=2"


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
    stubs = project.load("old_bakery.stubs.contract")
    methods = [
        each
        for cls in vars(stubs).values()
        if isinstance(cls, type) and issubclass(cls, rpcfw.Stub)
        for each in vars(cls).values()
    ]
    assert any(hasattr(each, "__wrapped__") for each in methods)


def test_a_removed_class_names_the_generator(project):
    before = "class Size(enum.Enum):\n    SMALL = 1\n" + CONTRACT.format("size: Size = Size.SMALL")
    with pytest.raises(ImportError, match="rpcfw gen"):
        stale(project, before.replace("Size", "Cup"), before)
    with pytest.raises(AttributeError, match="rpcfw gen"):
        stale(project, before.replace("SMALL", "TINY"), before)
