"""The targets that `rpcfw run TARGET` accepts."""

from __future__ import annotations

import importlib.machinery
import py_compile
import re
import sys
import types
from pathlib import Path

import pytest

import rpcfw
from rpcfw._cli.notation import DEFAULT_ENDPOINT
from rpcfw._cli.output import CommandError
from rpcfw._cli.serve.app_loader import load, load_to_serve, opened
from tests.cli.conftest import Rpcfw

MODULE = """
import abc
from typing import Protocol
import rpcfw

@rpcfw.service("a.Contract")
class Contract(Protocol):
    async def one(self) -> int: ...

class Fulfils(Contract):
    async def one(self) -> int:
        return 1

@rpcfw.service
class Alone:
    def __init__(self, count: int = 0) -> None:
        self.count = count
    async def two(self) -> int:
        return 2

@rpcfw.service
class Abstract(abc.ABC):
    @abc.abstractmethod
    async def three(self) -> int: ...

class Needy(Contract):
    def __init__(self, database: str) -> None: ...
    async def one(self) -> int:
        return 1

class Plain:
    pass

class Box:
    alone = Alone(5)

instance = Alone(7)
several = [Alone, Fulfils()]
server = rpcfw.serve(Alone(), listen="mem://target")

def factory():
    return Alone(8)

async def later():
    return [Alone(9), Fulfils()]

def needy(database):
    return Alone()
"""


@pytest.fixture(autouse=True)
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The module as target.py and as package.inner, in the current folder, forgotten afterwards."""
    package = tmp_path / "package"
    package.mkdir()
    (package / "__init__.py").write_text("")
    (package / "inner.py").write_text(MODULE)
    (tmp_path / "targets.py").write_text(MODULE)
    (tmp_path / "two.py").write_text("import rpcfw\none, other = rpcfw.serve(), rpcfw.serve()\n")
    (tmp_path / "json.py").write_text("")
    (tmp_path / "broken.py").write_text("\n1/0\n")
    (tmp_path / "needs.py").write_text("import not_installed_at_all\n")
    (tmp_path / "contract.py").write_text("from targets import Alone\n")
    monkeypatch.chdir(tmp_path)


async def served(target: str) -> list[str]:
    """Return the classes of the served objects, with details that distinguish instances."""
    async with load_to_serve(target, float) as found:
        assert isinstance(found.served, list)
        return [f"{type(thing).__name__}{getattr(thing, 'count', '')}" for thing in found.served]


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("thing", "expected"),
    [
        ("Alone", ["Alone0"]),
        ("Fulfils", ["Fulfils"]),
        ("instance", ["Alone7"]),
        ("Box.alone", ["Alone5"]),
        ("several", ["Alone0", "Fulfils"]),
        ("factory", ["Alone8"]),
        ("later", ["Alone9", "Fulfils"]),
    ],
)
@pytest.mark.parametrize(
    "where", ["targets", "targets.py", "./targets.py", "package.inner", "package/inner.py"]
)
async def test_a_named_object_of_a_module_or_file_is_served(
    where: str, thing: str, expected: list[str]
) -> None:
    assert await served(f"{where}:{thing}") == expected


async def test_a_server_is_taken_as_it_is() -> None:
    async with opened(load("targets:server")) as found:
        assert found == (sys.modules["targets"].server, False)


async def test_without_an_object_name_the_concrete_service_classes_are_served(tmp_path: Path) -> None:
    path = tmp_path / "targets.py"
    path.write_text(without_server(path).replace("class Needy(Contract)", "class Needy"))
    assert await served("targets.py") == ["Fulfils", "Alone0"]


def without_server(path: Path) -> str:
    return path.read_text().replace("server =", "# server =")


GUARDED = """
import rpcfw

def check(handler):
    return handler

@rpcfw.service
class Mine:
    async def one(self) -> int:
        return 1
