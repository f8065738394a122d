"""The targets that `rpcfw run TARGET` accepts."""

from __future__ import annotations

import py_compile
import sys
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
    async with opened(load(target)) as found:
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
    return path.read_text().replace("server =", "server = lambda:")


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
    ("ending", "place"),
    [
        (
            "def main():\n    return rpcfw.serve(Mine(), middleware=[check])",
            "middleware (line 12, in main())",
        ),
        (
            "async def main():\n    from rpcfw import serve\n    serve(middleware=[check])",
            "middleware (line 13, in main())",
        ),
        (
            "if __name__ == '__main__':\n    rpcfw.Server(middleware=[check])",
            "middleware (line 12, at its top level)",
        ),
        (
            "OPTIONS = {'middleware': [check]}\ndef main():\n    rpcfw.serve(**OPTIONS)",
            "middleware (line 13, in main())",
        ),
        ("def main():\n    rpcfw.serve(Mine(), lifespan=check)", "lifespan (line 12, in main())"),
        (
            "mine = Mine()\ndef main():\n    rpcfw.http.asgi(mine, middleware=[check])",
            "middleware (line 13, in main())",
        ),
        ("services = [Mine()]\nmiddleware = [check]", "middleware (the list 'middleware')"),
    ],
)
async def test_a_class_is_not_served_silently_without_the_middleware_of_its_module(
    tmp_path: Path, ending: str, place: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "guarded.py").write_text(GUARDED + ending)
    with pytest.raises(CommandError) as caught:
        load("guarded.py")
    assert f"`rpcfw run guarded.py` would ignore the {place} configured in guarded.py" in str(caught.value)
    async with load_to_serve("guarded.py:Mine", float):
        pass
    warning = f"warning: guarded.py:Mine is served without the {place} of guarded.py\n"
    assert capsys.readouterr().err == (warning if "middleware" in place else "")


@pytest.mark.parametrize(
    "ending",
    [
        "def main():\n    return rpcfw.serve(Mine(), middleware=[], lifespan=None)",
        "def ask():\n    return rpcfw.connect('tcp://127.0.0.1:1', middleware=[check])",
        "middleware = [check]\ndef ask():\n    rpcfw.connect('tcp://127.0.0.1:1', middleware=middleware)",
        "from rpcfw import middleware",
    ],
)
async def test_middleware_of_clients_keeps_no_class_from_being_served(tmp_path: Path, ending: str) -> None:
    (tmp_path / "guarded.py").write_text(GUARDED + ending)
    assert await served("guarded.py") == ["Mine"]


@pytest.mark.parametrize(
    ("statement", "called"),
    [
        ("protected(Mine())", "protected()"),
        ("protected(service=Mine())", "protected()"),
        ("protected([Mine()])", "protected()"),
        ("common.serve(Mine())", "common.serve()"),
        ("from common import serve; serve(Mine())", "serve()"),
        ("rpcfw.http.asgi(Mine())", "rpcfw.http.asgi()"),
        ("rpcfw.serve(Mine(), **options())", "rpcfw.serve(**...)"),
    ],
)
async def test_a_class_that_other_code_may_protect_is_only_served_by_name(
    tmp_path: Path, statement: str, called: str
) -> None:
    (tmp_path / "guarded.py").write_text(f"{GUARDED}def main():\n    {statement}")
    with pytest.raises(CommandError) as caught:
        load("guarded.py")
    assert f"such as a Login, because line 12 passes Mine() to {called}. " in str(caught.value)
    assert str(caught.value).endswith("use guarded.py:Mine")
    assert await served("guarded.py:Mine") == ["Mine"]


