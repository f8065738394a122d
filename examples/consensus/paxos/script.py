"""Run Paxos from text commands and describe each round trip. Used by the demo and the test scenarios.

| Command | Effect |
|---|---|
| `acceptors a1 a2 a3` | starts the acceptors |
| `prepare p1`, `prepare p1 a1 a2` | starts a higher ballot, optionally sent only to the listed acceptors |
| `accept p1 tea`, `accept p1 tea a1` | proposes a value, or one that may have been chosen, and explains why |
| `restart a1` | restarts an acceptor from its synced state |
"""

from collections.abc import Callable, Iterable

from examples.consensus.paxos.acceptor import Acceptor, Vow
from examples.consensus.paxos.learner import Learner
from examples.consensus.paxos.messages import AcceptReply, Ballot, PrepareReply
from examples.consensus.paxos.proposer import Proposer

SLOT = 1


class Script:
    """Proposers, acceptors and a learner that decide a single value.

    Attributes:
        round_trips: the number of round trips so far.
    """

    def __init__(self) -> None:
        self.round_trips = 0
        self.acceptors: dict[str, Acceptor] = {}
        self.proposers: dict[str, Proposer] = {}
        self.learner = Learner(0)
        self._disks: dict[str, list[Vow]] = {}
        self._said: list[str] = []

    @property
    def value(self) -> str | None:
        """The chosen value, or None if none has been chosen."""
        chosen = self.learner.chosen.get(SLOT)
        return None if chosen is None else chosen.value

    def run(self, line: str) -> str:
        """Run a command and return its output."""
        name, *words = line.split()
        commands: dict[str, Callable[..., None]] = {
            "acceptors": self._start,
            "prepare": self._prepare,
            "accept": self._accept,
            "restart": self._restart,
        }
        if name not in commands:
            raise ValueError(f"there is no command {name!r}; there are {', '.join(commands)}")
        self._said = []
        commands[name](*words)
        return "".join(f"{said}\n" for said in self._said)

    def _start(self, *names: str) -> None:
        self.acceptors = {name: Acceptor(name) for name in names}
        self._disks = {name: [] for name in names}
        self.learner = Learner(len(names))

    def _restart(self, name: str) -> None:
        self.acceptors[name] = Acceptor(name, self._disks[name])

    def _prepare(self, name: str, *reached: str) -> None:
        before = self.proposers.get(name)
        highest = Ballot() if before is None else max(before.ballot, before.overtaken_by or before.ballot)
        proposer = self.proposers[name] = Proposer(highest.next(name), self.acceptors)
        replies = self._ask(reached, lambda acceptor: acceptor.on_prepare(proposer.prepare))
        self._tell(name, f"prepare {proposer.ballot}", replies)

    def _accept(self, name: str, value: str, *reached: str) -> None:
        proposer = self.proposers[name]
        if not proposer.is_prepared:
            self._said.append(f"  {name} has no majority of promises for {proposer.ballot}")
            return
        self._said += [f"  {line}" for line in explain(proposer, name, value)]
        proposal = proposer.propose(SLOT, value)
        replies = self._ask(reached, lambda acceptor: acceptor.on_proposal(proposal))
        self._tell(name, f"accept {proposer.ballot} {proposal.value}", replies)
        for reply in replies:
            if self.learner.on_reply(reply) is not None:
                self._said.append(f"  chosen: {self.value}")

    def _ask[Reply: (PrepareReply, AcceptReply)](
        self, reached: Iterable[str], question: Callable[[Acceptor], Reply]
    ) -> list[Reply]:
        """Run one round trip. Each acceptor persists its state before it replies."""
        self.round_trips += 1
        replies = []
        for name in reached or self.acceptors:
            acceptor = self.acceptors[name]
            reply = question(acceptor)
            self._disks[name] += acceptor.take_vows()
            replies.append(reply)
        return replies

    def _tell(self, name: str, message: str, replies: Iterable[PrepareReply | AcceptReply]) -> None:
        """Deliver the replies and add one output line per distinct reply."""
        answers: dict[str, list[str]] = {}
        for reply in replies:
            self.proposers[name].on_reply(reply)
            answers.setdefault(answer(reply), []).append(reply.sender)
        for text, senders in answers.items():
            self._said.append(f"{name} -> {' '.join(senders):8}  {message:18}  {text}")


def answer(reply: PrepareReply | AcceptReply) -> str:
    """Describe an acceptor's reply."""
    if not reply.granted:
        return f"refused, has promised {reply.promised}"
    if isinstance(reply, AcceptReply):
        return "accepted"
    return f"promised, has accepted {reply.accepted[0].value if reply.accepted else 'nothing'}"


def explain(proposer: Proposer, name: str, value: str) -> list[str]:
    """Explain step by step why a proposer selects its value."""
    lines = [
        f"{promise.sender} has accepted {proposal.value} in {proposal.ballot}"
        for promise in proposer.promises.values()
        for proposal in promise.accepted
    ]
    earlier = proposer.may_be_chosen(SLOT)
    if earlier is None:
        majority = " and ".join(proposer.promises)
        return [f"{majority}, a majority, have accepted nothing: {name} may propose its own value, {value}"]
    if len(lines) > 1:
        lines.append(f"the latest of these ballots counts, {earlier.ballot}")
    return [*lines, f"{earlier.value} may have been chosen: {name} proposes {earlier.value}, not {value}"]