"""


@pytest.mark.parametrize(
    "ending",
    [
        "server = rpcfw.serve(Mine(), middleware=[check])",
        "server = also = rpcfw.serve(Mine(), middleware=[check])",
        "from targets import server",
        "server = rpcfw.serve(Mine())\nif __name__ == '__main__':\n    1/0",
    ],
)
async def test_the_server_of_a_module_is_served(
    tmp_path: Path, ending: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "guarded.py").write_text(GUARDED + ending)
    found = load("guarded.py")
    assert found is sys.modules["guarded"].server
    is_left_out = "not served: Mine (not included in the server guarded.py:server)\n"
    assert capsys.readouterr().err == (is_left_out if "import server" in ending else "")


@pytest.mark.parametrize(
    ("ending", "reason"),
    [
        ("if __name__ == '__main__':\n    company.launch(Mine)", "has a __main__ block"),
        ("if __name__ in ('__main__', '__mp_main__'):\n    company.launch(Mine)", "has a __main__ block"),
        ("def main():\n    rpcfw.serve(Mine(), listen='tls://127.0.0.1:0?cert=my.pem')", "mentions `serve`"),
        ("class App:\n    def run(self):\n        rpcfw.serve(Mine(), **options())", "mentions `serve`"),
        ("def main():\n    from company import serve as start\n    start(Mine())", "mentions `serve`"),
        (
            "def create():\n    return rpcfw.Server(Mine(), listen=[], middleware=[check])",
            "mentions `Server`",
        ),
        ("import rpcfw.http\napp = rpcfw.http.asgi(Mine(), middleware=[check])", "mentions `asgi`"),
        ("from rpcfw.auth import Login\nmiddleware = [Login(lambda call: None)]", "mentions `Login`"),
    ],
)
async def test_the_classes_of_a_program_are_only_served_by_name(
    tmp_path: Path, ending: str, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "guarded.py").write_text(GUARDED + ending)
    with pytest.raises(CommandError) as caught:
        await served("guarded.py")
    assert str(caught.value).startswith(f"guarded.py {reason}, ")
    assert re.search(r"`server = rpcfw.serve.*without .* middleware.*guarded.py:Mine$", str(caught.value))
    assert await served("guarded.py:Mine") == ["Mine"]
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("addition", "target"),
    [("server = create()", "guarded.py"), ("", "guarded.py:create")],
)
async def test_the_advice_for_a_program_keeps_its_middleware(
    tmp_path: Path, addition: str, target: str
) -> None:
    program = "def create():\n    return rpcfw.serve(Mine(), middleware=[check])\n"
    (tmp_path / "guarded.py").write_text(f"{GUARDED}{program}{addition}\nif __name__ == '__main__': 1/0")
    async with load_to_serve(target, float) as found:
        assert isinstance(found.served, rpcfw.Server)
        assert found.served.middleware == (sys.modules["guarded"].check,)


@pytest.mark.parametrize(
    "ending",
    [
        "def ask():\n    return rpcfw.connect('tcp://127.0.0.1:1', middleware=[check]).stub(Mine)",
        "from rpcfw.auth import BearerToken",
        "class Login:\n    name: str",
        "import logging\nlogger = logging.getLogger(__name__)",
        "# Run rpcfw.serve(Mine()) in __main__.\nACTIONS = ['cook', 'serve']",
        "    async def reserve(self, server: str) -> None:\n        'Reserve a table to serve.'",
    ],
)
async def test_a_module_of_plain_classes_is_served(tmp_path: Path, ending: str) -> None:
    (tmp_path / "guarded.py").write_text(GUARDED + ending)
    assert await served("guarded.py") == ["Mine"]


async def test_the_advice_for_several_services_serves_all_of_them(tmp_path: Path) -> None:
    source = GUARDED + GUARDED.replace("Mine", "Yours") + "def main():\n    rpcfw.serve(Mine(), Yours())\n"
    (tmp_path / "guarded.py").write_text(source)
    with pytest.raises(CommandError) as caught:
        await served("guarded.py")
    assert str(caught.value).endswith("define `to_serve = [Mine, Yours]` and use guarded.py:to_serve")
    (tmp_path / "advised.py").write_text(f"{source}to_serve = [Mine, Yours]")
    assert await served("advised.py:to_serve") == ["Mine", "Yours"]


async def test_a_module_without_source_follows_the_same_rule(tmp_path: Path) -> None:
    for name, ending in (("plain", ""), ("guarded", "def main():\n    rpcfw.serve(Mine())")):
        source = tmp_path / f"{name}.py"
        source.write_text(GUARDED + ending)
        py_compile.compile(str(source), str(source.with_suffix(".pyc")))
        source.unlink()
    assert await served("plain") == ["Mine"]
    with pytest.raises(CommandError, match="guarded mentions `serve`"):
        await served("guarded")


async def test_a_module_without_bytecode_is_only_served_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    loader = importlib.machinery.ExtensionFileLoader("native", "native.so")
    module = types.ModuleType("native")
    module.__spec__ = importlib.machinery.ModuleSpec("native", loader)
    module.__file__ = loader.path
    monkeypatch.setitem(sys.modules, "native", module)
    exec(GUARDED, vars(module))
    with pytest.raises(CommandError, match="native has no bytecode to check"):
        await served("native")
    assert await served("native:Mine") == ["Mine"]


async def test_a_package_with_a_main_module_is_only_served_by_name(tmp_path: Path) -> None:
    (tmp_path / "package/__init__.py").write_text(GUARDED)
    assert await served("package") == ["Mine"]
    (tmp_path / "package/__main__.py").write_text("1/0")
    importlib.invalidate_caches()
    with pytest.raises(CommandError, match="package has a __main__ module"):
        await served("package")
    assert await served("package:Mine") == ["Mine"]


async def test_a_server_that_names_no_port_has_the_usual_one_where_its_module_is_served(
    tmp_path: Path,
) -> None:
    (tmp_path / "guarded.py").write_text(f"{GUARDED}server = rpcfw.serve(Mine())")
    for target, listen in (("guarded.py:server", "tcp://127.0.0.1:0"), ("guarded.py", DEFAULT_ENDPOINT)):
        async with load_to_serve(target, float) as found:
            assert isinstance(found.served, rpcfw.Server)
            assert [str(endpoint) for endpoint in found.served.listen] == [listen]


@pytest.mark.parametrize(
    ("code", "listen"),
    [
        ("rpcfw.serve(Mine(), listen='tcp://127.0.0.1:0')", "tcp://127.0.0.1:0"),
        ("rpcfw.Server(Mine(), listen=['tcp://127.0.0.1:0'])", "tcp://127.0.0.1:0"),
        ("rpcfw.serve(Mine())\nserver.reconfigure(listen=['tcp://127.0.0.1:0'])", "tcp://127.0.0.1:0"),
        ("rpcfw.blocking.serve(Mine(), listen='tcp://127.0.0.1:0')", "tcp://127.0.0.1:0"),
        ("rpcfw.blocking.serve(Mine())", DEFAULT_ENDPOINT),
    ],
)
async def test_only_a_module_that_asks_for_port_0_keeps_it(tmp_path: Path, code: str, listen: str) -> None:
    (tmp_path / "guarded.py").write_text(f"{GUARDED}import rpcfw.blocking\nserver = {code}")
    async with load_to_serve("guarded.py", float) as found:
        assert isinstance(found.served, rpcfw.Server)
        assert [str(endpoint) for endpoint in found.served.listen] == [listen]


@pytest.mark.parametrize(
    ("target", "said"),
    [
        (
            "targets",
            "Fulfils and Needy in targets both implement the service 'a.Contract'; "
            "specify one of them, such as targets:Needy",
        ),
        ("targets:Nothing", "targets has no attribute 'Nothing'; available services: Fulfils, Alone, Needy"),
        (
            "targets:Needy",
            "cannot provide the parameter 'database' of Needy: ",
        ),
        ("targets:needy", "cannot provide the parameter 'database' of needy: "),
        ("targets:Contract", "targets:Contract is an interface; specify a class that implements it"),
        ("targets:Abstract", "targets:Abstract is an interface"),
        ("targets:Plain", "targets:Plain cannot be served; expected a class decorated with @rpcfw.service"),
        ("contract", "contract defines no class to serve"),
        ("nowhere", "no module named 'nowhere'"),
        ("nowhere.py", "file not found"),
        ("", "'' is not a module or file name"),
        ("two.py", "two defines 2 servers (one and other); specify one of them, such as two:one"),
        ("broken.py", "broken.py:2: ZeroDivisionError: division by zero"),
        ("needs.py", "needs.py:1: ModuleNotFoundError: No module named 'not_installed_at_all'"),
        ("json.py", "the module name json is already used by"),
    ],
)
async def test_an_invalid_target_is_reported_with_the_fix(tmp_path: Path, target: str, said: str) -> None:
    (tmp_path / "targets.py").write_text(without_server(tmp_path / "targets.py"))
    with pytest.raises(CommandError) as caught:
        await served(target)
    assert said in str(caught.value)


@pytest.mark.slow
def test_a_module_in_utf_16_is_reported(rpcfw: Rpcfw, folder: Path) -> None:
    (folder / "wide.py").write_bytes("import rpcfw\n".encode("utf-16-le"))
    for command in (
        ["run", "wide.py"],
        ["gen", "wide.py", "--schema"],
        ["sim", "run", "wide.py:x", "--seed", "1"],
    ):
        assert "the file appears to be UTF-16, save it as UTF-8" in rpcfw(*command).err


OPEN = """
import contextlib
import rpcfw

