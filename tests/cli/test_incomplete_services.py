"""`rpcfw run` names the methods that an implementation lacks."""

import sys

import pytest

from rpcfw._cli.output import CommandError
from rpcfw._cli.serve.app_loader import load, opened

MODULE = """
import abc
import rpcfw

@rpcfw.service
class Orders(abc.ABC):
    @abc.abstractmethod
    async def refund(self) -> None: ...

class OrdersSkeleton(rpcfw.Skeleton):
    service = rpcfw.spec_of(Orders)
    @abc.abstractmethod
    async def refund(self) -> None: ...

class Shared(BASE): ...

class Marked(BASE, abc.ABC): ...

class Template(BASE):
    @abc.abstractmethod
    def database(self): ...

class Shop(Shared):
    pass
"""
STOCK = """
@rpcfw.service
class Stock:
    async def left(self) -> int:
        return 1
"""


@pytest.fixture(params=["Orders", "OrdersSkeleton"])
def write(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield lambda rest: (tmp_path / "unfinished.py").write_text(MODULE.replace("BASE", request.param) + rest)
    sys.modules.pop("unfinished", None)


@pytest.mark.parametrize("target", ["unfinished", "unfinished:Shop"])
async def test_the_only_service_is_an_error(write, target):
    write("")
    with pytest.raises(CommandError, match=r"Shop .*implement refund\(\)"):
        async with opened(load(target)):
            pass


def test_other_services_run_with_a_warning(write, capsys):
    write(STOCK)
    assert [cls.__name__ for cls in load("unfinished")] == ["Stock"]
    (warning,) = capsys.readouterr().err.splitlines()
    assert "Shop cannot be served because it is abstract; implement refund()" in warning


def test_abstract_base_classes_are_not_reported(write, capsys):
    write("    async def refund(self) -> None: pass")
    assert [cls.__name__ for cls in load("unfinished")] == ["Shop"]
    assert not capsys.readouterr().err
