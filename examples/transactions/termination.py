"""The termination protocol of three-phase commit, which finishes a transaction without its coordinator.

The first participant that has run without interruption becomes the leader. If any participant has pre-committed, the
remaining ones pre-commit and then commit. Otherwise none can have committed, so they abort. A participant that was down
asks for the outcome. If all were down, they wait until all have recovered.

Based on Dale Skeen, "Nonblocking commit protocols" (1981). The protocol treats unresponsive servers as dead, so a
network partition can produce two leaders that decide differently.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from types import TracebackType
from typing import Any, Self

import rpcfw
from examples.transactions import peers, redo
from examples.transactions.contract import Coordinator
from examples.transactions.database import Tables
from examples.transactions.peers import COORDINATOR, DEAD_S, NOBODY, Decided, PeerReport, Peers
from examples.transactions.scheme import Resource
from rpcfw.crash_points import crash_point

LOOK_S, IDLE_LOOK_S = 1.0, 5.0
"""Intervals between checks for in-doubt transactions: normally, and while none are known."""
_logger = logging.getLogger("examples.transactions")


class Termination(Peers):
    """Finishes transactions that the coordinator left open. Serve it alongside the participant::

        async with Termination("3pc", own.resource, coordinator, others) as termination:
            rpcfw.serve(stock, Participant(own, stock), termination)

    Args:
        scheme: the scheme whose transactions are monitored.
        resource: the participant's resource. Its name determines the participant's rank in leader selection.
        coordinator: a stub for the coordinator.
        others: stubs for the other participants, by name.
    """

    def __init__(
        self, scheme: str, resource: Resource, coordinator: Coordinator, others: Mapping[str, Peers]
    ) -> None:
        self._scheme = scheme
        self._name = resource.name
        self._database = resource.database
        self._operational = resource.operational
        self._coordinator = coordinator
        self._others = others
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        """Start monitoring in-doubt transactions."""
        self._tick()
        work: list[Coroutine[Any, Any, None]] = [self._tick_always(), self._check_always()]
        self._tasks = [asyncio.create_task(one) for one in work]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop monitoring."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def ask(self, gid: str, leader: str, wanted: peers.Standing = "none") -> PeerReport:
        """See `Peers.ask`."""
        self._tick()
        follows = leader < self._name and self._operational.follow(gid, leader)

        def answer(tables: Tables) -> peers.Standing:
            standing = peers.standing(tables, gid)
            if standing in {"prepared", "pre_committed"}:
                if wanted == "committed" or wanted == "aborted":
                    return peers.end(tables, gid, wanted)
                if wanted == "pre_committed" and follows:
                    redo.pre_commit(tables, gid)
                    return wanted
            return standing

        standing = await self._database.transact(answer)
        is_operational = gid in self._operational
        if standing not in {"prepared", "pre_committed"}:
            self._operational.forget(gid)
        return PeerReport(standing, is_operational)

    def _tick(self) -> None:
        self._operational.tick(asyncio.get_running_loop().time())

    async def _tick_always(self) -> None:
        while True:
            await self._operational.wait()
            self._tick()
            await asyncio.sleep(DEAD_S / 10)

    async def _check_always(self) -> None:
        before: set[str] = set()
        while True:
            try:
                now = await self._database.transact(lambda tables: redo.in_doubt(tables, self._scheme))
                # Newer transactions will probably finish on their own.
                await asyncio.gather(*map(self._check, sorted(now & before)))
                before = now
            except Exception:
                _logger.exception("transactions in doubt cannot be read")
            if not before:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(IDLE_LOOK_S - LOOK_S):
                        await self._operational.wait()
            await asyncio.sleep(LOOK_S)

    async def _check(self, gid: str) -> None:
        """Resolve a transaction through the coordinator if it is reachable, and through the participants otherwise."""
        status = await _reach(lambda: rpcfw.with_options(self._coordinator, timeout_s=1.0).status(gid))
        try:
            if status is not None and status.outcome != "open":
                await self._end(gid, status.outcome)
            elif status is None or self._operational.leader(gid) != COORDINATOR:
                await self._terminate(gid)
        except Exception:
            _logger.exception("%s could not be finished on this participant", gid)

    async def _terminate(self, gid: str) -> None:
        answers = await self._ask(gid, self._others, NOBODY)
        if await self._adopt(gid, answers):
            return
        there = {name: answer for name, answer in answers.items() if answer.standing != "none"}
        operational = {name for name, answer in there.items() if answer.is_operational}
        self._tick()
        if gid in self._operational:
            if self._name < min(operational, default="~"):
                await self._lead(gid, operational)
        elif not operational and len(answers) == len(self._others) and self._name < min(there, default="~"):
            self._operational.follow(gid, self._name)
            standings = {answer.standing for answer in there.values()} | {await self._standing(gid)}
            await self._end(gid, "committed" if "pre_committed" in standings else "aborted")

    async def _lead(self, gid: str, followers: Collection[str]) -> None:
        """Decide the outcome together with the participants that have run without interruption."""
        if not self._operational.follow(gid, self._name):
            return
        answers = await self._ask(gid, sorted(followers), self._name)
        if await self._adopt(gid, answers):
            return
        outcome: Decided = "aborted"
        if "pre_committed" in {answer.standing for answer in answers.values()} | {await self._standing(gid)}:
            outcome = "committed"
            await self._database.transact(lambda tables: redo.pre_commit(tables, gid))
            answers = await self._ask(gid, answers, self._name, "pre_committed")
            if await self._adopt(gid, answers):
                return
            if any(answer.standing != "pre_committed" for answer in answers.values()):
                return  # a participant follows another leader
        crash_point("participants have answered")
        self._tick()
        if gid in self._operational:  # otherwise it was paused, and others may have decided
            await self._end(gid, outcome)
            await self._ask(gid, answers, self._name, outcome)

    async def _ask(
        self, gid: str, names: Collection[str], leader: str, wanted: peers.Standing = "none"
    ) -> dict[str, PeerReport]:
        """Query the named participants and return the reports of those that respond."""

        async def ask(name: str) -> PeerReport | None:
            return await _reach(lambda: self._others[name].ask(gid, leader, wanted))

        answers = await asyncio.gather(*map(ask, names))
        return {name: answer for name, answer in zip(names, answers, strict=True) if answer is not None}

    async def _adopt(self, gid: str, answers: Mapping[str, PeerReport]) -> bool:
        """Apply an outcome that another participant has reached. Return whether there was one."""
        for answer in answers.values():
            if answer.standing == "committed" or answer.standing == "aborted":
                await self._end(gid, answer.standing)
                return True
        return False

    async def _standing(self, gid: str) -> peers.Standing:
        return await self._database.transact(lambda tables: peers.standing(tables, gid))

    async def _end(self, gid: str, outcome: Decided) -> None:
        await self._database.transact(lambda tables: peers.end(tables, gid, outcome))
        self._operational.forget(gid)


async def _reach[T](call: Callable[[], Awaitable[T]]) -> T | None:
    """Retry a call until it succeeds. Return None if the server is presumed dead."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(DEAD_S):
            while True:
                with contextlib.suppress(rpcfw.RpcError):
                    return await call()
                await asyncio.sleep(0.1)
    return None
