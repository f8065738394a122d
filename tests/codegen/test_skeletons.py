"""Each declaration of an interface has the same outcome in a subclass of the interface and of its skeleton."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import dataclasses
import inspect
from unittest import mock

import httpx
import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import transactions as tx
from rpcfw._cli.serve.app_loader import load
from rpcfw.auth import BearerToken, Login, Principal, StaticTokens, public, requires
from rpcfw.http import Http
from rpcfw.mcp import Mcp
from rpcfw.middleware import only_for
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

CONTRACT = """
import msgspec, rpcfw.http, rpcfw.mcp
from rpcfw import transactions as tx
from rpcfw.auth import requires

def deny() -> None:
    raise rpcfw.RpcError(rpcfw.Code.PERMISSION_DENIED, "denied")

@rpcfw.service
class Device(Protocol):
    {device}
    {define} use(self, n: int{parameter}) -> str: ...
    {members}

@rpcfw.service
{decorator}
class Laser(Device, Protocol):
    {laser}

@rpcfw.service
class Pump(Device, Protocol): ...

@rpcfw.service
class Lab(Protocol):
    async def open(self) -> rpcfw.Ref[Device]: ...
"""
PROGRAM = """
import asyncio, threading, pydantic, contract, stubs

class Mixin:
    {mixin}

class Common({base[Device]}):
    state = "initial"
    {use}
    {own}

class Red(Common, {base[Laser]}, Mixin): ...
class Blue(Common, {base[Pump]}): ...

class Lab({base[Lab]}):
    released = asyncio.Event()
    async def open(self): return Red()
