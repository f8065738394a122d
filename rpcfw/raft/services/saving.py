"""Saves the state of a replicated service without stalling its calls, and finds state that cannot be saved.

A member applies no commands while it saves. If that takes long, the members take turns, and the leader asks a follower,
so that the leader and a majority keep answering.

Before the leader uses a follower's copy, it compares that follower's state with its own, which takes several seconds,
or longer for a very large state. The parts of that comparison follow each other without a pause, and commands run
between them.

The copy can include a divergence on the follower if `compare_state_s` is `None`, or if a command overwrites the value
before the members compare it.

After commands, each member checks its state piece by piece. That takes 1% of the time while commands arrive, and 10%
otherwise. It finds a value that cannot be saved within seconds in a small state, and within minutes in a large one.
The member reports the value in `rpcfw raft status` until you correct it.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor

import rpcfw
from rpcfw._core.call import outside_call
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.logs import get_logger
from rpcfw.raft.member import Member
from rpcfw.raft.services.agreement import OutcomeAgreement
from rpcfw.raft.services.roster import Roster
from rpcfw.raft.services.state_machine import ServiceMachine

logger = get_logger("rpcfw_raft")

BUSY_SHARE, IDLE_SHARE = 0.01, 0.1
"""The fraction of the time that a pass over the state may take, with and without new commands."""
# The number of scalars (see `Attributes.size`) above which members take turns to save.
_LARGE_VALUES = 100_000
_BACKOFF_S = 0.5  # the longest pause before a member asks for its turn again
_MAX_TURN_WAIT_S = 60.0  # after this, a member saves even if another one is saving
_CHECK_S, _RETRY_S = 2.0, 300.0

Saved = tuple[int, bytes]
"""A log index, and the state after that entry."""


async def _in_own_thread(serialize: Callable[[], bytes]) -> bytes:
    """Run a function in a new thread. Commands wait meanwhile, so it must not queue in the application's executor."""
    thread = ThreadPoolExecutor(1, thread_name_prefix="rpcfw-snapshot")
    try:
        return await asyncio.get_running_loop().run_in_executor(
            thread, contextvars.copy_context().run, serialize
        )
    finally:
        thread.shutdown(wait=False)


