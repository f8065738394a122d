"""Detects members whose state machines have diverged.

The leader and its followers exchange a `StateReport` with some heartbeats. A member stops if a command raised an
exception there but not on a majority, or the reverse. Different state checksums are only reported, because equal states
can be serialized differently.
"""

from rpcfw._core.text.logs import get_logger
from rpcfw.raft.application import Application
from rpcfw.raft.core import Node, Role, StateReport
from rpcfw.raft.machine import Diverged

logger = get_logger("rpcfw_raft")

_REPORT_S = 0.09
"""The minimum interval between reports. With the default options, every second heartbeat carries one."""


class Audit:
    """Compares the state machine of this member with those of the others.

    Args:
        compare_state_s: the interval between comparisons of state checksums, or None to disable them.
        now: the current time of the event loop.

    Attributes:
        due: the followers whose next heartbeat carries a report.
        diverged: the followers whose state checksum differed from this leader's in the latest comparison.
    """

    def __init__(
        self, node: Node, application: Application, compare_state_s: float | None, now: float
    ) -> None:
        self.due: set[str] = set()
        self.diverged: set[str] = set()
        self._node = node
        self._application = application
        self._compare_state_s = compare_state_s
        self._reported_at = self._compared_at = now
        self._reports: dict[str, StateReport] = {}
        # By follower: the entry on which a majority disagrees with it, and the entry last logged as different.
        self._outvoted: dict[str, int] = {}
        self._logged: dict[str, int] = {}

    def tick(self, now: float) -> None:
        """Start the next exchange of reports if this member is the leader and the exchange is due."""
        node = self._node
        if node.role is not Role.LEADER:
            for known in (self.due, self.diverged, self._reports, self._outvoted):
                known.clear()
        elif now - self._reported_at >= _REPORT_S:
            self._reported_at = now
            followers = {*node.log.configuration.members} - {node.id}
            self.due = followers
            self.diverged &= followers  # drop the members that were removed
            if followers and self._compare_state_s and now - self._compared_at >= self._compare_state_s:
                self._compared_at = now
                self._application.request_checksum(node.log.last_index)  # no member is past this entry

    def report_for(self, follower: str) -> StateReport:
        """Return the leader's report for the next heartbeat to a follower."""
        self.due.discard(follower)
        return self._application.report(self._outvoted.pop(follower, 0))

    def answer(self, report: StateReport) -> StateReport:
        """Return this follower's reply to the leader's report. Raises `Diverged` if the follower was outvoted."""
        if 0 < report.outvoted_at <= self._application.applied:
            raise self._error(report.outvoted_at)
        self._application.request_checksum(report.checksum_at)
        return self._application.report()

    def compare(self, follower: str, theirs: StateReport) -> None:
        """Compare a follower's report with the leader's own. Raises `Diverged` if the leader was outvoted."""
        ours = self._application.report()
        self._reports[follower] = theirs
        self._compare_checksums(follower, ours, theirs)
        different = {*ours.raised} ^ {*theirs.raised}
        index = min((at for at in different if ours.covers(at) and theirs.covers(at)), default=0)
        if not index:
            return
        if self._logged.get(follower) != index:
            self._logged[follower] = index
            raised, succeeded = (
                (self._node.id, follower) if index in ours.raised else (follower, self._node.id)
            )
            logger.error(
                "Raft members have diverged: entry %d raised an exception on %s, but not on %s",
                index,
                raised,
                succeeded,
            )
        # If a majority had the follower's outcome, the leader stops. If it had the leader's, the follower must stop.
        if self._has_majority(index, index in theirs.raised, ours):
            raise self._error(index)
        if self._has_majority(index, index in ours.raised, ours):
            self._outvoted[follower] = index

    def _has_majority(self, index: int, raised: bool, ours: StateReport) -> bool:
        """Return whether a majority reports one outcome for an entry: an exception if `raised`, or else success."""
        reports = {**self._reports, self._node.id: ours}
        votes = {
            member: 1
            for member, report in reports.items()
            if report.covers(index) and (index in report.raised) == raised
        }
        # `reached` returns the highest value that a majority has, where a missing member counts as 0.
        return self._node.log.configuration.reached(votes) > 0

    def _compare_checksums(self, follower: str, ours: StateReport, theirs: StateReport) -> None:
        if ours.checksum_at != theirs.checksum_at or None in (ours.checksum, theirs.checksum):
            return
        if ours.checksum == theirs.checksum:
            self.diverged.discard(follower)
        elif follower not in self.diverged:
            self.diverged.add(follower)
            logger.error(
                "Raft members may have diverged: save() returns different data on %s and %s after entry %d; "
                "check that apply() and save() are deterministic, and that load() restores the state exactly",
                self._node.id,
                follower,
                ours.checksum_at,
            )

    def _error(self, index: int) -> Diverged:
        return Diverged(
            f"entry {index} had a different outcome on {self._node.id} than on a majority of the members; "
            "fix or upgrade the state machine, delete this member's data directory and restart it"
        )
