"""Every declaration, in every place and over every protocol, takes effect or is reported at startup with its fix."""

import annotationlib
import asyncio
import contextlib
import dataclasses
import importlib
import inspect
import os
import pkgutil
import re
import threading
from collections.abc import Callable, Collection

import httpx
import pytest

import rpcfw
from rpcfw import transactions as tx
from rpcfw.auth import Login, Principal
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import Retry
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.declarations.programs import PLACEMENTS, Method
from tests.protocols.mcp import raw as mcp

PROTOCOLS = ("tcp", "http", "grpc", "mcp")
WITHOUT_STUB = ("http", "mcp")
VISIBLE = {"concrete", "protocol", "abstract base", "skeleton", "both"}
"""The placements that a stub can see."""
HIDDEN = PLACEMENTS.keys() - VISIBLE


@dataclasses.dataclass
class Caller:
    """Calls `run` over one protocol."""

    protocol: str
    module: object
    stub: object
    web: httpx.AsyncClient

    async def outcome(self, name="run"):
        """Return the result, or the code of the error."""
        if self.protocol == "http":
            response = await self.web.post(f"/Api/{name}", json={"amount": -5})
            return response.json()["code"] if response.is_error else response.json()
        if self.protocol == "mcp":
            path, body, headers = mcp.tool_call(name if name == "marked" else f"Api.{name}", {"amount": -5})
            message = (await self.web.post(path, content=body, headers=headers)).json()
            error = mcp.error_of(message)
            return error["code"] if error else message["result"]["structuredContent"]["result"]
        try:
            return await self.stub.run(-5) if hasattr(self.stub, "run") else "UNIMPLEMENTED"
        except rpcfw.RpcError as error:
            return error.code.name
        except self.module.Gone:
            return "NOT_FOUND"


def gives(expected, name="run"):
    async def check(caller):
        assert await caller.outcome(name) == expected

    return check


def is_routed(verb):
    async def check(caller):
        assert await caller.outcome() == (await caller.web.request(verb, "/amounts/1")).json() == "ran"

    return check


async def is_tool(caller):
    assert await caller.outcome("marked" if caller.protocol == "mcp" else "run") == "ran"


async def is_retried(caller):
    caller.module.calls.clear()
    assert await caller.outcome() == ("UNAVAILABLE" if caller.protocol in WITHOUT_STUB else "ran")


async def is_enlisted(caller):
    """A step is rejected outside a transaction, and stubs know that it is one. It cannot be a tool."""
    assert await caller.outcome() == ("UNIMPLEMENTED" if caller.protocol == "mcp" else "FAILED_PRECONDITION")
    assert rpcfw.spec_of(caller.module.Api).methods["run"].markers


async def is_one_way(caller):
    """The error of the method does not reach a stub. HTTP callers always wait for the outcome."""
    assert await caller.outcome() == ("ABORTED" if caller.protocol in WITHOUT_STUB else None)


@dataclasses.dataclass
class Row:
    """A declaration, the check of its effect, and the placements in which the server reports it instead."""

    method: Method
    check: Callable | None
    errors: Collection[str] = ()
    warnings: Collection[str] = ()
    """Releases accept these programs, and no safeguard is lost, so they must still start."""
    fix: str = "on the interface"
    user: str = "guest"


def needs(decorator, fix):
    """Return the row of a declaration that no placement can use without something else."""
    return Row(Method(decorator), None, errors=PLACEMENTS, fix=fix)


def local(decorator, **options):
    method = Method(decorator, **options)
    return Row(method, gives("UNIMPLEMENTED"), errors=HIDDEN, fix="remove|repeat")


def offloaded(decorator, condition, warnings=()):
    method = Method(decorator, body=f"return str({condition})", keyword="def")
    return Row(method, gives("True"), warnings=warnings, fix="outermost decorator")


