"""Rolls a whole cluster from the last release to the working tree and back, under load: `make faults-rollout`.

    python -m tests.faults.rollout [--upgrade-from COMMIT | --previous-python PYTHON] [--kill] [--keep]

Two clients, two saga coordinators, two participants, two offices, three Raft members and a registry are replaced one
at a time. Callers go first in both directions, so each release calls the other. A call that returned must have run
once, any other at most once, and a saga must take effect completely or not at all.

With --kill, servers get SIGKILL instead of SIGTERM, which may lose one-way calls. Without an old release, both
libraries are the working tree's.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import itertools
import os
import secrets
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path

import rpcfw
from examples.ports import free_port, free_url
from tests.faults import rollout_audit as audit
from tests.faults.processes import PATIENCE_S, ROOT, Server, exported, running
from tests.faults.report import show
from tests.faults.rollout_services import Bank, Ledger, Office, Transfers

_HERE = Path(__file__).parent
_PROGRESS = 2
"""So many calls of each kind must return in each client, before the next process stops or starts."""


@dataclasses.dataclass(frozen=True)
class Release:
    """An interpreter, and the folder with its library unless that is installed."""

    name: str
    python: str
    library: Path | None

    def environment(self) -> dict[str, str]:
        folders = [str(folder) for folder in (self.library, _HERE) if folder]
        return {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(folders),
            "PYTHONSAFEPATH": "1",  # the current directory has the working tree's library
            "ROLLOUT_RELEASE": self.name,
        }

    def describe(self) -> str:
        """Ask a process which library it imports."""
        command = [self.python, "-c", "import rpcfw; print(rpcfw.__path__[0])"]
        path = subprocess.check_output(command, env=self.environment(), cwd=ROOT, text=True).strip()
        is_compiled = any(Path(path).rglob("*.so"))
        return f"{self.name}: {path}, with the {'compiled' if is_compiled else 'pure-Python'} core"


@dataclasses.dataclass(frozen=True)
class Slot:
    """A place in the cluster, which processes of both releases take in turn."""

    role: str
    number: int
    command: tuple[str, ...]


class Rollout:
    """The cluster and its records."""

    def __init__(self, folder: Path, old: Release, new: Release, *, kills: bool) -> None:
        self._folder, self._old, self._new, self._kills = folder, old, new, kills
        self._registry = f"127.0.0.1:{free_port()}"
        self._offices = [f"127.0.0.1:{free_port()}" for _ in range(2)]
        self._members = [free_url() for _ in range(3)]
        self._calls = audit.Journal(folder / "calls")
        self._executions = audit.Journal(folder / "executions")
        self._steps = audit.Journal(folder / "steps")
        self._servers = {slot: self._server(slot, old) for slot in self._slots()}
        self._stopped: set[Server] = set()
        (folder / "secret").write_text(secrets.token_hex())
        with contextlib.closing(sqlite3.connect(folder / "bank.db")) as db:
            db.execute("CREATE TABLE effects (token TEXT, effect TEXT, cents INTEGER)")

    async def run(self) -> audit.History:
        """Replace every process twice, and return what happened."""
        async with contextlib.AsyncExitStack() as stack:
            for role in ("registry", "member", "office", "participant", "coordinator", "client"):
                await stack.enter_async_context(running(self._running(role)))
            await self._progress()
            for release, slot in itertools.product([self._new, self._old], self._servers):
                show(f"{slot.role} {slot.number} moves to the {release.name} release")
                await self._stop(slot)
                await self._progress()
                self._servers[slot] = self._server(slot, release)
                await stack.enter_async_context(running([self._servers[slot]]))
                await self._wait_until_used(slot)
                await self._progress()
            for slot in self._servers:
                if slot.role == "client":
                    await self._stop(slot)
            with contextlib.suppress(TimeoutError):  # the audit names the unfinished sagas
                await self._until(self._have_sagas_ended, "all sagas have ended")
            ledgers = [await self._read_ledger(member) for member in self._members]
            assert all(ledger == ledgers[0] for ledger in ledgers), "the members differ"
            for slot, server in self._servers.items():
                if slot.role != "client":
                    assert await server.leave() == 0, server.said
        self._check_pairs()
        executions = [execution.token for execution in self._executions.read()]
        return audit.History(self._outcomes(), executions, ledgers[0], self._effects())

    def _slots(self) -> Iterator[Slot]:
        members = ",".join(self._members)
        run = ("-m", "rpcfw", "run")
        # Each process has another port, so callers can only find it through the registry.
        registered = ("--listen", "tcp://127.0.0.1:0", "--register", f"rpcfw://{self._registry}")
        for number in range(2):
            yield Slot("client", number, ("-m", "rollout_client", ",".join(self._offices), members))
        for role, number in itertools.product(["coordinator", "participant"], range(2)):
            yield Slot(role, number, (*run, f"rollout_services:{role}", *registered))
        for number, address in enumerate(self._offices):
            command = (*run, "rollout_services:Office", *registered, "--grpc-listen", address)
            yield Slot("office", number, command)
        for number, url in enumerate(self._members):
            files = (
                "--data",
                f"{self._folder}/member{number}",
                "--peer-secret-file",
                f"{self._folder}/secret",
            )
            command = (*run, "rollout_services:Ledger", "--listen", url, "--peers", members, *files)
            yield Slot("member", number, command)
        yield Slot("registry", 0, ("-m", "rpcfw", "registry", "--listen", f"tcp://{self._registry}"))

    def _server(self, slot: Slot, release: Release) -> Server:
        environment = release.environment()
        environment["ROLLOUT_FOLDER"] = str(self._folder)
        environment["ROLLOUT_REGISTRY"] = f"rpcfw://{self._registry}"
        return Server(
            slot.command,
            ready="calling" if slot.role == "client" else "serving",
            python=release.python,
            environment=environment,
            log=self._folder / f"{slot.role}{slot.number}-{release.name}.log",
        )

    async def _stop(self, slot: Slot) -> None:
        server = self._servers[slot]
        if self._kills and slot.role != "client":
            await server.kill()
        else:
            assert await server.leave() == 0, server.said
        self._stopped.add(server)

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = asyncio.get_running_loop().time() + PATIENCE_S
        while not condition():
            for server in self._running():
                server.check()
            if asyncio.get_running_loop().time() > deadline:
                raise TimeoutError(f"gave up waiting until {what}")
            await asyncio.sleep(0.1)

    def _running(self, role: str | None = None) -> list[Server]:
        servers = [server for slot, server in self._servers.items() if role in (None, slot.role)]
        return [server for server in servers if server not in self._stopped]

    async def _progress(self) -> None:
        start = len(self._calls.read())
        pids = [client.pid for client in self._running("client")]

        def has_progressed() -> bool:
            calls = self._calls.read()[start:]
            counts = Counter((call.pid, call.kind) for call in calls if call.outcome == "returned")
            return all(counts[pair] >= _PROGRESS for pair in itertools.product(pids, audit.KINDS))

        await self._until(has_progressed, "every kind of call returns in every client")

    async def _wait_until_used(self, slot: Slot) -> None:
        """Wait until a new process does its work, as an operator does before stopping the next."""
        pid = self._servers[slot].pid
        start = len(self._calls.read())
        if slot.role == "registry":
            async with rpcfw.connect(f"rpcfw://{self._registry}") as client:
                for service in (Office, Transfers, Bank):
                    await client.ready(service, nodes=2, timeout_s=PATIENCE_S)
        elif slot.role == "member":
            await self._read_ledger(self._members[slot.number])
        elif slot.role == "participant":
            await self._until(lambda: any(step.pid == pid for step in self._steps.read()), "it runs a step")
        elif slot.role == "coordinator":
            await self._until(lambda: bool(self._served_by(pid, start)), "it runs a saga")
        elif slot.role == "office":
            expected = len(self._running("client")) * len(audit.OFFICE_KINDS)
            await self._until(lambda: len(self._served_by(pid, start)) == expected, "all clients call it")

    def _served_by(self, pid: int, start: int) -> set[tuple[int, str]]:
        """Return the client and the kind of the calls that a process has run, from a position in their journal."""
        tokens = {execution.token for execution in self._executions.read() if execution.pid == pid}
        return {(call.pid, call.kind) for call in self._calls.read()[start:] if call.token in tokens}

    async def _read_ledger(self, member: str) -> list[str]:
        async with asyncio.timeout(PATIENCE_S), rpcfw.connect(member, timeout_s=5, retry=None) as client:
            while True:
                with contextlib.suppress(rpcfw.RpcError):
                    return await client.stub(Ledger).read()
                await asyncio.sleep(0.1)

    def _outcomes(self) -> dict[str, audit.Record]:
        return {call.token: call for call in self._calls.read()}

    def _effects(self) -> dict[str, list[tuple[str, int]]]:
        effects = defaultdict(list)
        with contextlib.closing(sqlite3.connect(self._folder / "bank.db")) as db:
            for token, name, cents in db.execute("SELECT * FROM effects"):
                effects[token].append((name, cents))
        return dict(effects)

    def _have_sagas_ended(self) -> bool:
        effects = self._effects()
        sagas = [call for call in self._outcomes().values() if call.kind == "saga"]
        return not any(audit.saga_problem(saga, effects.get(saga.token, [])) for saga in sagas)

    def _check_pairs(self) -> None:
        """Check that both releases called both releases, with each kind of call that names its server."""
        calls = self._outcomes()
        executions = {execution.token: execution for execution in self._executions.read()}
        pairs = {
            (calls[token].kind, calls[token].release, each.release) for token, each in executions.items()
        }
        pairs |= {("step", executions[step.token].release, step.release) for step in self._steps.read()}
        names = (self._old.name, self._new.name)
        missing = {*itertools.product([*audit.OFFICE_KINDS, "saga", "step"], names, names)} - pairs
        assert not missing, f"the run had no calls with this kind, caller and server: {sorted(missing)}"


@contextlib.contextmanager
def _old_release(commit: str | None, python: str | None) -> Iterator[Release]:
    if python:
        yield Release("old", python, None)
    elif commit:
        with exported(commit) as library:
            (library / ".ci").mkdir()  # the script compiles the library next to this folder
            script = shutil.copy(ROOT / ".ci/build_core.py", library / ".ci")
            subprocess.run([sys.executable, script], check=True)
            yield Release("old", sys.executable, library)
    else:
        yield Release("old", sys.executable, ROOT)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--upgrade-from", metavar="COMMIT", help="start with the library of this commit")
    source.add_argument("--previous-python", metavar="PYTHON", help="start with this interpreter's rpcfw")
    parser.add_argument("--kill", action="store_true", help="stop the servers with SIGKILL")
    parser.add_argument("--keep", action="store_true", help="keep the records and logs, as after a failure")
    options = parser.parse_args()
    new = Release("new", sys.executable, ROOT)
    with _old_release(options.upgrade_from, options.previous_python) as old:
        folder = Path(tempfile.mkdtemp(prefix="rpcfw-rollout-"))
        show(f"{old.describe()}\n{new.describe()}\nrecords and logs: {folder}")
        history = asyncio.run(Rollout(folder, old, new, kills=options.kill).run())
    found = list(audit.violations(history))
    audit.print_report(history, found)
    print(f"the audit found all {audit.check_audit(history)} planted losses and duplicates")
    if options.kill:
        found = [each for each in found if each.problem != "lost" or each.kind not in audit.ONE_WAY]
    print(f"{len(history.calls):,} calls, {len(found)} violations")
    if found:
        return 1
    if not options.keep:
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
