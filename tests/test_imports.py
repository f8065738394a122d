"""Imports from several threads, with a patched `sys.modules`, and in frozen programs."""

import ast
import functools
import importlib
import runpy
import subprocess
import sys
import tomllib
from pathlib import Path
from unittest import mock

import pytest

import rpcfw
from rpcfw._imports import _deferred, load_deferred
from tests.test_layout import MODULES, ROOT

PUBLIC = [name for name in MODULES if "._" not in name]
PACKAGES = [name for name in PUBLIC if name.count(".") < 2]


def run(code, *arguments):
    command = [sys.executable, "-W", "error", "-c", code, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr


def imported_by(nodes):
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
            for path, names in LAZY_NAMES.get(node.module, {}).items():
                if any(alias.name in names.split() for alias in node.names):
                    yield from lineage(path)
        elif isinstance(node, ast.Try):
            yield from imported_by(node.body)


@functools.cache
def imports(module):
    """Return the modules of rpcfw that a module imports while it loads, in order."""
    return [name for name in imported_by(ast.parse(MODULES[module].read_bytes()).body) if name in MODULES]


@functools.cache
def dependencies(module):
    return {*imports(module)}.union(*map(dependencies, {*imports(module)} - {*lineage(module)}))


def lineage(module):
    return [module.rsplit(".", depth)[0] for depth in range(module.count("."), -1, -1)]


LAZY_PACKAGES = ["rpcfw", "rpcfw._core.interface", "rpcfw.limiter", "rpcfw.middleware", "rpcfw.registry"]
LAZY_NAMES = {name: importlib.import_module(name)._SOURCES for name in [*LAZY_PACKAGES, "rpcfw.blocking"]}
DOCUMENTED = {*PACKAGES, "rpcfw.raft.core", "rpcfw.raft.journal", "rpcfw.raft.machine"}


def inversions(importer, names, loaded):
    """Yield the imports that lock a submodule and then its package, although the package imports that submodule."""
    for name in names:
        path = lineage(name)
        for index, module in enumerate(path):
            if module not in loaded:
                loaded.add(module)
                if dependencies(module).intersection(path[index + 1 :]):
                    yield f"{importer} must import {module} before {name}"
                yield from inversions(module, imports(module), loaded)


@pytest.mark.slow
def test_no_import_takes_module_locks_in_an_order_that_can_deadlock():
    found = set()
    load_deferred()
    for path in _deferred:
        found.update(inversions("rpcfw", lineage(path), {"rpcfw"}))
    for name in PUBLIC:
        if name in DOCUMENTED or not any(name in dependencies(package) for package in lineage(name)[:-1]):
            # Python does not wait for the parent packages if another thread is loading them.
            found.update(inversions(name, imports(name), {*lineage(name)}))
    assert not found, "\n".join(sorted(found))


THREADS = """
import random, sys, threading, rpcfw
names = random.Random(sys.argv[1]).sample(sys.argv[2:], 12)
barrier = threading.Barrier(len(names) + 1)
def load(name):
    barrier.wait()
    scope = {}
    exec(f"from {name} import *", scope)
    assert len(scope) > 1, name
threads = [threading.Thread(target=load, args=[name]) for name in names]
[thread.start() for thread in threads]
barrier.wait()
rpcfw.serve
[thread.join() for thread in threads]
"""


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_threads_import_the_packages_at_once(seed):
    run(THREADS, str(seed), *PACKAGES)


@pytest.mark.slow
def test_the_first_use_can_follow_the_end_of_the_main_thread():
    run(
        "import threading as t, rpcfw; t.Thread(target=lambda: t.main_thread().join() or rpcfw.serve).start()"
    )


def test_the_first_import_loads_packages_before_their_submodules():
    run("""
import sys
def check(event, arguments):
    if event == "import" and (package := arguments[0].rpartition(".")[0]) in ("asyncio", "msgspec", "rpcfw"):
        assert package in sys.modules, arguments[0]
sys.addaudithook(check)
import rpcfw; rpcfw.raft
""")


PATCHED = """
import asyncio, sys, rpcfw
from unittest import mock

async def call(reflects):
    @rpcfw.service("test.Echo")
    class Echo:
        async def echo(self, text: str) -> str:
            return text
    async with rpcfw.serve(Echo(), listen="tcp://127.0.0.1:0") as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Echo).echo("a") == "a"
        assert not reflects or await client.stub(rpcfw.Reflection).list()

before, inside, after = sys.argv[1:]
exec(before)
with mock.patch.dict(sys.modules, torch=mock.Mock(), tkinter=mock.Mock()):
    exec(inside)
    modules = dict(sys.modules)
exec(after)
assert not {"torch", "tkinter"} & {*sys.modules}
twice = [name for name, module in modules.items() if sys.modules.get(name, module) is not module]
assert not twice, twice
"""


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("before", "inside", "after"),
    [
        ("", "rpcfw.serve", "import rpcfw.auth, rpcfw.blocking"),
        ("", "import rpcfw.errors; rpcfw.serve", "import msgpack, rpcfw.errors"),
        ("", "import rpcfw.errors", "import rpcfw.errors"),
        ("import resource", "asyncio.run(call(False))", "asyncio.run(call(True))"),
        ("rpcfw.serve", "rpcfw.http", "from rpcfw.http import get"),
        ("import rpcfw.middleware", "rpcfw.middleware.Hedge", "import rpcfw.middleware.hedge"),
        ("rpcfw.connect", "rpcfw.connect('static://localhost:1')", "rpcfw.serve; rpcfw.ClusterOptions"),
        ("rpcfw.connect", "rpcfw.connect('udp://localhost:1')", "rpcfw.serve"),
    ],
)
def test_a_first_use_with_patched_modules_loads_no_module_twice(before, inside, after):
    run(PATCHED, before, inside, after)


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name in PACKAGES if name != "rpcfw.config"])
def test_a_first_import_with_patched_modules_loads_no_module_twice(name):
    run(PATCHED, "", f"import {name}", f"import {name}; rpcfw.serve")


