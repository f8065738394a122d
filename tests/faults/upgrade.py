"""A rolling upgrade of a replicated service with three real members under load: `make faults-upgrade`.

    python -m tests.faults.upgrade [--upgrade-from COMMIT] [--seed 0] [--writes 300]

The members move to the working tree's library, back to the old one, and forward again. SIGTERM and SIGKILL alternate.
No acknowledged write may be lost or doubled, and no member may exit. Without --upgrade-from, both libraries are the
working tree's, so the run needs no git history.
"""

from __future__ import annotations

import argparse
import asyncio
import collections
import contextlib
import itertools
import random
import tempfile
import uuid
from pathlib import Path

import rpcfw
from examples.ports import free_url
from tests.faults.processes import PATIENCE_S, ROOT, Server, exported, running
from tests.faults.upgrade_member import Ledger, Refused

_ENDINGS = {"result": 85, "declared": 6, "rpc": 6, "undeclared": 3}
_TRANSIENT = (rpcfw.Code.UNAVAILABLE, rpcfw.Code.DEADLINE_EXCEEDED)
_LAUNCH = (
    "import runpy, sys; sys.path.insert(0, sys.argv.pop(1)); "
    "runpy.run_path('tests/faults/upgrade_member.py', run_name='__main__')"
)


class Upgrade:
    """The members, their load and its audit."""

    def __init__(self, folder: str, old: Path, seed: int, writes: int) -> None:
        self._folder, self._writes = folder, writes
        self._rng = random.Random(seed)
        self._peers = [free_url() for _ in range(3)]
        self._servers = [self._server(number, old) for number in range(3)]
        self._tokens = itertools.count()
        self._positions: dict[int, int | None] = {}  # an undeclared exception does not report the position
        self._counts = collections.Counter[str]()
        self._signals = itertools.cycle(self._rng.sample(["SIGTERM", "SIGKILL"], 2))
        self._steps = [
            (each, number) for each in (ROOT, old, ROOT) for number in self._rng.sample(range(3), 3)
        ]

    async def run(self) -> None:
        """Restart each member three times, and audit every member after each restart."""
        async with (
            running(self._servers),
            rpcfw.connect(*self._peers, timeout_s=10) as client,
            asyncio.TaskGroup() as tasks,
        ):
            load = [tasks.create_task(self._write(client.stub(Ledger))) for _ in range(8)]
            await self._audit()
            for library, number in self._steps:
                await self._restart(number, library)
                await self._audit()
            for task in load:
                task.cancel()
        assert all(self._counts[ending] for ending in _ENDINGS), self._counts
        print(f"{len(self._positions)} acknowledged writes, none lost or doubled: {dict(self._counts)}")

    def _server(self, number: int, library: Path) -> Server:
        arguments = [str(library), f"{self._folder}/{number}", self._peers[number], *self._peers]
        return Server(["-c", _LAUNCH, *arguments], ready=f"serving with {library / 'rpcfw'}")

    async def _restart(self, number: int, library: Path) -> None:
        server, signal = self._servers[number], next(self._signals)
        print(
            f"member {number}: {signal}, then {'the working tree' if library == ROOT else 'the old release'}"
        )
        if signal == "SIGKILL":
            await server.kill()
        else:
            assert await server.leave() == 0, server.said
        self._servers[number] = self._server(number, library)
        await self._progress(self._writes // 10)  # two members suffice, even if their libraries differ
        await self._servers[number].start()

    async def _write(self, ledger: Ledger) -> None:
        for token in self._tokens:
            [ending] = self._rng.choices([*_ENDINGS], [*_ENDINGS.values()])
            stub = (
                rpcfw.with_options(ledger, metadata={":key": str(uuid.uuid4())}) if token % 4 == 0 else ledger
            )
            try:
                self._positions[token] = await stub.append(token, ending)
                if token % 10 == 0:
                    await ledger.sign(token)
            except Refused as error:
                self._positions[token] = error.position
            except rpcfw.RpcError as error:
                if (ending, error.code) in (
                    ("rpc", rpcfw.Code.NOT_FOUND),
                    ("undeclared", rpcfw.Code.INTERNAL),
                ):
                    self._positions[token] = error.details.get("position")
                elif error.code not in _TRANSIENT:
                    raise
            self._counts[ending if token in self._positions else "unanswered"] += 1
            await asyncio.sleep(0.005)

    async def _progress(self, writes: int) -> None:
        goal = len(self._positions) + writes
        async with asyncio.timeout(PATIENCE_S):
            while len(self._positions) < goal:
                self._check_members()
                await asyncio.sleep(0.02)

    async def _audit(self) -> None:
        await self._progress(self._writes)
        earlier: list[int] = []
        for address in self._peers:
            acknowledged = dict(self._positions)
            tokens = await self._read(address)
            found = {token: position for position, token in enumerate(tokens)}
            assert len(found) == len(tokens), f"{address} applied {len(tokens) - len(found)} writes twice"
            lost = [
                token
                for token, at in acknowledged.items()
                if token not in found or at not in (None, found[token])
            ]
            assert not lost, f"{address} lost or moved the writes {lost}"
            assert tokens[: len(earlier)] == earlier, f"{address} differs from another member"
            earlier = tokens
        self._check_members()

    async def _read(self, address: str) -> list[int]:
        async with asyncio.timeout(PATIENCE_S), rpcfw.connect(address, timeout_s=5, retry=None) as client:
            while True:
                self._check_members()
                with contextlib.suppress(rpcfw.RpcError):
                    return await client.stub(Ledger).read()
                await asyncio.sleep(0.05)

    def _check_members(self) -> None:
        for server in self._servers:
            server.check()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--upgrade-from", metavar="COMMIT", help="start with the library of this commit")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--writes", type=int, default=300, help="acknowledged writes between two restarts")
    options = parser.parse_args()
    with (
        exported(options.upgrade_from) if options.upgrade_from else contextlib.nullcontext(ROOT) as old,
        tempfile.TemporaryDirectory(prefix="rpcfw-upgrade-") as folder,
    ):
        asyncio.run(Upgrade(folder, old, options.seed, options.writes).run())


if __name__ == "__main__":
    main()
