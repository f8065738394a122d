"""A `@replicated` service under nondeterminism, deploys and damage: `make sim-replicated`.

A seed is a cluster of 1, 3 or 5 members and two incidents under load. After each one, the members that still answer
must agree, and an operator must be able to bring all of them back. See docs/internals/raft-testing.md.

`python -m tests.sim.raft.services.scenario SEED` replays a seed with the logs of the members and the clients.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import gc
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any
from unittest import mock

import rpcfw
from rpcfw import raft
from rpcfw.raft.core import Options
from rpcfw.raft.services import state_machine
from rpcfw.testing import Simulation, simulate
from tests.sim.raft.services.buyers import Buyers
from tests.sim.raft.services.members import Member, logger

INCIDENTS = ("restart", "minority", "leader", "split", "default", "logic", "field", "attribute", "damage")
COMPARE_STATE_S = 0.3
PATIENCE_S = 6.0
"""The virtual time that a cluster without faults has to detect a difference, or to recover."""
_DISKS_EVERY = 2
"""One in this many seeds also replaces every disk, if it has several members."""
_EPOCH_S = 1_800_000_000


class Run:
    """The incidents, and the operator's response to each."""

    def __init__(self, simulation: Simulation, members: list[Member], tasks: asyncio.TaskGroup) -> None:
        self._simulation, self._rng, self._members, self._tasks = simulation, simulation.rng, members, tasks
        self._minority = len(members) // 2
        self.buyers = Buyers(self._rng, members, tasks)

    async def play(self, incidents: Sequence[str]) -> None:
        """Start the cluster, and go through the incidents."""
        for member in self._members:
            member.start()
        await self._expect_health()
        working = [self._tasks.create_task(self.buyers.work()) for _ in range(2)]
        for incident in incidents:
            await asyncio.sleep(0.2 + self._rng.random() * 0.5)
            logger.info("incident: %s", incident)
            await getattr(self, incident)()
            await self._expect_health()
            _allow(self._members)
        for task in working:
            task.cancel()
        await asyncio.gather(*self.buyers.duplicates, asyncio.sleep(2 * COMPARE_STATE_S))
        await self._expect_health()

    # -------------------------------------------------------------------------------------------------- incidents

    async def restart(self) -> None:
        """Deploy the same code."""
        await self._deploy()

    async def minority(self) -> None:
        """Run a command that behaves differently on a minority."""
        affected = self._rng.sample(self._members, self._rng.randint(1, self._minority))
        await self._diverge(self._rng.choice(("result", "state", "raises")), affected)
        await self._replace_outvoted()

    async def leader(self) -> None:
        """Run a command that succeeds only on the leader, or behaves differently there."""
        await self._diverge(
            self._rng.choice(("succeeds", "succeeds", "result", "state")), [await self._leader()]
        )
        await self._replace_outvoted()

    async def split(self) -> None:
        """Run a command that differs on every member, and create a new cluster from a backup."""
        await self._diverge(self._rng.choice(("result", "state")), self._members)
        _allow(self._members)  # there is no majority that could outvote a member

        async def verdict() -> str | None:
            if serving := await self._serving():
                return "serve" if serving == self._members else None
            statuses = [await member.status() for member in self._members]
            return "refuse" if all(each and "diverged" in str(each.problem) for each in statuses) else None

        async def back_up() -> bytes | None:
            with contextlib.suppress(rpcfw.RpcError):
                async with (await self._leader()).connect() as client:
                    return b"".join([chunk async for chunk in client.stub(raft.Admin).backup()])
            return None

        if await self._until(verdict, "the members neither all serve nor all report a split") == "serve":
            return  # the command was never committed
        backup = await self._until(back_up, "no backup")
        for member in self._members:
            member.replace(member.build)
        for member in self._members:
            await member.restore(backup)
            member.start()

    async def default(self) -> None:
        """Deploy another default for an attribute."""
        await self._deploy_incompatible(stock=self._members[0].build.stock + 500)

    async def logic(self) -> None:
        """Deploy a command that computes something else."""
        await self._deploy_incompatible(step=self._members[0].build.step + 1)

    async def field(self) -> None:
        """Add a field with a default to a nested type, and perhaps roll back."""
        await self._deploy(has_note=True)
        if self._rng.random() < 0.5:
            await self._deploy(has_note=False)

    async def attribute(self) -> None:
        """Add an attribute and a command that clients may use too early, and perhaps roll back briefly."""
        self.buyers.uses_tags = self._rng.random() < 0.7
        await self._deploy(has_tags=True)
        self.buyers.uses_tags = False
        await self._until(lambda: self._call(self.buyers.tag), "the new command is not accepted")
        if self._rng.random() < 0.5:
            await asyncio.sleep(1.0)  # the deadline of the last new command
            await self._expect_health()
            gracefully = self._rng.random() < 0.7
            if not gracefully:  # the old code finds the new command in its log
                _allow(self._members, raft.UnknownCommand)
            await self._restart_all(gracefully, {"has_tags": False})
            if gracefully:
                await self._expect_health()
            await self._deploy(has_tags=True)

    async def damage(self) -> None:
        """Damage a member that has a write, and let it hold an election with those that lack the write."""
        leader = await self._leader()
        lagging = self._rng.sample([each for each in self._members if each is not leader], self._minority)
        current = [each for each in self._members if each not in lagging]
        damaged = self._rng.choice(current)
        for member in lagging:
            member.kill()
        await self._call(self.buyers.sell, leader)
        gracefully = self._rng.random() < 0.3
        await asyncio.gather(*(member.stop(gracefully=gracefully) for member in current))
        damaged.flip_bit()
        _allow([damaged], raft.JournalDamaged)
        for member in (damaged, *lagging):
            member.start()
        await asyncio.sleep(0.8)
        for member in current:
            if member is not damaged:
                member.start()
        await self._replace_outvoted()

    async def disks(self) -> None:
        """Replace every disk in turn, as an orchestrator does: it only waits for the health checks."""
        for member in self._rng.sample(self._members, len(self._members)):
            for each in self._members:
                await self._until(each.is_ready, f"{each} does not become ready")
            await member.stop(gracefully=self._rng.random() < 0.5)
            member.replace(member.build)
            member.start(join=self._rng.random() < 0.7)
        await self._expect_health()
        for member in self._members:
            status = await self._until(member.status, f"{member} has no status")
            assert len(status.voters) == len(self._members), f"{member} does not know the voters"

    async def _diverge(self, quirk: str, affected: list[Member]) -> None:
        logger.info("%s on %s", quirk, affected)
        _allow(affected, raft.Diverged)
        machines = [member.build.machine for member in affected]
        async with self._faults():
            await asyncio.sleep(self._rng.random() * 0.3)
            await self._call(lambda client: self.buyers.sell(client, quirk, machines))
            await asyncio.sleep(0.5)

    @contextlib.asynccontextmanager
    async def _faults(self) -> AsyncIterator[None]:
        """In half of the cases, crash and partition members until the block ends."""

        async def disturb() -> None:
            while True:
                await asyncio.sleep(self._rng.random() * 0.6)
                chosen = self._rng.sample(self._members, self._rng.randint(1, self._minority + 1))
                if self._rng.random() < 0.5:
                    for member in chosen:
                        if member.is_running:
                            member.kill()
                            member.start()
                elif others := [each.name for each in self._members if each not in chosen]:
                    logger.info("%s are cut off", chosen)
                    self._simulation.partition(
                        [each.name for each in chosen], others, self._rng.random() < 0.3
                    )
                    await asyncio.sleep(self._rng.random() * 0.8)
                    logger.info("the partition ends")
                    self._simulation.heal()

        task = self._tasks.create_task(disturb() if self._rng.random() < 0.5 else asyncio.sleep(0))
        yield
        task.cancel()
        self._simulation.heal()

    # --------------------------------------------------------------------------------------------------- operator

    async def _deploy(self, **changes: Any) -> None:
        async with self._faults():
            await self._restart_all(self._rng.random() < 0.5, changes)

    async def _restart_all(self, gracefully: bool, changes: dict[str, Any]) -> None:
        """Restart the members one by one or all at once. Stop early if one has diverged."""
        order = self._rng.sample(self._members, len(self._members))
        for group in [[member] for member in order] if self._rng.random() < 0.6 else [order]:
            if self._rng.random() < 0.5:  # the last acknowledgement is the hardest to protect
                await self._call(self.buyers.sell)
            await asyncio.gather(*(member.stop(gracefully=gracefully) for member in group))
            for member in group:
                member.build = dataclasses.replace(member.build, **changes)
                member.start()
            await asyncio.sleep(0.1 + self._rng.random() * 0.5)
            if any(isinstance(member.exit, raft.Diverged) for member in self._members):
                return

    async def _deploy_incompatible(self, **changes: Any) -> None:
        """Deploy code that would replay the log differently. Roll it back unless a majority works."""
        builds = [member.build for member in self._members]
        _allow(self._members, raft.Diverged)
        await self._deploy(**changes)
        await self._serving()
        deployed = [member.build for member in self._members]
        # If the new code has acknowledged commands, the old code cannot replay them, and only the new code helps.
        for attempt in (builds, [dataclasses.replace(build, **changes) for build in deployed]):
            if await self._has_working_majority():
                break
            for member, build in zip(self._members, attempt, strict=True):
                if member.exit or member.build != build:
                    await member.stop(gracefully=not member.exit and self._rng.random() < 0.5)
                    member.build = build
                    member.start()
        await self._replace_outvoted()

    async def _has_working_majority(self) -> bool:
        end_s = self._simulation.elapsed_s + PATIENCE_S / 2
        while self._simulation.elapsed_s < end_s and len(self._running()) > self._minority:
            if await self._call(self.buyers.sell) and len(await self._serving()) > self._minority:
                return True
            await asyncio.sleep(0.1)
        return False

    async def _replace_outvoted(self) -> None:
        """Wait until each member serves or has exited. Wipe the latter, and give them the majority's code."""

        async def is_settled() -> bool:
            return await self._call(self.buyers.sell) and await self._serving() == self._running()

        await self._until(is_settled, "no recovery: a running member does not serve")
        running = self._running()
        assert len(running) > self._minority, f"a majority has exited: {self._members}"
        for member in self._members:
            if member not in running:
                member.replace(running[0].build)
                member.start()

    # ----------------------------------------------------------------------------------------------------- checks

    async def _serving(self) -> list[Member]:
        """Pause the load, and return the members that answer. Assert that they soon have the same state."""
        serving: list[Member] = []

        async def agree() -> bool:
            running = self._running()
            views = await asyncio.gather(*(self._call(self.buyers.view, member) for member in running))
            serving[:] = [member for member, view in zip(running, views, strict=True) if view]
            states = {(len(view.sales), view.stock, view.hidden) for view in views if view}
            tags = {tuple(view.tags) for view in views if view and view.tags is not None}
            return len(states) <= 1 and len(tags) <= 1

        self.buyers.is_paused = True
        await self._until(agree, "members keep serving different states")
        self.buyers.is_paused = False
        return serving

    async def _expect_health(self) -> None:
        async def is_healthy() -> bool:
            return await self._call(self.buyers.sell) and await self._serving() == self._members

        await self._until(is_healthy, "no recovery: not every member serves")

    async def _until(self, condition: Callable[[], Awaitable[Any]], problem: str) -> Any:
        end_s = self._simulation.elapsed_s + PATIENCE_S
        while not (result := await condition()):
            assert self._simulation.elapsed_s < end_s, f"{problem}: {self._members}"
            await asyncio.sleep(0.15)
        return result

    async def _call(
        self, send: Callable[[rpcfw.Client], Awaitable[Any]], member: Member | None = None
    ) -> Any:
        async with (member or self._rng.choice(self._running() or self._members)).connect() as client:
            return await send(client)

    async def _leader(self) -> Member:
        async def find() -> list[Member]:
            statuses = {member: await member.status() for member in self._running()}
            return [member for member, status in statuses.items() if status and status.role == "leader"]

        leaders: list[Member] = await self._until(find, "no leader")
        return leaders[0]

    def _running(self) -> list[Member]:
        return [member for member in self._members if member.is_running]