@pytest.mark.parametrize(
    "ending",
    [
        "def main():\n    rpcfw.serve(Mine(), listen='mem://mine')",
        "def main():\n    from rpcfw import serve\n    serve(Mine())",
        "import rpcfw as rpc\ndef main():\n    rpc.blocking.serve(Mine())",
        "from rpcfw import blocking\ndef main():\n    blocking.serve(Mine())",
        "async def main():\n    print(await Mine().one(), client.stub(Mine))",
        "class Owner:\n    def keep(self):\n        self.kept.append(Mine())",
        "from rpcfw.auth import Login",
        "mine = Mine()\nmine.limit = 1\ndef main():\n    rpcfw.serve(mine, listen='mem://mine')",
        "async def main():\n    async with Mine() as mine, rpcfw.serve(mine):\n        print(await mine.one())",
        "def show(mine):\n    print(mine)\ndef main():\n    mine = Mine()\n    rpcfw.serve(mine)",
        "def ask():\n    mine = client.stub(Mine)\n    print(mine)\ndef main():\n    mine = Mine()",
        "mine = Mine()\ndef show(mine):\n    print(mine)",
        "def create():\n    mine = Mine()\n    return mine\ndef main():\n    rpcfw.serve(create())",
        "def main():\n    mine = Mine(1) if __doc__ else Mine()\n    rpcfw.serve(mine)",
        "def main():\n    mine, limit = Mine(), 1\n    rpcfw.serve(mine)",
        "def main():\n    mine = Mine()\n    mine.other = Mine()\n    rpcfw.serve(mine)",
        "def main(mine=None):\n    if mine is None:\n        mine = Mine()\n    rpcfw.serve(mine)",
        "def main():\n    services = {1: Mine()}\n    rpcfw.serve(*services.values())",
        "def main():\n    services = []\n    services.append(Mine())\n    rpcfw.serve(*services)",
        "import contextlib\n@contextlib.asynccontextmanager\nasync def create():\n    yield Mine()",
        "def main():\n    def create():\n        return Mine()\n    rpcfw.serve(create())\nlambda: run(main())",
        "    async def pop(self) -> int: ...\nasync def main():\n    print(await Mine().pop())",
        "    @classmethod\n    def version(cls): return 1\ndef main():\n    print(Mine.version())",
        "    @classmethod\n    def new(cls): return cls()\ndef main():\n    rpcfw.serve(Mine.new())",
    ],
)
async def test_a_class_that_no_other_code_receives_is_served(tmp_path: Path, ending: str) -> None:
    (tmp_path / "guarded.py").write_text(GUARDED + ending)
    assert await served("guarded.py") == ["Mine"]


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("mine = Mine(); protected(mine)", "mine to protected()"),
        ("mine: Mine = Mine(); protected(services=[mine])", "mine to protected()"),
        ("with Mine() as mine: protected(mine)", "mine to protected()"),
        ("mine = Mine(); other = mine; protected(other)", "other to protected()"),
        ("services = [Mine()]; protected(*services)", "services to protected()"),
        ("app.service = Mine(); protected(app.service)", "app.service to protected()"),
        ("protected(create())\ndef create():\n    mine = Mine()\n    return mine", "create() to protected()"),
        ("protected(mine)\nmine = Mine()", "mine to protected()"),
        ("protected(mine)\nmine = None if __doc__ else Mine()", "mine to protected()"),
        ("protected({1: mine})\nmine = Mine()", "mine to protected()"),
        ("protected(mine)\ndef create():\n    global mine\n    mine = Mine()", "mine to protected()"),
        ("protected(mine)\n    def other():\n        mine = 1\nmine = Mine()", "mine to protected()"),
        ("def start(): protected(mine)\n    mine = Mine()", "mine to protected()"),
        ("def start(mine=mine): protected(mine)\n    mine = Mine()", "mine to protected()"),
        ("services = {1: Mine()}; protected(*services.values())", "services to protected()"),
        ("services = {1: Mine()}; protected(services[1])", "services to protected()"),
        ("services = {}; services[1] = Mine(); protected(*services.values())", "services to protected()"),
        ("services = [Mine()]; protected(services.pop())", "services to protected()"),
        ("protected(mine or Mine())", "Mine() to protected()"),
        (
            "protected(outer())\ndef outer():\n    def new(): return Mine()\n    return new",
            "outer() to protected()",
        ),
        ("services.append(Mine())", "Mine() to services.append()"),
        ("them = []; them.append(Mine()); rpcfw.serve(*them); protected(*them)", "them to protected()"),
    ],
)
async def test_an_object_that_may_reach_other_code_is_only_served_by_name(
    tmp_path: Path, statement: str, reason: str
) -> None:
    (tmp_path / "guarded.py").write_text(f"{GUARDED}def main():\n    {statement}")
    with pytest.raises(CommandError) as caught:
        load("guarded.py")
    assert f"because line 12 passes {reason}. " in str(caught.value)
    assert await served("guarded.py:Mine") == ["Mine"]


@pytest.mark.parametrize(
    ("method", "argument"),
    [
        ("@classmethod\n    def from_env(cls): return cls()", "Mine.from_env()"),
        ("@staticmethod\n    def from_env() -> 'Mine': ...", "Mine.from_env()"),
        ("def _configure(self): return self", "Mine()._configure()"),
        ("def _configure(self) -> 'Self': ...", "Mine()._configure()._configure()"),
    ],
)
def test_an_object_is_followed_through_a_method_that_returns_it(
    tmp_path: Path, method: str, argument: str
) -> None:
    (tmp_path / "guarded.py").write_text(f"{GUARDED}    {method}\ndef main():\n    protected({argument})")
    with pytest.raises(CommandError, match=r"passes Mine\S+ to protected"):
        load("guarded.py")


async def test_the_advice_for_several_services_serves_all_of_them(tmp_path: Path) -> None:
    source = GUARDED + GUARDED.replace("Mine", "Yours") + "def main():\n    protected(Mine(), Yours())\n"
    (tmp_path / "guarded.py").write_text(source)
    with pytest.raises(CommandError) as caught:
        load("guarded.py")
    assert str(caught.value).endswith("define `to_serve = [Mine, Yours]` and use guarded.py:to_serve")
    (tmp_path / "advised.py").write_text(f"{source}to_serve = [Mine, Yours]")
    assert await served("advised.py:to_serve") == ["Mine", "Yours"]


async def test_a_module_without_source_is_only_served_by_name(tmp_path: Path) -> None:
    source = tmp_path / "guarded.py"
    source.write_text(GUARDED)
    py_compile.compile(str(source), str(source.with_suffix(".pyc")))
    source.unlink()
    with pytest.raises(CommandError, match="because it has no source code"):
        load("guarded")
    assert await served("guarded:Mine") == ["Mine"]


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
            "targets:Needy cannot be instantiated without arguments: missing a required argument: 'database'",
        ),
        ("targets:needy", "targets:needy cannot be called without arguments"),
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
    with pytest.raises(CommandError, match="would ignore the middleware"):
        load("till.py")
