"""An implementation that differs from its interface in a documented way starts without warnings."""

import functools
from typing import Annotated, Protocol

import pydantic
import pytest

import rpcfw
from rpcfw.auth import Login, Principal, public, requires

LOGIN = Login(lambda call: Principal("ada"))


class Gone(rpcfw.ServiceError): ...


def has_role(role):
    return role


@rpcfw.service
class Api(Protocol):
    @public
    @rpcfw.http.get("/old")
    async def run(self, role: str = rpcfw.Depends(functools.partial(has_role, "clerk"))) -> int: ...


class OwnRoute(Api):
    @rpcfw.http.get("/new")
    async def run(self) -> int: ...


class StricterRule(Api):
    @requires("admin")
    async def run(self) -> int: ...


@requires("admin")
class RepeatedException(Api):
    @public
    async def run(self) -> int: ...


@requires()
class DefaultRule(Api):
    async def run(self) -> int: ...


class OwnErrors(Api):
    @rpcfw.method(raises=[Gone])
    async def run(self) -> int: ...


class RepeatedProvider(Api):
    async def run(self, role: str = rpcfw.Depends(functools.partial(has_role, "clerk"))) -> int: ...


class OwnProvider(Api):
    async def run(self, role: str = rpcfw.Depends(lambda: "admin")) -> int: ...


class ReplacedProvider(OwnProvider):
    async def run(self, role: str = rpcfw.Depends(lambda: "tester")) -> int: ...


class NarrowerResult(Api):
    async def run(self) -> Annotated[int, pydantic.Field(gt=0, description="The count")]: ...


@pytest.mark.parametrize(
    "service",
    [
        OwnRoute,
        StricterRule,
        RepeatedException,
        DefaultRule,
        OwnErrors,
        RepeatedProvider,
        OwnProvider,
        ReplacedProvider,
        NarrowerResult,
    ],
)
def test_a_correct_implementation_causes_no_warning(service, caplog):
    rpcfw.serve(service(), middleware=[LOGIN])
    assert not caplog.text


def test_a_public_method_of_a_protected_class_is_an_error_until_it_repeats_the_marker():
    @requires("admin")
    class Service(Api):
        async def run(self) -> int: ...

    with pytest.raises(rpcfw.InterfaceError, match="not its class's @requires"):
        rpcfw.serve(Service(), middleware=[LOGIN])


def test_an_unnamed_dependency_that_an_override_replaces_is_an_error():
    @rpcfw.service
    class Files:
        async def delete(self, _: None = rpcfw.Depends(lambda: 1)) -> None: ...

    class Audited(Files):
        async def delete(self, _: None = rpcfw.Depends(lambda: 2)) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match=r"would not run; repeat the parameter '_'$"):
        rpcfw.serve(Audited())


def test_an_override_of_a_local_method_says_whether_it_is_remote(caplog):
    class Base:
        async def name(self) -> None: ...

        @rpcfw.local
        async def reset(self) -> None: ...

    def methods_with(decorator):
        @rpcfw.service
        class Device(Base):
            @decorator
            async def reset(self) -> None: ...

        return [*rpcfw.serve(Device()).specs[0].methods]

    with pytest.raises(rpcfw.InterfaceError, match=r"repeat the decorator there, or add @rpcfw.method\(\)"):
        methods_with(lambda function: function)
    assert methods_with(rpcfw.local) == ["name"]
    assert methods_with(rpcfw.method()) == ["name", "reset"]
    assert not caplog.text