def _allow(members: list[Member], *errors: type[Exception]) -> None:
    for member in members:
        member.may_exit_with = errors


async def scenario(simulation: Simulation) -> int:
    """Play one seed, and return the number of sales. Consecutive seeds start with each incident in turn."""
    rng = simulation.rng
    first = INCIDENTS[simulation.seed % len(INCIDENTS)]
    incidents = [first, rng.choice([each for each in INCIDENTS if each != first])]
    needs_peers = {"minority", "leader", "split", "damage"}.intersection(incidents)
    names = [
        f"n{number + 1}" for number in range(rng.choice((3, 3, 3, 5) if needs_peers else (1, 1, 3, 3, 5)))
    ]
    if len(names) > 1 and simulation.seed % _DISKS_EVERY == 0:
        incidents.insert(rng.randrange(len(incidents) + 1), "disks")
    options = raft.MemberOptions(
        Options(snapshot_ticks=50),
        compact_after_bytes=rng.choice((500, 3000, 1_000_000)),
        keep_entries=rng.choice((0, 5, 1000)),
        compare_state_s=COMPARE_STATE_S,
    )
    outcome_bytes = rng.choice((1000, state_machine.MAX_OUTCOME_BYTES))
    with (
        mock.patch("time.time", lambda: _EPOCH_S + simulation.elapsed_s),  # noqa: PT008  # not a constant
        mock.patch.object(state_machine, "MAX_OUTCOME_BYTES", outcome_bytes),
    ):
        logger.info("%s with %d bytes of outcomes and %s", incidents, outcome_bytes, options)
        try:
            async with asyncio.TaskGroup() as tasks:
                run = Run(simulation, [Member(simulation, name, names, options) for name in names], tasks)
                await run.play(incidents)
        except ExceptionGroup as group:
            raise group.exceptions[0] from None
    return len(run.buyers.sales)


async def in_series(simulation: Simulation) -> int:
    """Play one of many seeds. Caches keep earlier servers alive, and each crash would traverse them in a collection."""
    gc.freeze()
    return await scenario(simulation)


def main(seed: int) -> None:
    """Replay a seed, and print its logs with their virtual times."""

    async def logged(simulation: Simulation) -> int:
        class Formatter(logging.Formatter):
            def format(self, record: logging.LogRecord) -> str:
                return f"{simulation.elapsed_s:7.3f} {record.name}: {record.getMessage()}"

        logging.basicConfig(level=logging.INFO, stream=sys.stdout)
        logging.root.handlers[0].setFormatter(Formatter())
        return await scenario(simulation)

    print(simulate(logged, seed=seed), "sales")


if __name__ == "__main__":
    main(int(sys.argv[1]))
