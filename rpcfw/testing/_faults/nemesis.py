"""Nemesis: injects the faults of a schedule into a cluster, each at its time, and undoes them.

It decides when, and what applies while faults overlap. The cluster implements their effects. The name and the idea are
Jepsen's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Protocol, cast

from rpcfw.testing._faults.schedule import KINDS, Fault, Group, Kind, Schedule, random_schedule

__all__ = [
    "HEAL",
    "KINDS",
    "Cluster",
    "Fault",
    "FaultTarget",
    "Kind",
    "Nemesis",
    "Schedule",
    "random_schedule",
]

HEAL = "heal"
"""The kind of event in the trace for the end of any fault."""


class FaultTarget(Protocol):
    """A cluster that faults can be injected into. Only `crash` and `restart` are coroutines; the others act at once.

    Faults of one host may overlap. The nemesis calls these methods so that each fault lasts until its own end.
    """

    async def crash(self, host: str) -> None:
        """Cut its power. This also ends a pause."""
        ...

    async def restart(self, host: str) -> None:
        """Start it again after a crash. Its network is as slow and its clock as wrong as before."""
        ...

    def pause(self, host: str) -> None:
        """Stop its processor. Not called for a host that is paused or down."""
        ...

    def resume(self, host: str) -> None:
        """Continue after `pause`."""
        ...

    def partition(self, group_a: Group, group_b: Group, one_way: bool) -> None:
        """Lose all messages between the groups, or with `one_way` only those from `group_a`. May be called again."""
        ...

    def heal(self, group_a: Group, group_b: Group) -> None:
        """Let messages pass between the groups again, both ways."""
        ...

    def slow(self, host: str, factor: float) -> None:
        """Make its network slower by this factor; 1 is normal. Also called while it is down."""
        ...

    def drift(self, host: str, rate: float) -> None:
        """Let its clock run at this rate, in seconds per true second; 1 is correct. Also called while it is down."""
        ...

    def lossy(self, probability: float) -> None:
        """Lose additional messages everywhere with this probability; 0 is normal."""
        ...

    def record(self, kind: str, host: str, text: str) -> None:
        """Record a fault in the trace; `host` is "" if it concerns the network or several hosts."""
        ...


Cluster = FaultTarget


class FaultTargetWithPoints(FaultTarget, Protocol):
    """A cluster for schedules with crashes at a `crash_point`."""

    def crash_at(self, host: str, point: str) -> None:
        """Cut its power when its code next reaches this point. `crash` may be called before or after that."""
        ...

    async def pass_points(self, host: str) -> bool:
        """Remove its crash points, and start the host again if it has reached one; whether it has."""
        ...


class FaultTargetWithDuplicates(FaultTarget, Protocol):
    """A cluster for schedules with "duplicate"."""

    def duplicate_calls(self, probability: float) -> None:
        """Let calls arrive a second time with this probability; 0 is normal."""
        ...


class Nemesis:
    """Injects faults. It may run several schedules at a time if they have no host in common."""

    async def run(self, cluster: FaultTarget, schedule: Schedule) -> None:
        """Inject each fault at its time from now on, and return when the last one has been undone.

        All faults are also undone when this is cancelled or the cluster raises an error, after a crash or restart in
        progress is complete. Run it outside of all hosts, where the loop has true time.
        """
        loop = asyncio.get_running_loop()
        start_s = loop.time()
        injection = _Injection(cluster)
        try:
            for when_s, begins, fault in _edges(schedule):
                wait_s = start_s + when_s - loop.time()
                if wait_s > 0.0:
                    await asyncio.sleep(wait_s)
                await _finish(injection.begin(fault) if begins else injection.end(fault))
        finally:
            await _finish(injection.end_all())


def _edges(schedule: Schedule) -> list[tuple[float, bool, Fault]]:
    """The beginnings and ends of faults in order; at the same time ends come first."""
    begins = [(fault.at_s, True, fault) for fault in schedule]
    ends = [(fault.ends_s, False, fault) for fault in schedule]
    return sorted(begins + ends, key=lambda edge: edge[:2])


class _Injection:
    """The faults that are in force in one run, and the state of the cluster.

    A host is down or paused as long as any fault requires it. Of two values the later one applies.
    """

    def __init__(self, cluster: FaultTarget) -> None:
        self._cluster = cluster
        self._active: list[Fault] = []
        self._down: set[str] = set()
        self._waiting: set[str] = set()  # for a crash point, which they may have reached
        self._paused: set[str] = set()

    async def begin(self, fault: Fault) -> None:
        self._record(fault, fault.kind, fault.columns()[3])
        self._active.append(fault)
        if fault.kind in ("partition", "one_way"):
            self._part(fault)
            return
        if fault.point:
            for host in fault.hosts:
                if host not in self._down:
                    self._waiting.add(host)
                    cast("FaultTargetWithPoints", self._cluster).crash_at(host, fault.point)
        await self._settle(fault)

    async def end(self, fault: Fault) -> None:
        self._record(fault, HEAL, f"{fault.kind} is over")
        self._active.remove(fault)
        if fault.kind in ("partition", "one_way"):
            self._cluster.heal(*fault.groups)
            # Hosts that two partitions separate stay separated until both have ended.
            for other in self._active:
                if other.kind in ("partition", "one_way") and not set(fault.hosts).isdisjoint(other.hosts):
                    self._part(other)
        else:
            await self._settle(fault)

    async def end_all(self) -> None:
        """Undo all faults, the last first, and what is left of a failed attempt to end one."""
        for fault in reversed(self._active.copy()):
            await self.end(fault)
        for host in sorted(self._down | self._waiting):
            await self._settle_power(host)

    def _part(self, fault: Fault) -> None:
        self._cluster.partition(*fault.groups, fault.kind == "one_way")

    async def _settle(self, fault: Fault) -> None:
        """Update what this fault acts on to the state that the faults in force require."""
        if fault.kind == "lossy":
            self._cluster.lossy(self._value(fault.kind, None, usual=0.0))
        elif fault.kind == "duplicate":
            cast("FaultTargetWithDuplicates", self._cluster).duplicate_calls(
                self._value(fault.kind, None, usual=0.0)
            )
        for host in fault.hosts:
            if fault.kind == "slow":
                self._cluster.slow(host, self._value(fault.kind, host, usual=1.0))
            elif fault.kind == "drift":
                self._cluster.drift(host, self._value(fault.kind, host, usual=1.0))
            elif fault.kind == "crash":
                await self._settle_power(host)
            self._settle_pause(host)

    async def _settle_power(self, host: str) -> None:
        crashes = [fault for fault in self._active if fault.kind == "crash" and host in fault.hosts]
        if host not in self._down and any(not fault.point for fault in crashes):
            self._down.add(host)
            self._paused.discard(host)
            await self._cluster.crash(host)
        elif not crashes and host in self._waiting:
            self._waiting.remove(host)
            if await cast("FaultTargetWithPoints", self._cluster).pass_points(host):
                self._down.discard(host)
                self._paused.discard(host)
        if not crashes and host in self._down:
            self._down.remove(host)
            await self._cluster.restart(host)

    def _settle_pause(self, host: str) -> None:
        wanted = self._holds("pause", host) and host not in self._down
        if wanted and host not in self._paused:
            self._paused.add(host)
            self._cluster.pause(host)
        elif not wanted and host in self._paused:
            self._paused.remove(host)
            self._cluster.resume(host)

    def _holds(self, kind: Kind, host: str) -> bool:
        return any(fault.kind == kind and host in fault.hosts for fault in self._active)

    def _value(self, kind: Kind, host: str | None, *, usual: float) -> float:
        values = [f.value for f in self._active if f.kind == kind and (host is None or host in f.hosts)]
        return values[-1] if values else usual

    def _record(self, fault: Fault, kind: str, text: str) -> None:
        if fault.kind in ("partition", "one_way"):
            self._cluster.record(kind, "", f"{fault.columns()[2]}  {text}")
        else:
            for host in fault.hosts or ("",):
                self._cluster.record(kind, host, text)


async def _finish(act: Coroutine[Any, Any, None]) -> None:
    """Complete an action even if this is cancelled meanwhile, and raise the cancellation afterwards."""
    task = asyncio.ensure_future(act)
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled from (None if task.cancelled() else task.exception())
    task.result()