@pytest.mark.slow
def test_modules_use_the_libraries_of_the_application_after_sys_modules_is_reset():
    run("""
import sys, rpcfw
from unittest import mock
with mock.patch.dict(sys.modules):
    import rpcfw.auth.jwt_tokens, rpcfw.registry.redis.store, rpcfw.telemetry.tracing, rpcfw.config
import rpcfw.telemetry.tracing, rpcfw.config, opentelemetry.trace, pydantic
rpcfw.config.Config(pydantic.create_model("Settings"))
assert rpcfw.telemetry.tracing.trace is opentelemetry.trace
import rpcfw.auth.jwt_tokens, rpcfw.registry.redis.store, jwt, redis
assert rpcfw.auth.jwt_tokens.jwt is rpcfw.auth.keys.jwt is jwt
assert rpcfw.registry.redis.store.RedisError is redis.RedisError
""")


@pytest.mark.long
def test_removing_the_whole_package_from_sys_modules_gives_a_fresh_copy():
    run("""
import sys, rpcfw
old = rpcfw.RpcError
for name in [name for name in sys.modules if name.startswith("rpcfw")]:
    del sys.modules[name]
import rpcfw
assert rpcfw.RpcError is not old
""")


@pytest.mark.parametrize("name", LAZY_PACKAGES)
def test_type_checkers_see_the_names_that_are_imported_on_first_use(name):
    block = next(node for node in ast.parse(MODULES[name].read_bytes()).body if isinstance(node, ast.If))
    imported = {node.module: " ".join(alias.name for alias in node.names) for node in block.body}
    imported.pop("rpcfw", None)
    imported.pop("rpcfw.naming", None)
    assert imported == LAZY_NAMES[name]


@pytest.mark.parametrize("name", PACKAGES)
def test_dir_lists_all_public_names(name):
    module = importlib.import_module(name)
    assert {*getattr(module, "__all__", ())} <= {*dir(module)}


@pytest.mark.slow
def test_dir_lists_unloaded_names_unless_their_extra_is_missing():
    run("""
import inspect, sys
sys.modules.update(jwt=None, opentelemetry=None, prometheus_client=None)
import rpcfw.auth, rpcfw.telemetry
assert {*rpcfw.__all__} <= {*dir(rpcfw)}
assert inspect.getmembers(rpcfw.auth) and "Statistics" in dict(inspect.getmembers(rpcfw.telemetry))
sys.modules["opentelemetry"] = object()  # a mock has no __spec__
assert "Tracing" in dir(rpcfw.telemetry)
""")


@pytest.mark.slow
def test_a_call_through_a_registry_loads_no_optional_part():
    run("""
import asyncio, sys
import rpcfw
from rpcfw.registry import MemoryRegistry

@rpcfw.service("tests.Greeter")
class Greeter:
    async def hello(self) -> None: ...

async def main():
    registry = MemoryRegistry()
    async with rpcfw.serve(Greeter()) as server, rpcfw.register(server, registry), rpcfw.connect(registry) as client:
        await client.stub(Greeter).hello()

asyncio.run(main())
optional = {"http", "grpc", "mcp", "transactions", "raft", "auth", "telemetry", "_cli"}
loaded = [name for name in sys.modules if name.startswith("rpcfw.") and optional & {*name.split(".")}]
assert not loaded, loaded
""")


def test_the_pyinstaller_hook_collects_the_modules_that_are_imported_by_name(monkeypatch):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    module, function = project["entry-points"]["pyinstaller40"]["hook-dirs"].split(":")
    [folder] = getattr(importlib.import_module(module), function)()
    compiled = {f"rpcfw._core.speedups.{path.stem}" for path in ROOT.glob("rpcfw/_core/speedups/*.c")}
    hooks = mock.MagicMock()
    hooks.collect_submodules = lambda package, wanted, **_: [*filter(wanted, [*MODULES, *compiled])]
    monkeypatch.setitem(sys.modules, "PyInstaller.utils.hooks", hooks)
    hidden = runpy.run_path(str(Path(folder, "hook-rpcfw.py")))["hiddenimports"]
    assert {*compiled, *rpcfw._SOURCES, "rpcfw.registry.etcd", "rpcfw.config.stores.etcd"} <= {*hidden}


def test_the_pyinstaller_hook_of_the_sql_store_collects_its_drivers(monkeypatch):
    hooks = mock.MagicMock()
    hooks.collect_submodules = lambda package, **_: [package]
    monkeypatch.setitem(sys.modules, "PyInstaller.utils.hooks", hooks)
    hook = ROOT / "rpcfw/_pyinstaller/hook-rpcfw.transactions.sqlalchemy.py"
    assert {"aiosqlite", "asyncmy"} <= {*runpy.run_path(str(hook))["hiddenimports"]}
