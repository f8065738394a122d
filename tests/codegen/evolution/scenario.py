"""Releases an interface, edits it as the versioning guide says, and tests the verdict of `check` with real calls.

| Verdict  | Promise                                                                        |
|----------|--------------------------------------------------------------------------------|
| safe     | Calls between the versions succeed, and every value keeps its meaning          |
| warning  | Values may be rejected or lost, but none arrives as another value              |
| warning  | Natively, some call succeeds, and the new version accepts every old value      |
| any      | A stale stub's call works if it fits the new version, or names `rpcfw gen`     |

A call that sets a parameter which its server lacks must fail, and is repeated without that argument. Unless the
parameter is new, that requires a warning.

gRPC is only covered by these promises if there is a lock file, and for methods without references.
An integer may arrive as the nearest float only if a warning says so.
"""

import collections
import contextlib
import shutil
import tempfile
import traceback
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.transport import default_transports
from rpcfw_codegen import check
from tests.codegen.evolution.meaning import Oracle, original, unboxed
from tests.codegen.evolution.shapes import Scalar, Slot, argument_lists, cycled
from tests.codegen.evolution.versions import Version


@dataclass
class Outcome:
    """The verdict for a pair, and the number of calls and the first violation on each route."""

    verdict: str = "error"
    report: str = ""
    calls: collections.Counter = field(default_factory=collections.Counter)
    violations: dict[str, str] = field(default_factory=dict)

    def __str__(self):
        return self.report + "\n".join(f"{route}: {text}" for route, text in self.violations.items())


async def run_pair(pair, verdict=None):
    """Return the outcome of a pair. Pass `verdict` to test that one instead of asking `check`."""
    with tempfile.TemporaryDirectory() as folder:
        scenario = Scenario(pair, Path(folder).resolve())
        scenario.outcome.verdict = verdict or scenario.ask_check()
        await scenario.run()
        return scenario.outcome


