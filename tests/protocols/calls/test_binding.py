"""A stub binds arguments as Python does."""

import inspect
import itertools

import pytest

import rpcfw
from rpcfw._protocols.calls.stub import bind_arguments


@rpcfw.service("tests.Signatures")
class Signatures:
    async def nothing(self) -> None: ...

    async def positional(self, a: int, b: int, c: int = -3) -> None: ...

    async def keywords(self, *, a: int = -1, b: int) -> None: ...

    async def mixed(self, a: int, b: int = -2, *, c: int, d: int = -4) -> None: ...


@pytest.mark.parametrize("name", ["nothing", "positional", "keywords", "mixed"])
def test_every_combination_of_arguments(name):
    method = rpcfw.spec_of(Signatures).methods[name]
    signature = inspect.signature(getattr(Signatures(), name))
    for positional_count, named_count in itertools.product(range(6), range(5)):
        for names in itertools.permutations("abcde", named_count):
            arguments = tuple(range(positional_count))
            named = {each: ord(each) for each in names}
            try:
                expected = signature.bind(*arguments, **named)
            except TypeError:
                with pytest.raises(TypeError, match=method.path):
                    bind_arguments(method, arguments, named)
            else:
                expected.apply_defaults()
                assert bind_arguments(method, arguments, named) == tuple(expected.arguments.values())