"""
USE = "async def use(self, n): return self.state"
DENIED = "PERMISSION_DENIED"
GUARD = "def _check(self) -> None: ...\n@rpcfw.guard(_check)"
DENY = "def _check(self) -> None: contract.deny()"
SUPER = "def _check(self) -> None: super()._check()"
PROVIDER = {
    "device": "def _user(self): return 'declared'",
    "parameter": ", user: str = rpcfw.Depends(_user)",
    "use": "async def use(self, n, user): return user",
}
PROCESS = {
    "define": "def",
    "device": "@rpcfw.method(offload='process')",
    "members": "@rpcfw.on_process_start\ndef load(self): self.state = self.path",
    "use": "def use(self, n): return self.state",
}
# Each row has the outcome of `use(0)`, and the parts of the program.
TABLE = {
    "overridden guard": (DENIED, {"device": GUARD, "own": DENY}),
    "guard calls super": (DENIED, {"device": GUARD.replace("...", "deny()"), "own": SUPER}),
    "guard calls an empty super": ("initial", {"device": GUARD, "own": SUPER}),
    "nothing": ("initial", {}),
    "guard": (DENIED, {"device": "@rpcfw.guard(deny)"}),
    "role": (DENIED, {"device": "@requires('operator')"}),
    "derived role": (DENIED, {"decorator": "@requires('operator')"}),
    "granted role": ("initial", {"decorator": "@requires('guest')"}),
    "derived guard": (DENIED, {"decorator": "@rpcfw.guard(deny)"}),
    "derived override": (DENIED, {"device": GUARD, "laser": "def _check(self) -> None: deny()"}),
    "derived dependency": (
        DENIED,
        {"laser": "async def use(self, n: int, _: None = rpcfw.Depends(deny)) -> str: ..."},
    ),
    "derived constraint": (
        "INVALID_ARGUMENT",
        {"laser": "async def use(self, n: Annotated[int, msgspec.Meta(gt=0)]) -> str: ..."},
    ),
    "validator runs once": (
        "1",
        {
            "use": "async def use(self, n: Annotated[int, pydantic.AfterValidator(lambda n: n + 1)]): return str(n)"
        },
    ),
    "base rule": (DENIED, {"rule": "Device"}),
    "derived rule": (DENIED, {"rule": "Laser"}),
    "base only_for": (DENIED, {"scope": "Device"}),
    "derived only_for": (DENIED, {"scope": "Laser"}),
    "unrelated rule and only_for": ("initial", {"scope": "Pump", "rule": "Pump"}),
    "provider": ("declared", PROVIDER),
    "overridden provider": ("own", {**PROVIDER, "own": "def _user(self): return 'own'"}),
    "batching": (
        "0",
        {
            "members": "@rpcfw.batched(max_size=1, max_wait_s=0.001, copy=False)\n"
            "async def _many(self, ns: list[int]) -> list[str]: return [*map(str, ns)]",
            "use": "async def use(self, n): return await self._many(n)",
        },
    ),
    "thread": (
        "False",
        {
            "define": "def",
            "device": "@rpcfw.method(offload='thread')",
            "use": "def use(self, n): return str(threading.current_thread() is threading.main_thread())",
        },
    ),
    "start hook": ("loaded", {**PROCESS, "own": "path = 'loaded'"}),
    "overridden start hook": ("own", {**PROCESS, "own": "def load(self): self.state = 'own'"}),
}
# These programs rely on the fact that a skeleton does not inherit from its interface.
SKELETON_ONLY = {
    "later mixin": (DENIED, {"device": GUARD, "mixin": DENY}),
    "attribute named like a provider": ("declared", {**PROVIDER, "own": "_user = 3"}),
    "helper named like a hook": ("initial", {**PROCESS, "own": "def load(self, path): ..."}),
    "hook without a process": ("initial", {"members": PROCESS["members"]}),
    "abstract local method": (
        "initial",
        {"members": "@rpcfw.local\n@abc.abstractmethod\ndef tune(self): ..."},
    ),
}
BASES = {"skeleton": "stubs.{}Skeleton", "interface": "contract.{}"}
each_base = pytest.mark.parametrize("base", BASES)


def build(project, base, **parts):
    empty = dict.fromkeys(["device", "parameter", "members", "decorator", "own"], "")
    parts = {**empty, "define": "async def", "laser": "...", "mixin": "...", "use": USE, **parts}
    parts = {name: text.replace("\n", "\n    ") for name, text in parts.items()}
    bases = {name: BASES[base].format(name) for name in ("Device", "Laser", "Pump", "Lab")}
    project.module("contract.py", CONTRACT.format(**parts))
    project.module("program.py", PROGRAM.format(base=bases, **parts))
    project.write("contract", "stubs")
    return project.load("program")


def login(rules=None):
    return Login(StaticTokens({"token": Principal("guest", frozenset({"guest"}))}), rules=rules)


def connect(server, api=rpcfw):
    return api.connect(server.endpoint, middleware=[BearerToken("token")])


async def outcome(call):
    try:
        return await call
    except rpcfw.RpcError as error:
        return error.code.name


async def outcomes(program, server, name):
    """Return the distinct outcomes of `use(0)` through the runtime, generated and blocking stubs."""

    def call_blocking():
        with connect(server, rpcfw.blocking) as client:
            return getattr(program.stubs, f"{name}BlockingStub")(client).use(0)

    async with connect(server) as client:
        return {
            await outcome(client.stub(getattr(program.contract, name)).use(0)),
            await outcome(getattr(program.stubs, f"{name}Stub")(client).use(0)),
            await outcome(asyncio.to_thread(call_blocking)),
        }


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("row", "base"),
    [(row, base) for row in TABLE for base in BASES] + [(row, "skeleton") for row in SKELETON_ONLY],
)
async def test_declaration(project, row, base):
    expected, parts = (TABLE | SKELETON_ONLY)[row]
    program = build(project, base, **parts)
    contract = program.contract

    async def reject(call):
        contract.deny()

    middleware = [login()]
    if "rule" in parts:
        middleware = [login({getattr(contract, parts["rule"]): requires("operator")})]
    if "scope" in parts:
        middleware.append(only_for(getattr(contract, parts["scope"]), lambda _: reject))
    async with rpcfw.serve(program.Red(), middleware=middleware, limits=rpcfw.Limits(processes=1)) as server:
        assert await outcomes(program, server, "Laser") == {expected}
        if base == "skeleton":
            assert await outcomes(program, server, "Device") == {expected}


@each_base
async def test_two_implementations_share_a_base(project, base):
    program = build(project, base)
    async with rpcfw.serve(program.Red(), program.Blue()) as server:
        assert [spec.name for spec in server.specs] == ["Laser", "Pump"]
        assert await outcomes(program, server, "Pump") == {"initial"}


@each_base
async def test_rule_for_the_implementing_class(project, base):
    power = "async def power(self) -> int: return 1"
    program = build(project, base, laser=power, own=power)
    middleware = [login({program.Red: requires("operator")})]
    async with rpcfw.serve(program.Red(), middleware=middleware) as server, connect(server) as client:
        assert await outcome(client.stub(program.contract.Laser).power()) == DENIED


@each_base
async def test_reference_keeps_roles_and_hooks(project, base):
    program = build(
        project,
        base,
        decorator="@requires('operator')",
        members="@rpcfw.on_release\nasync def close(self): ...",
        own="async def close(self): Lab.released.set()",
    )
    async with rpcfw.serve(program.Lab(), middleware=[login()]) as server:
        async with connect(server) as client:
            device = await program.stubs.LabStub(client).open()
            assert await outcome(device.use(0)) == DENIED
        await asyncio.wait_for(program.Lab.released.wait(), 10)


@pytest.mark.slow_cases
@each_base
@pytest.mark.parametrize("expose", [None, ["Laser"]])
async def test_route(project, base, expose):
    program = build(project, base, device="@rpcfw.http.get('/use/{n}')")
    async with (
        rpcfw.serve(program.Red(), protocols=[Http(expose=expose)]) as server,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{server.endpoint.port}", trust_env=False) as client,
    ):
        assert (await client.get("/use/0")).json() == "initial"
        assert "/use/{n}" in rpcfw.http.openapi(program.Red)["paths"]
        if expose:
            assert (await client.post("/Device/use", json={"n": 0})).is_error


@pytest.mark.slow
@each_base
async def test_tool(project, base):
    program = build(project, base, device="@rpcfw.mcp.tool(description='Use it.')")
    request = {"jsonrpc": "2.0", "id": 1, "method": "tools/list"}
    async with (
        rpcfw.serve(program.Red(), protocols=[Mcp()]) as server,
        httpx.AsyncClient(trust_env=False) as client,
    ):
        reply = await client.post(f"http://127.0.0.1:{server.endpoint.port}/mcp", json=request)
    assert [tool["name"] for tool in reply.json()["result"]["tools"]] == ["use"]


@pytest.mark.slow
@each_base
@pytest.mark.parametrize("own", ["", "async def undo(self): self.state = 'own'"])
async def test_step_is_compensated(project, base, own):
    undo = "@tx.compensate(use)\nasync def undo(self): self.state = 'declared'"
    program = build(project, base, device="@tx.step(external=True)", members=undo, own=own)
    transactions = tx.Transactions("test", SqlAlchemyStore(f"sqlite:///{project.root}/steps.db"))
    red = program.Red()
    async with transactions.serve(red):
        with contextlib.suppress(ZeroDivisionError):
            async with transactions.saga():
                await transactions.stub(program.contract.Laser).use(0)
                raise ZeroDivisionError
        await transactions.wait_idle()
    assert red.state == ("own" if own else "declared")


def test_abstract_guard_must_be_implemented(project):
    program = build(project, "skeleton", device=f"@abc.abstractmethod\n{GUARD}")
    with pytest.raises(rpcfw.InterfaceError, match=r"is abstract; implement it as Red\._check"):
        rpcfw.serve(program.Red())


@pytest.mark.parametrize("safeguard", ["@requires('operator')", "@rpcfw.guard(deny)"])
def test_new_service_must_repeat_safeguards(project, safeguard):
    program = build(project, "skeleton", device=safeguard)

    @rpcfw.service("Device")
    class Forgetful(program.stubs.DeviceSkeleton):
        async def use(self, n: int) -> str:
            return "used"

    @rpcfw.service("Device")
    @requires("operator")
    @rpcfw.guard(program.contract.deny)
    class Careful(Forgetful): ...

    with pytest.raises(rpcfw.InterfaceError, match=r"remove @rpcfw\.service from Forgetful"):
        rpcfw.serve(Forgetful(), middleware=[login()])
    rpcfw.serve(Careful(), middleware=[login()])


def test_new_service_rejects_a_dropped_dependency(project):
    program = build(project, "skeleton", parameter=", _: None = rpcfw.Depends(deny)")

    @rpcfw.service
    class Forgetful(program.stubs.DeviceSkeleton):
        async def use(self, n: int) -> str:
            return "used"

    with pytest.raises(rpcfw.InterfaceError, match=r"Forgetful overrides Device\.use without"):
        rpcfw.serve(Forgetful())


@pytest.mark.parametrize(
    ("parts", "fix"),
    [
        ({"own": "def _user(self, key): ..."}, "give it the same parameters, or rename it"),
        ({"device": "@abc.abstractmethod\ndef _user(self): ..."}, "is abstract; implement it"),
    ],
)
def test_a_provider_that_is_not_implemented_as_declared_is_an_error(project, parts, fix):
    program = build(project, "skeleton", **PROVIDER | parts)
    with pytest.raises(rpcfw.InterfaceError, match=fix):
        rpcfw.serve(program.Red(), middleware=[login()])


@pytest.mark.slow
async def test_a_start_hook_of_the_interface_that_fails_stops_the_start(project):
    program = build(project, "skeleton", **PROCESS)
    with pytest.raises(RuntimeError, match="override it in Red"):
        async with rpcfw.serve(program.Red(), middleware=[login()], limits=rpcfw.Limits(processes=1)):
            pass


def test_failing_property_runs_once(project):
    own = "reads = 0\n@property\ndef size(self): self.reads += 1; return self.missing"
    red = build(project, "skeleton", members="def _help(self): return 1", own=own).Red()
    assert not hasattr(red, "size")
    assert red.reads == 1


@each_base
async def test_public_class_does_not_open_another_with_the_same_base(project, base):
    program = build(project, base)
    middleware = [login({program.contract.Device: requires("operator"), program.Blue: public})]
    async with rpcfw.serve(program.Red(), program.Blue(), middleware=middleware) as server:
        assert await outcomes(program, server, "Laser") == {DENIED}
        assert await outcomes(program, server, "Pump") == {"initial"}


@each_base
def test_run_finds_two_implementations_of_a_base(project, base):
    program = build(project, base)
    del program.Lab, program.Common
    assert load("program") == [program.Red, program.Blue]


def test_class_decorators_can_read_every_member(project):
    program = build(project, "skeleton", members="def _help(self): ...\n@property\ndef size(self): ...")
    for cls in (program.Red, program.stubs.LaserStub):
        assert [name for name in dir(cls) if not hasattr(cls, name)] == []


def test_autospec_checks_the_arguments_of_local_methods(project):
    members = (
        "def _own(self, n): ...\n@staticmethod\ndef _static(n): ...\n@classmethod\ndef _shared(cls, n): ..."
    )
    program = build(project, "skeleton", members=members)

    class Both(program.Common, program.contract.Device): ...

    assert not inspect.iscoroutinefunction(inspect.getattr_static(Both, "_own"))
    for cls in (program.Common, Both):
        fake = mock.create_autospec(cls, instance=True)
        for method in (fake._own, fake._static, fake._shared):
            method(1)
            with pytest.raises(TypeError):
                method(1, 2)


def test_a_local_method_that_passes_as_a_method_can_be_called_and_copied(project):
    program = build(project, "skeleton", members="def _own(self, n): return n + 1")
    member = inspect.getattr_static(program.Common, "_own")
    assert member(program.Common(), 1) == 2
    assert copy.copy(member)(program.Common(), 1) == 2


def test_local_method_is_not_the_default_of_a_dataclass_field(project):
    program = build(project, "skeleton", members="def _now(self): ...")

    @dataclasses.dataclass
    class Injected(program.Common):
        _now: object
        size: int

    assert Injected(lambda: 5, 1)._now() == 5


def test_message_may_refer_to_an_interface_that_only_type_checkers_import(project):
    source = """
import dataclasses, typing

if typing.TYPE_CHECKING:
    from cursors import Cursor

@dataclasses.dataclass
class Rows:
    more: rpcfw.Ref["Cursor"] | None = None

@rpcfw.service
class Database(Protocol):
    async def query(self) -> Rows: ...
"""
    assert "class DatabaseSkeleton(" in project.contract(source)
