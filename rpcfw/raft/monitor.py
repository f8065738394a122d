"""Reports the condition of a member to operators, through logs, metrics and readiness."""

from collections.abc import Callable

from rpcfw._core.text.logs import get_logger
from rpcfw.raft.application import Application
from rpcfw.raft.audit import Audit
from rpcfw.raft.core import Node, Role

logger = get_logger("rpcfw_raft")

_NO_LEADER_S = 1.0
"""How long a member may be without a leader before it is no longer ready. This covers an ordinary election."""
_CLUSTER_START_S = 10.0
"""How long a new cluster may wait for its first election before a warning is logged."""
_BEHIND_S = 10.0
"""How long a follower may take to store the entries that the leader has committed."""


class Monitor:
    """Observes a Raft node, logs changes of its condition, and provides its readiness and metrics.

    Attributes:
        address: the member's address.
        is_available: whether the member has no problem, and is in contact with a leader and therefore a majority.
        is_recovering: whether the member started with empty or damaged storage, and has not caught up yet.
        is_ready: whether the member is available and not recovering.
        problem: the reason why the member rejects calls although it has a leader, or an empty string.
        is_stopping: whether the member's server has closed, so that no leader can reach it.
    """

    def __init__(
        self, node: Node, application: Application, audit: Audit, now: float, election_ticks: int
    ) -> None:
        self.address = node.id
        self.is_available = False
        self.is_recovering = node.is_recovering
        self.is_ready = False
        self.problem = ""
        self.is_stopping = False
        self._node = node
        self._application = application
        self._audit = audit
        self._election_ticks = election_ticks
        self._on_ready: Callable[[bool], None] | None = None
        self._leader: str | None = None
        self._term = 0
        self._recovered_at: int | None = None  # the commit index when the node's recovery ended
        self._leader_seen_at = now
        self._has_warned = False
        self._goals: dict[str, tuple[int, float]] = {}  # the index that each follower must reach, and when
        self._behind: set[str] = set()

    def report_readiness(self, on_ready: Callable[[bool], None]) -> None:
        """Call a function with the member's readiness, now and after each change."""
        self._on_ready = on_ready
        on_ready(self.is_ready)

    def set_ready(self, is_ready: bool) -> None:
        """Change the member's readiness. A member that has a problem or is recovering never becomes ready."""
        self.is_available = is_ready and not self.problem
        # A member that cannot apply its log may exit soon, so a rollout must not go on to the next one.
        is_ready = self.is_available and not self.is_recovering and self._application.obstacle is None
        if is_ready != self.is_ready:
            self.is_ready = is_ready
            if self._on_ready is not None:
                self._on_ready(is_ready)

    @property
    def _live_leader(self) -> str | None:
        node = self._node  # a learner remembers its leader after losing contact
        # Twice `election_ticks` is the longest election timeout.
        return node.leader if node.role is Role.LEADER or node.silence <= 2 * self._election_ticks else None

    def look(self) -> None:
        """Detect a change of leader, and the end of a recovery. Call this after the node has processed input."""
        node = self._node
        if self.is_recovering and not node.is_recovering:
            self._finish_recovery()
        if node.leader == self._leader and node.term == self._term:
            return
        if self._leader == node.id and node.leader != node.id:
            logger.info("Raft member %s is no longer the leader", node.id)
        self._leader, self._term = node.leader, node.term
        self._goals.clear()
        self._behind.clear()
        if node.leader == node.id:
            logger.info("Raft member %s was elected leader in term %d", node.id, node.term)
        elif node.leader is not None:
            logger.info("Raft member %s follows %s in term %d", node.id, node.leader, node.term)
        elif node.role is Role.CANDIDATE:
            logger.info("Raft member %s started an election for term %d", node.id, node.term)
        if node.leader is not None:
            self.set_ready(True)

    def _finish_recovery(self) -> None:
        """End the recovery once the member has applied the log that it has copied."""
        if self._recovered_at is None:
            self._recovered_at = self._node.commit
        if self._application.applied >= self._recovered_at and not self._application.is_paused:
            self.is_recovering = False
            self.set_ready(self.is_available)

    def tick(self, now: float) -> None:
        """Check for a missing leader, and for followers that do not catch up."""
        if self.is_stopping:
            return
        node, leader = self._node, self._live_leader
        if leader is not None:
            self._leader_seen_at = now
            self.set_ready(True)
            if self._has_warned:
                self._has_warned = False
                logger.warning("Raft member %s has a leader again: %s", node.id, leader)
            for follower, match in node.matches.items():
                if follower != node.id:
                    self._check_follower(follower, match, now)
        elif now - self._leader_seen_at >= _NO_LEADER_S:
            self.set_ready(False)
            # A missing leader is normal while a new member waits to be added, or while a new cluster starts.
            is_joining = not node.log.configuration.members
            is_cluster_starting = node.term == 0 and now - self._leader_seen_at < _CLUSTER_START_S
            if not (self._has_warned or is_joining or is_cluster_starting):
                self._has_warned = True
                why = node.obstacle or "no leader has contacted it"
                logger.warning("Raft member %s has no leader: %s", node.id, why)

    def _check_follower(self, follower: str, match: int, now: float) -> None:
        node = self._node
        goal, deadline = self._goals.get(follower, (0, now))
        if match >= goal:
            self._goals[follower] = node.commit, now + _BEHIND_S
            if follower in self._behind:
                self._behind.remove(follower)
                logger.warning("Raft follower %s is catching up again", follower)
        elif now >= deadline and follower not in self._behind:
            self._behind.add(follower)
            logger.warning(
                "Raft follower %s is not catching up: it has been behind for %g s, and has %d of %d entries; "
                "check that it is running and reachable, and check its disk",
                follower,
                _BEHIND_S,
                match,
                node.commit,
            )

    @property
    def gauges(self) -> list[tuple[str, str, float]]:
        """The name, description and value of each metric. It is safe to read this from another thread."""
        node = self._node
        return [
            (
                "ready",
                "1 if the member is in contact with a majority, and not recovering.",
                int(self.is_ready),
            ),
            ("is_leader", "1 if the member is the leader.", int(node.role is Role.LEADER)),
            ("term", "The current term, which rises with each election.", node.term),
            ("commit_index", "Index of the last committed entry.", node.commit),
            ("applied_index", "Index of the last applied entry.", self._application.applied),
            (
                "pending_commands",
                "Commands that wait for a result.",
                len(self._application.proposals.waiting),
            ),
            (
                "snapshot_failing",
                "1 if the state cannot be saved.",
                int(bool(self._application.snapshot_error)),
            ),
            ("lagging_followers", "Followers that are not catching up with this leader.", len(self._behind)),
            (
                "diverged_followers",
                "Followers whose state differs from this leader's.",
                len(self._audit.diverged),
            ),
        ]
