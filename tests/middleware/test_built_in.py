"""rpcfw recognizes its own middleware by a class attribute, not by the name of a module."""

import inspect

import pytest

import rpcfw
import rpcfw.auth
import rpcfw.config
from rpcfw._core.checks.built_in import is_built_in
from rpcfw.middleware import Retry, around, only_for


@rpcfw.service
class Orders:
    async def place(self) -> None: ...


@pytest.mark.parametrize("module", [rpcfw.auth, rpcfw.config, rpcfw.middleware])
def test_every_public_middleware_class_is_built_in(module):
    classes = [each for name in module.__all__ if isinstance(each := getattr(module, name), type)]
    calls = {cls: inspect.getattr_static(cls, "__call__", None) for cls in classes}
    found = [cls for cls, call in calls.items() if "handler" in getattr(call, "__annotations__", ())]
    assert found
    assert [cls for cls in found if not is_built_in(object.__new__(cls))] == []


def test_subclasses_and_wrappers_of_custom_code_are_not_built_in():
    class Own(Retry):
        __module__ = "rpcfw.contrib"

    @around
    async def audit(call):
        yield

    assert is_built_in(only_for(Orders, Retry()))
    assert not any(map(is_built_in, [Own(), audit, only_for(Orders, Retry(), Own())]))