BASE = {"base of a service"}
IN_THREAD, IN_PROCESS = (
    "threading.current_thread() is not threading.main_thread()",
    f"os.getpid() != {os.getpid()}",
)
FAIL = "raise rpcfw.RpcError(rpcfw.Code.{}, 'failed')".format
ROWS = {
    "requires": Row(Method("@requires('admin')"), gives("PERMISSION_DENIED")),
    "public": Row(Method("@public"), gives("ran"), user=""),
    "Field": Row(
        Method(parameters="amount: Annotated[int, pydantic.Field(gt=0)]"), gives("INVALID_ARGUMENT")
    ),
    "Meta": Row(Method(parameters="amount: 'Annotated[int, msgspec.Meta(gt=0)]'"), gives("INVALID_ARGUMENT")),
    "validator": Row(
        Method("", "amount: Annotated[int, pydantic.AfterValidator(lambda n: n + 1)]", "return str(amount)"),
        gives("-4"),
    ),
    "Depends": Row(
        Method(parameters="amount: int, guard: None = rpcfw.Depends(deny)"), gives("PERMISSION_DENIED")
    ),
    "guard": Row(Method("@rpcfw.guard(positive)"), gives("PERMISSION_DENIED")),
    "timeout_s": Row(
        Method("@rpcfw.method(timeout_s=0.01)", body="await asyncio.Event().wait()"),
        gives("DEADLINE_EXCEEDED"),
        warnings=HIDDEN,
    ),
    "idempotent": Row(
        Method(
            "@rpcfw.idempotent", body=f"if calls: return 'ran'\n    calls.append(1); {FAIL('UNAVAILABLE')}"
        ),
        is_retried,
        warnings=HIDDEN,
    ),
    "oneway": Row(
        Method("@rpcfw.method(oneway=True)", body=FAIL("ABORTED"), result="None"), is_one_way, warnings=HIDDEN
    ),
    "raises": Row(Method("@rpcfw.method(raises=[Gone])", body="raise Gone(amount)"), gives("NOT_FOUND")),
    "name": Row(Method("@rpcfw.method(name='go')"), gives("ran", "go"), warnings=HIDDEN),
    "local": local("@rpcfw.local"),
    "on_release": local("@rpcfw.on_release"),
    "offload": offloaded("@rpcfw.method(offload='none')", f"not {IN_THREAD}"),
    "in_thread": offloaded("@rpcfw.in_thread", IN_THREAD),
    "in_process": offloaded("@rpcfw.in_process", IN_PROCESS, ["under wrapping", "under hiding"]),
    "on_process_start": needs("@rpcfw.on_process_start", "must take only `self`|must be a plain"),
    "batched": Row(
        Method("@rpcfw.batched(max_size=1, max_wait_s=0, copy=False)", body="return [str(amount)]"),
        gives("[-5]"),
        errors=PLACEMENTS.keys() - {"under hiding"},
        fix="rename it",
    ),
    **{
        verb: Row(Method(f"@rpcfw.http.{verb}('/amounts/{{amount}}')"), is_routed(verb))
        for verb in ("get", "post", "put", "patch", "delete")
    },
    "Route": Row(Method("@rpcfw.http.Route('PUT', '/amounts/{amount}')"), is_routed("put")),
    "prefix": Row(Method("@rpcfw.http.prefix('/amounts')\n@rpcfw.http.get('/{amount}')"), is_routed("get")),
    "tool": Row(Method("@rpcfw.mcp.tool(name='marked')"), is_tool),
    "Marker": needs("@Audited()", r"pass middleware=\[Audit"),
    "step": Row(Method("@tx.step(external=True)"), is_enlisted, warnings=HIDDEN - BASE),
    "reservation": Row(Method("@tx.reservation(external=True)"), is_enlisted, warnings=HIDDEN - BASE),
    "after_commit": Row(
        Method("@tx.after_commit()", body="pass", result="None"), is_enlisted, warnings=HIDDEN - BASE
    ),
    "inbox": needs("@tx.inbox()", "must make its changes through"),
    "reads": Row(
        Method("@rpcfw.raft.reads", body="return str(rpcfw.current_call().method.markers)"),
        gives("(Reads(),)"),
    ),
}
FOLLOW_UPS = {"step": ["compensate"], "reservation": ["confirm", "cancel"]}
NOT_FOR_METHODS = {"around", "service", "replicated", "ProtoDescriptors"}
# See tests/client/cluster/test_nested_timeouts.py, and the tests of resumable subscriptions.
ONLY_FOR_STREAMS = {"subscription", "resumable", "start_after"}
COVERED_BY = {"method": "timeout_s", "AccessRule": "requires", "HttpRule": "Route"}