events = []

@rpcfw.service
class Shop:
    async def __aenter__(self):
        events.append("open")
        return self
    async def __aexit__(self, *error):
        events.append("closed")
    async def one(self) -> int:
        return 1

@rpcfw.service
class Cart:
    async def one(self) -> int:
        return 1

shop = Shop()

def create():
    return [shop, Cart()]

def create_server():
    return rpcfw.serve(shop)

def with_transactions():
    from rpcfw.transactions import Transactions
    from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
    return Transactions("shop", SqlAlchemyStore("sqlite:///shop.db")).serve(shop)

async def create_later():
    return await shop.__aenter__()

@contextlib.asynccontextmanager
async def shared():
    async with shop:
        yield [shop, Cart()]

@contextlib.asynccontextmanager
async def shared_server():
    async with shop:
        yield rpcfw.serve(shop, Cart())

def with_lifespan():
    return rpcfw.serve(shop, lifespan=shop)

async def with_lifespan_later():
    return with_lifespan()

async def shared_later():
    return shared()

async def create_server_later():
    return rpcfw.serve(shop)

async def undecorated():
    yield shop

@contextlib.contextmanager
def plain():
    yield shop
"""


@pytest.mark.parametrize(
    ("thing", "expected"),
    [
        ("Shop", ["open", "closed"]),
        ("shop", ["open", "closed"]),
        ("create", ["open", "closed"]),
        ("create_server", ["open", "closed"]),
        ("with_transactions", ["open", "closed"]),
        ("shared", ["open", "closed"]),
        ("shared_server", ["open", "closed"]),
        ("with_lifespan_later", []),
        ("shared_later", ["open", "closed"]),
        ("with_lifespan", []),  # the server does
    ],
)
async def test_a_served_context_manager_is_entered_once(
    tmp_path: Path, thing: str, expected: list[str]
) -> None:
    (tmp_path / "opening.py").write_text(OPEN)
    found = load(f"opening.py:{thing}")
    events = sys.modules["opening"].events
    async with opened(found) as shown:
        assert events == expected[:1]
        assert shown.has_lifespan
    assert events == expected


@pytest.mark.parametrize(
    ("thing", "fix"),
    [
        (
            "undecorated",
            "undecorated is an async generator function; decorate it with @contextlib.asynccontextmanager",
        ),
        ("create_later", "cannot tell whether the async factory has entered Shop.*asynccontextmanager"),
        ("create_server_later", "cannot tell whether the async factory has entered Shop"),
        ("plain", "plain is not an async context manager: define it with async def"),
    ],
)
async def test_a_target_that_is_not_an_async_context_manager_is_reported_with_the_fix(
    tmp_path: Path, thing: str, fix: str
) -> None:
    (tmp_path / "opening.py").write_text(OPEN)
    with pytest.raises(CommandError, match=fix):
        await served(f"opening.py:{thing}")


BLOCKING_MODULE = """
import rpcfw
from rpcfw.blocking import serve

@rpcfw.service
class Till:
    async def total(self) -> int:
        return 3

def create():
    return serve(Till(), middleware=[lambda handler: handler])
"""


@pytest.mark.parametrize("target", ["till.py", "till.py:server", "till.py:create"])
async def test_a_blocking_server_is_served_with_its_middleware(target, tmp_path):
    (tmp_path / "till.py").write_text(BLOCKING_MODULE + "server = create()")
    async with opened(load(target)) as found:
        assert type(found.served) is rpcfw.Server
        assert len(found.served.middleware) == 1


def test_the_middleware_of_a_blocking_server_in_a_function_is_not_dropped(tmp_path):
    (tmp_path / "till.py").write_text(BLOCKING_MODULE)
    with pytest.raises(CommandError, match="mentions `serve`"):
        load_to_serve("till.py", float)