class Scenario:
    def __init__(self, pair, root):
        self.pair = pair
        self.outcome = Outcome()
        self.transports = default_transports()
        self.recorders = {}
        self.old = Version(root / "old", pair.old)
        self.old.write_stubs()
        if pair.lock == "before release":
            self.old.write_lock()
        shutil.copytree(root / "old", root / "new")
        baseline = self.old
        if pair.lock == "after release":
            # `check` asks for a lock file on both sides. The deployed peers still run without one.
            baseline = Version(root / "new", pair.old)
            baseline.write_lock()
        self.released_schema = baseline.write_schema("released.json")
        self.new = Version(root / "new", pair.new)
        if pair.lock != "never":
            self.new.write_lock()

    def ask_check(self):
        report = check(self.released_schema, self.new.write_schema("edited.json"))
        self.outcome.report = report.text() + "".join(f"note: {note}\n" for note in report.notes)
        if report.breaking:
            return "breaking"
        return "warning" if report.warnings else "safe"

    async def run(self):
        old, new = self.old, self.new
        stale = self.import_stale_stub()
        routes = []
        if stale:
            routes.append((new, new, {"stale": stale}))
        if self.outcome.verdict != "breaking":
            routes.append((old, new, {"runtime": runtime_stub(old), "generated": old.load("stubs").ShopStub}))
            routes.append((new, old, {"runtime": runtime_stub(new), **({"stale": stale} if stale else {})}))
        async with contextlib.AsyncExitStack() as servers:
            for caller, callee, stubs in routes:
                if callee not in self.recorders:
                    await self.start_server(callee, servers)
                await self.call_route(caller, callee, "native", stubs)
                if self.pair.lock != "never":
                    await self.call_route(caller, callee, "gRPC", stubs)

    def import_stale_stub(self):
        try:
            return self.new.load("stubs").ShopStub
        except Exception as error:
            shown = "".join(traceback.format_exception_only(error))
            if "rpcfw gen" not in shown:
                self.outcome.violations["import of the stale stub"] = repr(error)
            return None

    async def start_server(self, version, servers):
        recorder = self.recorders[version] = version.recorder(self.pair.uses_skeleton)
        protocols = [] if self.pair.lock == "never" else [Grpc()]
        url = f"mem://{version.folder.name}"
        with version.active():
            await servers.enter_async_context(
                rpcfw.serve(recorder, listen=url, protocols=protocols, transports=self.transports)
            )

    async def call_route(self, caller, callee, protocol, stubs):
        url = f"mem://{callee.folder.name}"
        if protocol == "gRPC":
            url += "?protocol=grpc"
        with caller.active():
            async with rpcfw.connect(url, transports=self.transports) as client:
                for kind, make_stub in stubs.items():
                    route = f"{caller.folder.name} to {callee.folder.name}, {protocol}, {kind} stub"
                    try:
                        stub = make_stub(client)
                        for released in self.pair.old.methods:
                            await self.call_method(route, caller, callee, stub, released, kind == "stale")
                    except Exception as error:
                        self.outcome.violations.setdefault(route, repr(error))

    async def call_method(self, route, caller, callee, stub, released, is_stale):
        """Call a released method with every value of its parameters and its result."""
        ours = counterpart(released, caller)
        theirs = counterpart(released, callee)
        if "gRPC" in route and (ours.has_references() or theirs.has_references()):
            return
        offered = released if is_stale else ours
        rows = argument_lists(stale_parameters(released, ours) if is_stale else ours.slots)
        results = theirs.result.values()
        recorder = self.recorders[callee]
        accepted = None
        has_misfits = False
        for index in range(max(len(rows), len(results))):
            arguments = caller.evaluate(f"dict({cycled(rows, index)})")
            if is_stale and not fits(released, arguments, ours):
                with pytest.raises(rpcfw.InterfaceError, match="rpcfw gen"):
                    await invoke(stub, offered, arguments, by_position=index % 2)
                has_misfits = True
                continue
            recorder.calls = []
            recorder.result = callee.evaluate(cycled(results, index))
            try:
                replies = await self.invoke_known(stub, offered, theirs, arguments, by_position=index % 2)
            except rpcfw.RpcError:
                sender, receiver = (callee, caller) if recorder.calls else (caller, callee)
                if not self.may_reject(route, sender, receiver):
                    raise
            else:
                assert [name for name, _ in recorder.calls] == [theirs.name]
                expected = [await unboxed(recorder.result)]
                self.record(route, self.oracle(callee, caller).values("results", expected, replies))
                self.outcome.calls[route] += 1
                accepted = arguments
            sent = {name: await unboxed(value) for name, value in arguments.items()}
            for name, received in recorder.calls:
                self.record(route, self.oracle(caller, callee).slots(name, ours, sent, theirs, received))
        if accepted is None:
            # If the edit allows further values, each of the sampled calls may contain one.
            has_new_values = simple_values(counterpart(released, self.new)) - simple_values(released)
            assert has_new_values or has_misfits or "gRPC" in route, f"every call of {ours.name} failed"
        elif theirs.error:
            is_shared = ours.error and ours.error.name == theirs.error.name
            for source in theirs.error.values():
                recorder.result = callee.evaluate(source)
                with pytest.raises((rpcfw.RpcError, rpcfw.ServiceError)) as raised:
                    await invoke(stub, offered, accepted, by_position=False)
                must_arrive = is_shared and not self.may_reject(route, callee, caller)
                if must_arrive or caller.record_of(raised.value):
                    self.record(
                        route, self.oracle(callee, caller).values("error", recorder.result, raised.value)
                    )

    async def invoke_known(self, stub, method, theirs, arguments, by_position):
        """Call a method, and remove those of `arguments` that are rejected because the server lacks them."""
        released = {
            slot.name for each in self.pair.old.methods for slot in each.slots if each.name == method.name
        }
        while True:
            try:
                return await invoke(stub, method, arguments, by_position)
            except rpcfw.RpcError as error:
                name = error.details.get("unknown_argument")
                if name not in arguments or name in {slot.name for slot in theirs.slots}:
                    raise
                is_renamed = original(name) in {original(slot.name) for slot in theirs.slots}
                if (is_renamed or name in released) and self.outcome.verdict != "warning":
                    raise
                del arguments[name]

    def oracle(self, sender, receiver):
        lossy = self.outcome.verdict == "warning" and sender is not receiver
        return Oracle(
            sender, receiver, lossy, rounds=lossy and "rounds large integers" in self.outcome.report
        )

    def may_reject(self, route, sender, receiver):
        return self.oracle(sender, receiver).lossy and (sender is self.new or "gRPC" in route)

    def record(self, route, violations):
        for text in violations:
            self.outcome.violations.setdefault(route, text)


def simple_values(method):
    return {value for shape in method.walk() if not shape.parts() for value in shape.values()}


def runtime_stub(version):
    return lambda client: client.stub(version.contract.Shop)


def counterpart(released, version):
    return {original(method.name): method for method in version.interface.methods}[released.name]


def stale_parameters(released, current):
    """Return the parameters of a stale stub, with the types that they have now. A removed one gets a dummy value."""
    slots = {original(slot.name): slot for slot in current.slots}
    parameters = []
    for slot in released.slots:
        parameter = replace(slots.get(slot.name, Slot("", Scalar("int"))), name=slot.name)
        if not slot.default:
            parameter.default_index = None
        parameters.append(parameter)
    return parameters


def fits(released, arguments, current):
    """Return whether the current method accepts the names in a stale stub's call, and has its kind of result."""
    names = {slot.name for slot in current.slots}
    required = {slot.name for slot in current.slots if not slot.default}
    return released.streams == current.streams and required <= arguments.keys() <= names


async def invoke(stub, method, arguments, by_position):
    """Call a method, and return a list of its result or its stream's items."""
    keywords = dict(arguments)
    positional = []
    for slot in method.positional():
        if not by_position or slot.name not in keywords:
            break
        positional.append(keywords.pop(slot.name))
    call = getattr(stub, method.name)(*positional, **keywords)
    if method.streams:
        return [await unboxed(item) async for item in call]
    return [await unboxed(await call)]