def is_declaration(value):
    """Return whether a public object is a marker or a decorator, or creates one."""
    if isinstance(value, type):
        return issubclass(value, rpcfw.Marker)
    if not inspect.isfunction(value):
        return isinstance(value, rpcfw.Marker)
    result = annotationlib.get_annotations(value, format=annotationlib.Format.STRING).get("return", "")
    is_shown = re.search(rf"^\s*@[\w.]*\b{value.__name__}\b", value.__doc__ or "", re.MULTILINE)
    returned = value.__globals__.get(result)
    return bool(
        is_shown
        or re.search(r"\b[FC]\b", result)
        or (isinstance(returned, type) and is_declaration(returned))
    )


def test_every_public_declaration_has_a_row():
    names = [
        each.name
        for each in pkgutil.iter_modules(rpcfw.__path__)
        if not each.name.startswith(("_", "testing"))
    ]
    modules = [rpcfw, *(importlib.import_module(f"rpcfw.{name}") for name in names)]
    found = {
        name
        for each in modules
        for name in getattr(each, "__all__", ())
        if is_declaration(getattr(each, name))
    }
    found |= inspect.signature(rpcfw.method).parameters.keys() - {"function"}
    found -= {
        *NOT_FOR_METHODS,
        *ONLY_FOR_STREAMS,
        *COVERED_BY,
        *(name for names in FOLLOW_UPS.values() for name in names),
    }
    assert found == ROWS.keys() - {"Field", "Meta", "validator", "Depends"}


def server_of(name, placement, folder):
    row, source = ROWS[name], ROWS[name].method.source(placement)
    source += f"\nclass Step:\n{row.method.text()}\nclass Service(Service):\n" * (name in FOLLOW_UPS)
    source += "".join(
        f"    @tx.{each}(Step.run)\n    async def {each}(self): ...\n" for each in FOLLOW_UPS.get(name, ())
    )
    (folder / "declared.py").write_text(source)
    module, serve = importlib.import_module("declared"), rpcfw.serve
    if "@tx." in row.method.decorator:
        serve = tx.Transactions("test", SqlAlchemyStore(f"sqlite:///{folder}/steps.db")).serve
    login = Login(lambda call: Principal(row.user))
    return module, serve(module.Service(), middleware=[login], protocols=[Http(), Grpc(), mcp.EveryMethod()])


@pytest.mark.slow_cases
@pytest.mark.parametrize("placement", PLACEMENTS)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] * (name == "in_process")) for name in ROWS]
)
async def test_a_declaration_takes_effect_or_is_reported(name, placement, tmp_path, monkeypatch, caplog):
    row = ROWS[name]
    monkeypatch.syspath_prepend(tmp_path)
    if placement in row.errors:
        with pytest.raises(rpcfw.InterfaceError, match=row.fix):
            server_of(name, placement, tmp_path)
        return
    module, server = server_of(name, placement, tmp_path)
    reports = [message for message in caplog.messages if ".run" in message]
    if placement in row.warnings:
        (report,) = reports
        assert re.search(row.fix, report)
        return
    assert not reports or (name == "reads" and placement in HIDDEN)  # stubs only see a part of it
    threads = {*threading.enumerate()}
    async with server, contextlib.AsyncExitStack() as stack, asyncio.timeout(60):
        address = f"127.0.0.1:{server.endpoint.port}"
        web = httpx.AsyncClient(base_url=f"http://{address}", verify=False, trust_env=False, timeout=None)
        await stack.enter_async_context(web)
        assert rpcfw.http.openapi(module.Service())["paths"]
        for protocol in PROTOCOLS:
            stub = None
            if protocol not in WITHOUT_STUB:
                client = rpcfw.connect(f"{protocol}://{address}", timeout_s=None, middleware=[Retry()])
                stub = (await stack.enter_async_context(client)).stub(module.Api)
            await row.check(Caller(protocol, module, stub, web))
    for thread in {*threading.enumerate()} - threads if "@tx." in row.method.decorator else ():
        if (
            "connection" in thread.name
        ):  # aiosqlite does not wait for a connection attempt that shutdown cancels
            await asyncio.to_thread(thread.join, 30)