class Saver:
    """Provides the state for snapshots, backups and other members.

    Attributes:
        is_stopping: whether the member is about to stop, and so must not wait for others.
    """

    def __init__(
        self, member: Member, machine: ServiceMachine, roster: Roster, agreement: OutcomeAgreement
    ) -> None:
        self._agreement = agreement
        self.is_stopping = False
        self._machine = machine
        self._roster = roster
        self._driver, self._snapshots, _ = member._running
        self._application = self._driver.application
        self._loop = asyncio.get_running_loop()
        self._lock = asyncio.Lock()
        self._rng = new_rng()
        self._retry_at = 0.0  # the earliest time to repeat a failed `_trial_save` with unchanged findings

    async def save(self) -> Saved:
        """Return a state that reflects every entry that has been applied here. Raises the errors of `save_here`."""
        if follower := self._substitute():
            try:
                return await self._save_on(follower)
            except rpcfw.RpcError as error:
                logger.info("saving the state on the leader, because %s failed to: %s", follower, error)
        return await self.save_here()

    async def save_here(self) -> Saved:
        """Return this member's own state.

        Raises:
            RpcError: with code FAILED_PRECONDITION if the state cannot be stored, or UNAVAILABLE if it is replaced.
        """
        application = self._application
        async with self._lock, self._turn():
            loads = application.loads
            self._check_current(loads)
            try:
                with application.held(), outside_call():
                    state = await _in_own_thread(self._machine.serializer())
            except Exception as error:
                reason = str(error) if isinstance(error, ValueError) else repr(error)
                self._report(reason)
                raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, reason) from error
            self._check_current(loads)
            return self._record_success(application.applied, state)

    def _check_current(self, loads: int) -> None:
        """Raise `RpcError` if the state is unusable, or was replaced since `Application.loads` had the given value."""
        if self._application.loads != loads or not self._application.is_current or self._driver.failed.done():
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "this member has stopped, or is replacing its state")

    def _record_success(self, index: int, state: bytes) -> Saved:
        self._application.state_bytes = len(state)
        self._report("")
        return index, state

    def _report(self, error: str) -> None:
        address = self._driver.node.id
        if error:
            logger.error(
                "%s cannot take a snapshot, so its log grows until you correct this: %s", address, error
            )
        elif self._application.snapshot_error:
            logger.info("%s can take snapshots again", address)
        self._application.snapshot_error = error

    # --------------------------------------------------------------------------------------------- large states

    @property
    def _shares_work(self) -> bool:
        """Whether saving takes long, and the other voters can answer calls meanwhile."""
        # With fewer than three voters, every majority includes the member that is saving.
        if self.is_stopping or len(self._driver.node.log.configuration.voters) < 3:
            return False
        return self._machine.attributes.size() > _LARGE_VALUES

    def _substitute(self) -> str | None:
        """Return a follower that can save in place of this leader, because it has the same attributes."""
        node = self._driver.node
        if node.leader != node.id or not self._shares_work:
            return None
        own = self._roster.own
        # Versions differ during an upgrade. Equal `origins` mean that the columns have the same types, since the same
        # time. The keys of `reflects` name all stored attributes, including those that a version has removed.
        alike = [
            address
            for address, profile in self._roster.reachable.items()
            if profile.origins == own.origins and profile.reflects.keys() == own.reflects.keys()
        ]
        return max(alike, key=lambda address: node.matches.get(address, 0), default=None)

    async def _save_on(self, follower: str) -> Saved:
        application = self._application
        # If a call, such as a backup, has led here, the request to the follower must not inherit its context.
        with outside_call():
            # `stored` lets the follower send its latest snapshot, if that is recent enough, instead of saving again.
            copy = self._roster.copy_state(follower, application.applied, stored=True)
            async with contextlib.aclosing(copy) as pieces:
                index = int(await anext(pieces))
                state = await self._snapshots.read_state(pieces)
        # This member can only take a snapshot at an entry that it has applied.
        if index > application.applied:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "it is ahead of this member")
        # If the follower has diverged and this leader later loads the follower's snapshot, both have the same wrong
        # state. Their checksums could then outvote a correct member, so verify the follower first.
        with outside_call():
            await self._agreement.verify_follower(follower)
        return self._record_success(index, state)

    @contextlib.asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """Wait until no other member saves a large state. Members that ask at the same time both back off."""
        roster = self._roster
        end = self._loop.time() + _MAX_TURN_WAIT_S
        try:
            while self._shares_work and self._loop.time() < end:
                roster.is_saving = True
                with outside_call():
                    await roster.refresh()
                if not any(profile.is_saving for profile in roster.reachable.values()):
                    break
                roster.is_saving = False
                await asyncio.sleep(self._rng.uniform(0, _BACKOFF_S))
            yield
        finally:
            roster.is_saving = False

    # ------------------------------------------------------------------------------------------------- checking

    async def run(self) -> None:
        """Check the state piece by piece after it has changed, and try to save it whenever the findings change.

        A piece may fail alone although the whole state can be stored, so only a real save reports an error.
        """
        application = self._application
        checked_version = 0, 0
        previous_suspects: set[str] = set()
        while True:
            await asyncio.sleep(_CHECK_S)
            # The state only changes when a command runs or a snapshot is loaded.
            version = self._machine.commands_run, application.loads
            if version == checked_version or not application.is_current:
                continue
            suspects = await self._find_suspects()
            if suspects != previous_suspects:
                is_checked = await self._trial_save()
            elif application.snapshot_error and not suspects:
                # The last save failed although every piece passes, so only another save can show that the problem is
                # gone. Saving is slow, so it is repeated at most once per `_RETRY_S`.
                is_checked = self._loop.time() >= self._retry_at and await self._trial_save()
            else:
                is_checked = True
            if is_checked:
                checked_version = version
                previous_suspects = suspects

    async def _trial_save(self) -> bool:
        """Save the state only to set or clear `snapshot_error`. Return False if the state was unavailable."""
        try:
            await self.save()
        except rpcfw.RpcError as error:
            if error.code is rpcfw.Code.UNAVAILABLE:
                return False
            self._retry_at = self._loop.time() + _RETRY_S
        return True

    async def _find_suspects(self) -> set[str]:
        """Return the paths of the pieces that a snapshot would not restore."""
        clock = self._application.clock
        suspects: set[str] = set()
        share = BUSY_SHARE
        began = clock()
        for path, is_storable in self._machine.attributes.check_pieces():
            if not is_storable:
                suspects.add(path)
            commands = self._machine.commands_run
            # Pause long enough that checking takes only `share` of the time.
            await asyncio.sleep(min((clock() - began) / share, _CHECK_S))
            share = IDLE_SHARE if self._machine.commands_run == commands else BUSY_SHARE
            began = clock()
        return suspects
