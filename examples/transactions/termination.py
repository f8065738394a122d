"""How participants of three-phase commit end a transaction without its coordinator.

The first of them that has missed nothing leads. If one is pre-committed, all that are left become so, and then
commit; otherwise none can have committed, and they abort. Those that were away ask for the outcome. If all were away,
they wait until all are back.

After Dale Skeen, "Nonblocking commit protocols" (1981). It takes servers that do not answer for dead, so in a partition
there may be two leaders, which decide differently.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from types import TracebackType
from typing import Any, Self, TypeVar

import rpcfw
from examples.transactions import peers, redo
from examples.transactions.contract import Coordinator
from examples.transactions.database import Tables
from examples.transactions.peers import COORDINATOR, DEAD_S, NOBODY, Decided, PeerReport, Peers
from examples.transactions.scheme import Resource
from rpcfw.crash_points import crash_point

LOOK_S, IDLE_LOOK_S = 1.0, 5.0
"""How often a participant looks for transactions in doubt, and how often where it knows of none."""
T = TypeVar("T")
_logger = logging.getLogger("examples.transactions")


class Termination(Peers):
    """Ends what the coordinator leaves open. Serve it beside the participant, whose lifetime it has::

        async with Termination("3pc", own.resource, coordinator, others) as termination:
            rpcfw.serve(stock, Participant(own, stock), termination)

    Args:
        scheme: whose transactions it looks after.
        resource: of the participant. Its name is the participant's place in the order.
        coordinator: a stub.
        others: stubs of the other participants, by their names.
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
        """Begin to look."""
        self._tick()
        work: list[Coroutine[Any, Any, None]] = [self._tick_always(), self._look_always()]
        self._tasks = [asyncio.create_task(one) for one in work]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Look no more."""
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

    async def _look_always(self) -> None:
        before: set[str] = set()
        while True:
            try:
                now = await self._database.transact(lambda tables: redo.in_doubt(tables, self._scheme))
                await asyncio.gather(
                    *map(self._look, sorted(now & before))
                )  # younger ones are most likely about to end
                before = now
            except Exception:
                _logger.exception("transactions in doubt cannot be read")
            if not before:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(IDLE_LOOK_S - LOOK_S):
                        await self._operational.wait()
            await asyncio.sleep(LOOK_S)

    async def _look(self, gid: str) -> None:
        """Leave a transaction to the coordinator if that is there, and to the participants otherwise."""
        status = await _reach(lambda: rpcfw.with_options(self._coordinator, timeout_s=1.0).status(gid))
        try:
            if status is not None and status.outcome != "open":
                await self._end(gid, status.outcome)
            elif status is None or self._operational.leader(gid) != COORDINATOR:
                await self._terminate(gid)
        except Exception:
            _logger.exception("%s cannot be ended here", gid)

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
        """Decide with those that have missed nothing."""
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
                return  # it follows somebody else
        crash_point("participants have answered")
        self._tick()
        if gid in self._operational:  # otherwise it was paused, and others may have decided
            await self._end(gid, outcome)
            await self._ask(gid, answers, self._name, outcome)

    async def _ask(
        self, gid: str, names: Collection[str], leader: str, wanted: peers.Standing = "none"
    ) -> dict[str, PeerReport]:
        """What those of these participants say that are there."""

        async def ask(name: str) -> PeerReport | None:
            return await _reach(lambda: self._others[name].ask(gid, leader, wanted))

        answers = await asyncio.gather(*map(ask, names))
        return {name: answer for name, answer in zip(names, answers, strict=True) if answer is not None}

    async def _adopt(self, gid: str, answers: Mapping[str, PeerReport]) -> bool:
        """Do what others have done already."""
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


async def _reach(call: Callable[[], Awaitable[T]]) -> T | None:
    """Call until there is an answer. Returns None where somebody seems to be dead."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(DEAD_S):
            while True:
                with contextlib.suppress(rpcfw.RpcError):
                    return await call()
                await asyncio.sleep(0.1)
    return None
