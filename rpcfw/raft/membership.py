"""Who belongs to the cluster, and who leads it: changes that an operator asks the leader for."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

import rpcfw
from rpcfw.raft.contract import Peer
from rpcfw.raft.core import ChangeRefused, NotLeader, NotYet, Role
from rpcfw.raft.driver import TICK_S, Driver
from rpcfw.raft.peers import Peers

_NEAR = 100
"""A new voter that lacks no more entries than these holds up nobody."""
_SILENT_S = 8.0
"""Less than the 10 s that a client waits by default, so that the reason reaches it."""
_CHANGE_S = 1.0
_TRANSFER_S = 1.0
_HAND_OVER_TICKS = 20


async def change_members(driver: Driver, voters: Iterable[str], learners: Iterable[str]) -> None:
    """Change the cluster to these members. Returns when the change has taken effect.

    New voters are learners until they have the log: as voters without it they would hold up commands.
    """
    wanted, others = tuple(sorted(set(voters))), tuple(sorted(set(learners)))
    for address in (*wanted, *others):
        rpcfw.Endpoint.parse(address)
    loop = asyncio.get_running_loop()
    end = loop.time() + _SILENT_S
    current = driver.node.log.configuration
    new = [address for address in wanted if address not in current.voters]
    if new:
        known = tuple(sorted({*current.learners, *others, *new} - {*current.voters}))
        await _change(driver, current.voters, known, end)
        await _catch_up(driver, new, end)
    await _change(driver, wanted, others, max(end, loop.time() + _CHANGE_S))


async def check_new(driver: Driver, peers: Peers, members: Iterable[str]) -> None:
    """Refuse a new member that has the log of another cluster, which nobody could tell from the log of this one."""
    known = driver.node.log.configuration.members
    new = sorted({*members} - known) if driver.node.role is Role.LEADER else []
    found = await asyncio.gather(*(_members_known_to(address, peers) for address in new))
    for address, others in zip(new, found, strict=True):
        if others and known.isdisjoint(others):
            theirs = ", ".join(others)
            why = f"{address} has the data of another cluster, of {theirs}: start it anew, without voters"
            raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, why, executed=False)


async def _members_known_to(address: str, peers: Peers) -> list[str]:
    try:
        async with peers.open(address) as client:
            return await client.stub(Peer).members()
    except rpcfw.RpcError:
        return []  # it may come later


async def _change(driver: Driver, voters: tuple[str, ...], learners: tuple[str, ...], end: float) -> None:
    """Change to these members. What the leader cannot do yet is asked for again until `end`."""
    node, loop = driver.node, asyncio.get_running_loop()
    if node.role is Role.LEADER and _is(driver, voters, learners):
        return
    while True:
        try:
            _ask(driver, lambda: node.change_members(voters, learners))
            break
        except rpcfw.RpcError as error:
            if not isinstance(error.__cause__, NotYet) or loop.time() > end:
                raise
        await asyncio.sleep(TICK_S)
    while not _is(driver, voters, learners):
        if node.role is not Role.LEADER:
            why = f"{node.id} has lost the leadership; the change may take effect or not: ask the next leader"
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, why, {"outcome": "unknown"})
        await asyncio.sleep(TICK_S)


def _is(driver: Driver, voters: tuple[str, ...], learners: tuple[str, ...]) -> bool:
    log, commit = driver.node.log, driver.node.commit
    found = log.configuration
    return log.configuration_index <= commit and (found.voters, found.outgoing, found.learners) == (
        voters,
        (),
        learners,
    )


async def _catch_up(driver: Driver, new: list[str], end: float) -> None:
    """Wait until these members have about the whole log, and beyond `end` as long as it grows."""
    node, loop = driver.node, asyncio.get_running_loop()

    def matches() -> dict[str, int]:
        return {address: node.matches.get(address, 0) for address in new}

    def lacks(address: str) -> bool:
        match = node.matches.get(address, 0)
        return not match or match < node.log.last_index - _NEAR

    before = matches()
    while any(map(lacks, new)):
        if node.role is not Role.LEADER:
            raise rpcfw.Redirect(node.leader)
        if matches() != before:
            before, end = matches(), loop.time() + _SILENT_S
        elif loop.time() > end:
            late = ", ".join(filter(lacks, new))
            why = f"{late} takes no entries, and stays a learner: see that its server runs, and was started to join"
            raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, why)
        await asyncio.sleep(TICK_S)


async def transfer(driver: Driver, successor: str) -> None:
    """Let another voter lead. Returns when it does."""
    node, loop = driver.node, asyncio.get_running_loop()
    if node.role is Role.LEADER and node.id == successor:
        return
    _ask(driver, lambda: node.transfer(successor))
    end = loop.time() + _TRANSFER_S
    while node.leader != successor:
        if loop.time() > end:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, f"{successor} has not taken over: try again")
        await asyncio.sleep(TICK_S)


async def hand_over(driver: Driver) -> None:
    """Let the voter that has most of the log lead, as this member is about to end. A short try, no more."""
    if driver.failed.done():
        return
    driver.hand_over()
    for _ in range(_HAND_OVER_TICKS):
        if driver.node.role is not Role.LEADER or driver.node.successor is None:
            break
        await asyncio.sleep(TICK_S)


def _ask(driver: Driver, request: Callable[[], object]) -> None:
    try:
        request()
    except NotLeader as error:
        raise rpcfw.Redirect(error.leader) from None
    except ChangeRefused as error:
        raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, str(error), executed=False) from error
    driver.schedule()
