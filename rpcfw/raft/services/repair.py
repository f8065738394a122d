"""Copies the state from another member if this member cannot derive it from its own log.

That is the case if a replay has other outcomes, if the log has a command that this version lacks, or if a deployment
added an attribute. Members are upgraded at different points in the log, so without a copy, a new attribute such as a
counter would have a different value on each member.

Members describe their code and state to each other in a `Profile`. Its `origins` say since when each field of the
state has had its type, so members with equal origins have comparable states. A member is settled once it has decided
which state to use. An obstacle is an error that prevents it from applying its log.
"""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator

import rpcfw
from rpcfw._core.text.logs import get_logger
from rpcfw.raft.driver import TICK_S
from rpcfw.raft.machine import Diverged, UnknownCommand
from rpcfw.raft.member import Member
from rpcfw.raft.services.agreement import OutcomeAgreement
from rpcfw.raft.services.roster import Profile, Roster
from rpcfw.raft.services.saving import Saver
from rpcfw.raft.services.state_machine import ServiceMachine, last_time_in
from rpcfw.raft.snapshots import pieces_of

logger = get_logger("rpcfw_raft")

_REFRESH_S = 1.0
_RETRY_S = 0.1
_CATCH_UP_S = 60.0
_GIVE_UP_S = 5.0
# How often one process may replace a diverged state. The next divergence stops the member.
_MAX_REPAIRS = 2
_UNUSABLE_S = 30.0


