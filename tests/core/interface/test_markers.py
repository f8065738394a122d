"""Markers: decorators of users that leave data on methods."""

import dataclasses
import functools
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, Protocol, runtime_checkable
from unittest import mock

import pytest

import rpcfw
from rpcfw import generic
from rpcfw.auth import Login, Principal, public, requires


class Audited(rpcfw.Marker):
    """A marker without data, put above methods as ``@audited``."""


class Tcc(rpcfw.Marker, schema_name="tcc"):
    confirm: str
    cancel: str = ""


class Verb(rpcfw.Marker):
    name: str
    path: str


audited = Audited()


def timed(function: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    @functools.wraps(function)
    async def run(*args: Any) -> Any:
        return await function(*args)

    return run


@rpcfw.service("shop.Orders")
class Orders(Protocol):
    @audited
    @Tcc(confirm="confirm_order")
    async def place(self, sku: str) -> int: ...

    async def count(self) -> int: ...


def markers(interface: Any, method: str = "place") -> tuple[rpcfw.Marker, ...]:
    return rpcfw.spec_of(interface).methods[method].markers


def test_a_marker_is_read_from_the_method_by_its_class():
    place = rpcfw.spec_of(Orders).methods["place"]
    marker = place.marker(Tcc)
    assert marker is not None
    assert (marker.confirm, marker.cancel) == ("confirm_order", "")
    assert place.marker(Audited) == audited
    assert rpcfw.spec_of(Orders).methods["count"].marker(Tcc) is None


def test_a_marker_survives_ordinary_decorators_below_and_above_it():
    @rpcfw.service
    class Shop:
        @timed
        @audited
        async def above(self) -> None: ...

        @audited
        @timed
        async def below(self) -> None: ...

        @audited
        @rpcfw.in_thread
        def blocking(self) -> None: ...

    assert [method.markers for method in rpcfw.spec_of(Shop).methods.values()] == [(audited,)] * 3


def test_a_method_may_have_several_markers_of_one_kind():
    @rpcfw.service
    class Shop:
        @Verb("GET", "/a")
        @Verb("GET", "/b")
        async def get(self) -> None: ...

    assert markers(Shop, "get") == (Verb("GET", "/a"), Verb("GET", "/b"))


def test_markers_are_inherited_and_replaced_by_kind():
    class Store(ABC):
        @audited
        @Tcc("base")
        @abstractmethod
        async def place(self, sku: str) -> int: ...

    @rpcfw.service
    class Shop(Store):
        @Tcc("own")
        async def place(self, sku: str) -> int:
            return 1

    assert markers(Shop) == (Tcc("own"), audited)


def test_a_marker_of_a_class_holds_for_methods_without_one_of_that_kind():
    @rpcfw.service
    @Tcc("all")
    class Shop(Protocol):
        async def place(self, sku: str) -> int: ...

        @Tcc("one")
        async def cancel(self) -> None: ...

    assert (markers(Shop), markers(Shop, "cancel")) == ((Tcc("all"),), (Tcc("one"),))


def test_a_marker_above_the_service_decorator_is_rejected_as_it_comes_too_late():
    with pytest.raises(rpcfw.InterfaceError, match=r"must be placed below @rpcfw.service on .*Orders"):
        audited(Orders)


def test_a_marker_on_an_unsupported_object_is_rejected():
    with pytest.raises(rpcfw.InterfaceError, match="apply it to a method or a class"):
        audited(7)  # type: ignore[type-var]


class Shop(Orders):
    async def place(self, sku: str) -> int:
        return 1

    @Tcc("counted")
    async def count(self) -> int:
        call = rpcfw.current_call()
        marker = call.method.marker(Tcc)
        return 0 if marker is None else len(marker.confirm)


async def test_a_server_sees_the_markers_of_the_implementation_beside_those_of_the_interface():
    seen = {}

    def look(handler: rpcfw.Handler) -> rpcfw.Handler:
        async def looked(call: rpcfw.Call) -> Any:
            seen[call.method.name] = call.method.markers
            return await handler(call)

        return looked

    async with (
        rpcfw.serve(Shop(), middleware=[look]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        stub = client.stub(Orders)
        assert (await stub.place("tea"), await stub.count()) == (1, len("counted"))
    assert seen == {"place": (audited, Tcc("confirm_order")), "count": (Tcc("counted"),)}
    assert markers(Orders, "count") == ()


class OrdersSkeleton(rpcfw.Skeleton):
    """As `rpcfw gen` writes it."""

    service = rpcfw.spec_of(Orders)

    @abstractmethod
    async def place(self, sku: str) -> int: ...

    @abstractmethod
    async def count(self) -> int: ...


def test_a_generated_skeleton_has_the_markers_of_its_interface_and_implementation():
    class Store(OrdersSkeleton):
        async def place(self, sku: str) -> int:
            return 1

        @audited
        async def count(self) -> int:
            return 1

    (spec,) = rpcfw.serve(Store()).specs
    assert [method.markers for method in spec.methods.values()] == [
        (audited, Tcc("confirm_order")),
        (audited,),
    ]


async def test_reflection_shows_only_markers_that_opt_in():
    async with rpcfw.serve(Shop()) as server, rpcfw.connect(server.endpoint) as client:
        schema = await generic.schema_from(client, "shop.Orders")
    assert schema["methods"]["place"]["markers"] == [
        {"name": "tcc", "values": {"confirm": "confirm_order", "cancel": ""}}
    ]
    assert schema["methods"]["count"]["markers"][0]["values"]["confirm"] == "counted"


def test_a_marker_is_not_part_of_the_fingerprint():
    @rpcfw.service("shop.Orders")
    class Unmarked(Protocol):
        async def place(self, sku: str) -> int: ...

    bare, marked = (rpcfw.spec_of(interface).methods["place"] for interface in (Unmarked, Orders))
    assert bare.fingerprint == marked.fingerprint
    assert "markers" not in bare.schema


def test_a_marker_that_schemas_show_has_plain_values():
    class Shown(rpcfw.Marker, schema_name="shown"):
        what: object

    with pytest.raises(
        rpcfw.InterfaceError, match=r"not JSON serializable; change the field's value, or remove"
    ):
        Shown(object())(lambda self: None)


def without_wraps(function):
    async def run(*args):
        run.calls += 1
        return await function(*args)

    run.calls = 0
    return run


class AsObject:
    def __init__(self, function):
        self.function = function

    def __get__(self, instance, owner):
        return functools.partial(self, instance)

    def __call__(self, *args):
        return self.function(*args)


@pytest.mark.slow_cases
@pytest.mark.parametrize("outer", [timed, without_wraps, AsObject])
@pytest.mark.parametrize("inner", [timed, without_wraps, AsObject])
@pytest.mark.parametrize("missing", ["a", "b", "c"])
async def test_no_decorator_hides_a_rule(rpcfw_memory, outer, inner, missing):
    class Shop(Orders):
        async def place(self, sku: str) -> int:
            return 0

        @requires("a")
        @outer
        @requires("b")
        @inner
        @requires("c")
        async def count(self) -> int:
            return len(rpcfw.current_call().method.markers)

    roles = {"a", "b", "c"}
    login = Login(lambda call: Principal("ada", frozenset(roles)))
    async with rpcfw_memory(Shop(), middleware=[login]) as client:
        assert await client.stub(Orders).count() == 3
    roles.remove(missing)
    async with rpcfw_memory(Shop(), middleware=[login]) as client:
        with pytest.raises(rpcfw.RpcError, match="PERMISSION_DENIED"):
            await client.stub(Orders).count()


def test_a_method_gets_no_marker_from_another_function_that_its_decorator_uses():
    @public
    async def count(self) -> int:
        return 0

    def or_zero(function):
        async def run(self) -> int:
            return await function(self) or await count(self)

        return run

    @rpcfw.service
    class Shop:
        @or_zero
        @audited
        async def count(self) -> int:
            return 1

    assert markers(Shop, "count") == (audited,)


def test_a_decorator_that_hides_the_parameters_of_an_interface_is_named():
    with pytest.raises(rpcfw.InterfaceError, match=r"without_wraps.*functools\.wraps"):

        @rpcfw.service
        class Shop:
            @without_wraps
            async def count(self) -> int:
                return 1


REGISTERED = {}


def in_a_helper(function):
    helper = AsObject(functools.partial(function))
    helpers = {"only": [helper]}

    async def run(*args):
        return await helpers["only"][0](*args)

    return run


def in_a_global(function):
    REGISTERED["count"] = function

    async def run(*args):
        return await REGISTERED["count"](*args)

    return run


class Kept:
    functions: ClassVar[list[Any]] = []


def in_a_class(function):
    Kept.functions.append(function)

    async def run(*args):
        return await Kept.functions[-1](*args)

    return run


def behind_a_large_cache(function):
    cache, inner = {number: [number] for number in range(6000)}, without_wraps(without_wraps(function))

    async def run(*args):
        return cache.get(-1) or await inner(*args)

    return run


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "decorator", [staticmethod, classmethod, in_a_helper, in_a_global, in_a_class, behind_a_large_cache]
)
async def test_a_rule_holds_wherever_a_decorator_keeps_the_method(rpcfw_memory, decorator):
    class Shop(Orders):
        async def place(self, sku: str) -> int:
            return 0

        @decorator
        @requires("admin")
        async def count(*args) -> int:
            return 1

    async with rpcfw_memory(Shop(), middleware=[Login(lambda call: Principal("eve"))]) as client:
        assert await client.stub(Orders).place("tea") == 0
        with pytest.raises(rpcfw.RpcError, match="PERMISSION_DENIED"):
            await client.stub(Orders).count()


class Counting(Orders):
    async def place(self, sku: str) -> int:
        return 0

    @requires("admin")
    async def _count(self) -> int:
        return 1


class Wrapped(Counting):
    count = without_wraps(Counting._count)


class Partial(Counting):
    count = functools.partialmethod(Counting._count)


class Bound(Counting):
    def __init__(self):
        self.count = self._count


class Overriding(Wrapped):
    async def count(self) -> int:
        return await super().count()


@requires("admin")
class Books:
    async def count(self) -> int:
        return 1


class Delegating(Counting):
    def __init__(self):
        self.count = Books().count


@pytest.mark.parametrize("cls", [Wrapped, Partial, Bound, Overriding, Delegating])
def test_a_server_rejects_an_assigned_method_that_would_lose_a_rule(cls):
    with pytest.raises(
        rpcfw.InterfaceError, match=r"count wraps a function decorated with @requires\('admin'\)"
    ):
        rpcfw.serve(cls(), middleware=[Login(lambda call: Principal("eve"))])


async def test_an_object_may_wrap_its_own_method_and_keeps_its_rule(rpcfw_memory):
    class Shop(Counting):
        def __init__(self):
            self.count = without_wraps(self.count)
            self.other = public(without_wraps(self.place))

        @requires("clerk")
        async def count(self) -> int:
            return 1

    async with rpcfw_memory(Shop(), middleware=[Login(lambda call: Principal("eve"))]) as client:
        with pytest.raises(rpcfw.RpcError, match="requires the role 'clerk'"):
            await client.stub(Orders).count()


async def refuses_eve(rpcfw_memory, service) -> bool:
    async with rpcfw_memory(service, middleware=[Login(lambda call: Principal("eve"))]) as client:
        try:
            await client.stub(type(service)).count()
        except rpcfw.RpcError as error:
            return error.code is rpcfw.Code.PERMISSION_DENIED
    return False


async def test_a_mock_of_a_declared_method_has_its_rule(rpcfw_memory):
    @rpcfw.service
    @public
    class Shop:
        @requires("admin")
        async def count(self) -> int:
            return 1

    with mock.patch.object(Shop, "count", return_value=5):
        assert await refuses_eve(rpcfw_memory, Shop())
    assert await refuses_eve(rpcfw_memory, Shop())


async def test_a_hidden_method_does_not_get_the_rule_of_another_that_is_made_from_it(rpcfw_memory):
    class Shop(Counting):
        @requires("admin")
        async def count(self) -> int:
            return 1

    public(without_wraps(Shop.count))
    with mock.patch.object(Shop, "count", return_value=5):
        assert await refuses_eve(rpcfw_memory, Shop())


@pytest.mark.parametrize("decorator", [without_wraps, in_a_class])
def test_each_class_from_a_factory_has_its_own_rule(decorator):
    def shop_for(role):
        class Shop(Counting):
            @decorator
            @requires(role)
            async def count(self) -> int:
                return 1

        return Shop

    shops = {role: shop_for(role) for role in ("admin", "clerk")}
    for role, shop in shops.items():
        assert served_markers(shop) == (requires(role),)


def served_markers(cls):
    (spec,) = rpcfw.serve(cls(), middleware=[Login(lambda call: Principal("eve"))]).specs
    return spec.methods["count"].markers


class InSlot:
    __slots__ = ("__dict__", "function")
    __init__, __get__, __call__ = AsObject.__init__, AsObject.__get__, AsObject.__call__


@pytest.mark.slow_cases
@pytest.mark.parametrize("outer", [without_wraps, in_a_class])
@pytest.mark.parametrize(
    "inner", [without_wraps, in_a_helper, in_a_global, InSlot, functools.partial, functools.cache]
)
def test_a_rule_between_two_decorators_is_kept(outer, inner):
    def admin_only(function):
        return requires("admin")(function)

    @dataclasses.dataclass(slots=True)
    class Shop(Counting):
        @outer
        @admin_only
        @inner
        async def count(self) -> int:
            return 1

    assert served_markers(Shop) == (requires("admin"),)
    with mock.patch.object(Shop, "count", return_value=5):
        assert served_markers(Shop) == (requires("admin"),)


@pytest.mark.parametrize("outer", [in_a_class, timed])
def test_a_rule_that_is_hidden_from_both_sides_is_an_error(outer):
    class Shop(Counting):
        @outer
        @requires("admin")
        @in_a_class
        async def count(self) -> int:
            return 1

    if outer is timed:
        Shop.count = mock.Mock()
    with pytest.raises(rpcfw.InterfaceError, match=r"whether @requires\('admin'\) applies to .*Shop\.count"):
        served_markers(Shop)


def test_a_mocked_method_does_not_get_the_rule_of_its_alias():
    class Shop(Counting):
        async def count(self) -> int:
            return 1

        preview = public(without_wraps(count))

    with mock.patch.object(Shop, "count", return_value=5):
        assert served_markers(Shop) == ()


def test_a_mock_of_an_assigned_method_has_its_rule():
    class Shop(Counting):
        count = requires("clerk")(lambda self: 1)

    with mock.patch.object(Shop, "count", return_value=5):
        assert served_markers(Shop) == (requires("clerk"),)


def test_a_decorator_may_refer_to_another_method():
    def with_fallback(fallback):
        return lambda function: lambda self: function(self) or fallback(self)

    class Shop(Counting):
        def _zero(self) -> int:
            return 0

        @requires("admin")
        @with_fallback(_zero)
        def count(self) -> int:
            return 1

    with mock.patch.object(Shop, "count", return_value=5):
        assert served_markers(Shop) == (requires("admin"),)


def test_an_assigned_method_may_be_next_to_marked_ones():
    class Shop(Counting):
        @requires("admin")
        async def place(self, sku: str) -> int:
            return 0

        def _stock(self) -> int:
            return 1

        count = functools.cache(_stock)

    assert served_markers(Shop) == ()


def test_a_rule_that_is_added_to_a_finished_class_is_kept():
    class Shop(Counting):
        async def count(self) -> int:
            return 1

    Shop.count = without_wraps(requires("admin")(timed(Shop.count)))
    assert served_markers(Shop) == (requires("admin"),)


@pytest.mark.parametrize("decorator", [in_a_helper, in_a_global, InSlot])
def test_an_assigned_method_is_checked_wherever_it_keeps_the_function(decorator):
    class Shop(Counting):
        count = decorator(Counting._count)

    with pytest.raises(rpcfw.InterfaceError, match="count wraps a function decorated with"):
        served_markers(Shop)


def test_a_marker_adds_no_member_to_a_protocol():
    @runtime_checkable
    class Counter(Protocol):
        @audited
        async def count(self) -> int: ...

    assert isinstance(Books(), Counter)


async def test_the_rule_of_an_implementation_holds_during_its_mock_and_after_it(rpcfw_memory):
    class Shop(Counting):
        @requires("admin")
        async def count(self) -> int:
            return 1

    with mock.patch.object(Shop, "count", return_value=5):
        assert await refuses_eve(rpcfw_memory, Shop())
    assert await refuses_eve(rpcfw_memory, Shop())


def test_a_marked_method_does_not_leave_its_service_unnoticed():
    with pytest.raises(
        rpcfw.InterfaceError, match=r"Shop\.count is a AsObject, which cannot be called remotely"
    ):

        @rpcfw.service
        class Shop:
            async def place(self) -> None: ...

            @AsObject
            @requires("admin")
            async def count(self) -> int:
                return 1
