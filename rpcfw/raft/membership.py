"""Membership changes and leadership transfer, as requested by an operator."""

import asyncio
from collections.abc import Callable, Iterable

import rpcfw
from rpcfw._client.url_options import client_endpoint
from rpcfw.raft.contract import Peer
from rpcfw.raft.core import ChangeRefused, NotLeader, NotYet, Role
from rpcfw.raft.driver import TICK_S, Driver
from rpcfw.raft.peers import Peers

_MAX_LAG_ENTRIES = 100
"""A new voter counts as caught up when it is at most this many entries behind."""
_NO_PROGRESS_S = 8.0
"""How long a membership change may go without progress, in seconds.

This is shorter than the default client timeout of 10 seconds, so that the client receives the error.
"""
# The minimum time to retry the final change, even if catching up has used all of `_NO_PROGRESS_S`.
_CHANGE_S = 1.0
_TRANSFER_S = 1.0
_HAND_OVER_TICKS = 20


async def change_members(driver: Driver, voters: Iterable[str], learners: Iterable[str]) -> None:
    """Change the membership and wait until the change is committed.

    New voters are first added as learners, because a voter without the log would delay commits.
    """
    final_voters, final_learners = tuple(sorted(set(voters))), tuple(sorted(set(learners)))
    for address in (*final_voters, *final_learners):
        rpcfw.Endpoint.parse(address)
    loop = asyncio.get_running_loop()
    end = loop.time() + _NO_PROGRESS_S
    current = driver.node.log.configuration
    new = [address for address in final_voters if address not in current.voters]
    if new:
        # A voter that is being demoted keeps its vote until the final step.
        interim_learners = tuple(sorted({*current.learners, *final_learners, *new} - {*current.voters}))
        await _change(driver, current.voters, interim_learners, end)
        await _catch_up(driver, new, end)
    await _change(driver, final_voters, final_learners, max(end, loop.time() + _CHANGE_S))


async def check_new(driver: Driver, peers: Peers, members: Iterable[str]) -> None:
    """Raise `RpcError` if a new member's storage contains data from a different Raft cluster."""
    known = driver.node.log.configuration.members
    # A follower skips the check, because `change_members` redirects its caller anyway.
    new = sorted({*members} - known) if driver.node.role is Role.LEADER else []
    for address in new:
        client_endpoint(address)  # raises ValueError for an option without effect
    found = await asyncio.gather(*(_members_known_to(address, peers) for address in new))
    for address, others in zip(new, found, strict=True):
        if others and known.isdisjoint(others):
            theirs = ", ".join(others)
            why = (
                f"{address} has the data of another cluster ({theirs}); "
                "restart it with empty storage and no voters (`rpcfw run --join`)"
            )
            raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, why, executed=False)


async def _members_known_to(address: str, peers: Peers) -> list[str]:
    try:
        async with peers.open(address) as client:
            return await client.stub(Peer).members()
    except rpcfw.RpcError:
        return []  # the member may not have started yet


async def _change(driver: Driver, voters: tuple[str, ...], learners: tuple[str, ...], end: float) -> None:
    """Request one membership change, and retry temporary rejections until the deadline `end`."""
    node, loop = driver.node, asyncio.get_running_loop()
    if node.role is Role.LEADER and _is_committed(driver, voters, learners):
        return
    while True:
        try:
            _ask(driver, lambda: node.change_members(voters, learners))
            break
        except rpcfw.RpcError as error:
            if not isinstance(error.__cause__, NotYet) or loop.time() > end:
                raise
        await asyncio.sleep(TICK_S)
    while not _is_committed(driver, voters, learners):
        if node.role is not Role.LEADER:
            why = (
                f"{node.id} is no longer the leader, so the outcome of the membership change is unknown; "
                "check the status of the new leader"
            )
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, why, {"outcome": "unknown"})
        await asyncio.sleep(TICK_S)


def _is_committed(driver: Driver, voters: tuple[str, ...], learners: tuple[str, ...]) -> bool:
    log, commit = driver.node.log, driver.node.commit
    found = log.configuration
    # `outgoing` has the previous voters while a change is in progress.
    is_reached = found.voters == voters and found.learners == learners and not found.outgoing
    return is_reached and log.configuration_index <= commit


async def _catch_up(driver: Driver, new: list[str], end: float) -> None:
    """Wait until the new members have caught up with the log. The deadline is extended while they make progress."""
    node, loop = driver.node, asyncio.get_running_loop()

    def matches() -> dict[str, int]:
        return {address: node.matches.get(address, 0) for address in new}

    def is_behind(address: str) -> bool:
        match = node.matches.get(address, 0)
        # With a short log, even a member that has never answered (0) would be within the allowed lag.
        return not match or match < node.log.last_index - _MAX_LAG_ENTRIES

    before = matches()
    while any(map(is_behind, new)):
        if node.role is not Role.LEADER:
            raise rpcfw.Redirect(node.leader)
        if matches() != before:
            before, end = matches(), loop.time() + _NO_PROGRESS_S
        elif loop.time() > end:
            late = ", ".join(filter(is_behind, new))
            why = (
                f"{late} is not catching up and remains a learner (a non-voting member); "
                "check that it is running and was created without the voters argument (`rpcfw run --join`)"
            )
            raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, why)
        await asyncio.sleep(TICK_S)


async def transfer(driver: Driver, successor: str) -> None:
    """Transfer leadership to another voter, and wait until it has taken over."""
    node, loop = driver.node, asyncio.get_running_loop()
    if node.role is Role.LEADER and node.id == successor:
        return
    _ask(driver, lambda: node.transfer(successor))
    end = loop.time() + _TRANSFER_S
    while node.leader != successor:
        if loop.time() > end:
            raise rpcfw.RpcError(
                rpcfw.Code.UNAVAILABLE, f"{successor} did not take over as leader; try again"
            )
        await asyncio.sleep(TICK_S)


async def hand_over(driver: Driver) -> None:
    """Start transferring leadership to the most up-to-date voter, and wait up to 0.2 seconds for it to finish."""
    await _finish_founding(driver)
    if driver.failed.done():
        return
    driver.hand_over()
    for _ in range(_HAND_OVER_TICKS):
        if driver.node.role is not Role.LEADER or driver.node.successor is None:
            break
        await asyncio.sleep(TICK_S)


async def _finish_founding(driver: Driver) -> None:
    """Wait briefly until all voters of a new cluster have its first entry.

    A voter without that entry looks like one that has lost its data (see `core.recovery`). If the leader stopped now,
    too few voters might remain to elect another.
    """
    node = driver.node
    for _ in range(_HAND_OVER_TICKS):
        if node.role is not Role.LEADER or not node.log.is_new:
            return
        is_founded = all(map(node.matches.get, node.log.configuration.voters))
        # The driver delays a new cluster's first commands until the same condition holds, and polls it every tick.
        # Sleep even if it already holds, so that those commands proceed before the handover.
        await asyncio.sleep(TICK_S)
        if is_founded:
            return


def _ask(driver: Driver, request: Callable[[], object]) -> None:
    try:
        request()
    except NotLeader as error:
        raise rpcfw.Redirect(error.leader) from None
    except ChangeRefused as error:
        raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, str(error), executed=False) from error
    driver.schedule()