class Repair:
    """Decides which state a member uses. The member applies no entries until the first decision."""

    def __init__(
        self,
        member: Member,
        machine: ServiceMachine,
        roster: Roster,
        agreement: OutcomeAgreement,
        saver: Saver,
    ) -> None:
        self._saver = saver
        self._machine = machine
        self._roster = roster
        self._agreement = agreement
        self._driver, self._snapshots, _ = member._running
        self._application = self._driver.application
        self._due = asyncio.Event()
        self._repair_count = 0
        roster.started_from = machine.time
        self._unusable_until: dict[str, float] = {}  # when to ask again after a failed copy
        self._declined: set[str] = set()  # the members whose state was disputed during the current decision
        # Commands up to this time count as a replay. The log's time can be ahead of the clock, so include it.
        self._started_at = max(machine.attributes.clock(), machine.time, last_time_in(self._driver.node.log))
        self._application.repairs = self._can_repair
        self._application.on_pause = self._on_pause
        self._application.pause()
        # A snapshot from the leader may have other attributes, so it requires a new decision.
        machine.on_load = self._application.pause

    def _on_pause(self) -> None:
        self._agreement.give_up("this member is replacing its state")
        self._due.set()

    def _can_repair(self, error: Exception) -> bool:
        """Return whether a copy of another member's state can correct an error.

        A command that was logged before this member started may diverge because the code has changed since. If a later
        command diverges, the service has a bug, and the member must stop.
        """
        if isinstance(error, Diverged):
            is_replay = self._machine.time <= self._started_at
            if is_replay and self._repair_count < _MAX_REPAIRS:
                return True
        return isinstance(error, UnknownCommand)

    async def run(self) -> None:
        """Exchange profiles regularly, and copy the state when necessary."""
        node = self._driver.node
        while not (node.leader and node.commit):  # noqa: ASYNC110  # members have no event for this
            await asyncio.sleep(TICK_S)
        while True:
            if not self._driver.is_removed:
                await self._settle()
            self._due.clear()
            self._machine.attributes.stale.clear()
            self._application.resume()
            timer = asyncio.get_running_loop().call_later(_REFRESH_S, self._due.set)
            try:
                await self._due.wait()
            finally:
                timer.cancel()

    async def _settle(self) -> None:
        """Copy a better state if another member has one. Raise the obstacle if no copy succeeds in time."""
        application = self._application
        loop = asyncio.get_running_loop()
        end = loop.time() + _GIVE_UP_S
        self._declined.clear()
        while True:
            await self._roster.refresh()
            sources = [at for at in self._sources() if loop.time() >= self._unusable_until.get(at, 0)]
            if not (sources or application.obstacle):
                return
            for address in sources:
                if await self._copy(address):
                    return
            if application.obstacle and (loop.time() >= end or not self._roster.others):
                raise application.obstacle
            # No copy has succeeded in time, but the current state is usable. Skip these sources for a few seconds, so
            # that the next iteration returns and the member applies entries again.
            if loop.time() >= end:
                self._unusable_until |= dict.fromkeys(sources, loop.time() + _GIVE_UP_S)
            await asyncio.sleep(_RETRY_S)

    def _sources(self) -> list[str]:
        """Return the members whose state should replace this member's, best first."""
        own = self._roster.own
        peers = self._roster.reachable
        alike = [each for each in (own, *peers.values()) if _layouts(each) == _layouts(own)]

        rank = functools.partial(_rank, alike=alike)

        # Among equals, ask the leader last, because a member applies no commands while it saves its state.
        ranked = sorted(peers, key=lambda at: (rank(peers[at]), at == self._driver.node.leader))
        if self._application.obstacle:
            return ranked
        ranked = [at for at in ranked if peers[at].has_snapshot and at not in self._declined]
        # A starting member that has applied nothing would replay the log on top of the defaults in its own code, which
        # may have changed since the log began. If state comparisons are off, nothing would detect the difference, so
        # any snapshot is safer.
        starts_from_defaults = not own.is_settled and self._machine.applied == 0
        if starts_from_defaults and not self._agreement.compares_state:
            return ranked
        if better := [at for at in ranked if peers[at] in alike and rank(peers[at]) < rank(own)]:
            return better
        # Members that stop together take their last snapshots at different entries. Copy the latest, so that a new
        # version of the code does not have to replay the commands in between.
        newer = [at for at in ranked if peers[at].started_from > self._machine.time]
        if newer and own.has_snapshot and not own.is_settled:
            return [max(newer, key=lambda at: peers[at].started_from)]
        return self._with_fresher_attributes({at: peers[at] for at in ranked})

    def _with_fresher_attributes(self, peers: dict[str, Profile]) -> list[str]:
        """Return the settled members with newer values of the added or removed attributes, best first."""
        stale = self._machine.attributes.stale.items()
        gains = {at: sum(peers[at].reflects.get(name, 0) - number for name, number in stale) for at in peers}
        ahead = [at for at in peers if gains[at] > 0 and peers[at].is_settled]
        return sorted(ahead, key=lambda at: -gains[at])

    async def _copy(self, address: str) -> bool:
        """Replace the state with another member's, and return whether that succeeded."""
        application, roster = self._application, self._roster
        application.pause()
        # The copy must include the entry that failed here, and must not be older than the current state.
        min_index = max(application.failed_at, application.applied, application.skips_until)
        own = roster.own
        theirs = roster.profiles.get(address, own)
        # If the only aim is to skip old commands, ask for the stored snapshot. The other member's current state
        # includes a replay that may not have been verified yet.
        has_later_snapshot = theirs.started_from > self._machine.time and theirs.origins == own.origins
        needs_current_state = application.obstacle or self._machine.attributes.stale
        stored = has_later_snapshot and not needs_current_state
        try:
            async with contextlib.aclosing(roster.copy_state(address, min_index, stored)) as pieces:
                index = int(await anext(pieces))
                state = await self._snapshots.read_state(pieces)
            async with self._snapshots.pause(len(state)), self._machine.prepared(state) as unrecorded:
                if index < application.applied:  # a snapshot arrived in the meantime
                    return False
                # A stopping member saves its state without waiting for confirmation, so a majority may have
                # acknowledged other results.
                if not application.obstacle and self._agreement.disputes(index, unrecorded):
                    raise rpcfw.RpcError(rpcfw.Code.ABORTED, "its results differ from acknowledged ones")
                if application.obstacle:
                    logger.warning(
                        "copying the state from %s, because %s",
                        address,
                        # Omit the advice for operators that follows the first sentence.
                        str(application.obstacle).split(". ")[0],
                    )
                if isinstance(application.obstacle, Diverged):
                    self._repair_count += 1
                application.adopt(index, state)
        except (rpcfw.RpcError, ValueError) as error:
            if (code := getattr(error, "code", None)) is rpcfw.Code.ABORTED:
                self._declined.add(address)
                logger.info("declined the state of %s: %s", address, error)
            elif code is not rpcfw.Code.UNAVAILABLE:
                self._unusable_until[address] = asyncio.get_running_loop().time() + _UNUSABLE_S
                logger.warning("failed to copy the state from %s: %s", address, error)
            return False
        logger.info("copied a state of %d bytes from %s", len(state), address)
        self._machine.attributes.needs_snapshot = True  # the copy is only in memory
        return True

    async def send(self, index: int, stored: bool) -> AsyncIterator[bytes]:
        """Yield a log index of at least `index`, and then the pieces of the state after that entry."""
        # A stored snapshot is sent without the verification in `_current_state`, so wait for the replay instead.
        await self._check_replay(_REFRESH_S if stored else 0)
        if stored and self._driver.node.log.snapshot.index >= index:
            snapshot, state = await self._snapshots.latest()
            index = snapshot.index
        else:
            index, state = await self._current_state(index)
        yield b"%d" % index
        async for piece in pieces_of(state):
            yield piece

    async def _check_replay(self, wait_s: float) -> None:
        """Raise `RpcError` if this member has diverged. After a start, its log may soon reveal that."""
        application = self._application
        node = self._driver.node
        loop = asyncio.get_running_loop()
        end = loop.time() + wait_s
        while not isinstance(application.obstacle, Diverged):
            # The replay is complete once this member has applied an entry from the current leader's term.
            if loop.time() >= end or (node.leader and node.log.term_at(application.applied) == node.term):
                return
            await asyncio.sleep(TICK_S)
        raise rpcfw.RpcError(rpcfw.Code.ABORTED, "it has diverged")

    async def _current_state(self, index: int) -> tuple[int, bytes]:
        application = self._application
        async with self._snapshots.pause(application.state_bytes):
            if self._agreement.may_save and application.applied < index <= self._driver.node.log.last_index:
                with contextlib.suppress(TimeoutError):  # a follower applies an entry after the leader
                    # `is_saving` means that this member is saving a large state. No entries are applied during a save,
                    # so allow more time to reach `index`.
                    async with asyncio.timeout(_CATCH_UP_S if self._roster.is_saving else _REFRESH_S):
                        await application.reads.wait_for(index, application.applied)
            if application.applied < index or not self._agreement.may_save:
                raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "this member has no state to offer yet")
            index, state = await self._saver.save_here()
        try:
            async with asyncio.timeout(_REFRESH_S):
                await self._agreement.verify()
        except TimeoutError:
            # The other members cannot verify the state if they are all waiting for this copy. Send it anyway, unless
            # one has contradicted it.
            if self._agreement.is_contradicted:
                raise rpcfw.RpcError(
                    rpcfw.Code.FAILED_PRECONDITION, "another member has a different state"
                ) from None
        return index, state


def _rank(profile: Profile, alike: list[Profile]) -> tuple[object, ...]:
    """Return a sort key that prefers the state that most members serve, then the one that was upgraded first.

    `alike` has the members whose attributes have the same types as this member's.
    """
    holders = [each for each in alike if each.origins == profile.origins and each.has_snapshot]
    settled = sum(each.is_settled for each in holders)
    # If no member serves this state yet, prefer the one that reflects the most entries.
    progress = 0 if settled else max((sum(each.reflects.values()) for each in holders), default=0)
    return -settled, -len(holders), -progress, sorted(profile.origins.items())


def _layouts(profile: Profile) -> dict[str, str]:
    return {name: origin.layout for name, origin in profile.origins.items()}
