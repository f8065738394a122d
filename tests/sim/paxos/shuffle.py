"""Runs the events of Paxos's roles in random order, without a clock.

Three or five servers each have all three roles. Messages are lost, repeated and reordered, disks sync when they like,
and a crash loses what was not synced. At the end the faults stop, and one proposer has to bring everything to an end.
`make sim-paxos` plays many seeds.
"""

from __future__ import annotations

import random
from collections import deque
from typing import Any

from examples.consensus.paxos import (
    Acceptor,
    AcceptReply,
    Chosen,
    Learner,
    Prepare,
    PrepareReply,
    Proposal,
    Proposer,
    Vow,
)
from rpcfw.testing import Simulation

STEPS = 600
MOST_MESSAGES = 100


class Violation(AssertionError):
    """What Paxos guarantees does not hold."""


class Server:
    """An acceptor, a learner and a proposer on one machine."""

    def __init__(self, name: str, shuffle: Shuffle) -> None:
        self.name = name
        self.vows: list[Vow] = []
        self._shuffle = shuffle
        self.start()

    def start(self) -> None:
        """Start from the persisted state."""
        self.is_up = True
        self.acceptor = Acceptor(self.name, self.vows)
        self.learner = Learner(len(self._shuffle.names))
        self.proposer: Proposer | None = None
        self.highest = self.acceptor.promised
        self.writes: deque[tuple[list[Vow], list[tuple[str, Any]]]] = deque()

    def crash(self) -> None:
        """Simulate a power failure. A prefix of the unsynced writes may survive."""
        self.is_up = False
        unsynced = [vow for vows, _ in self.writes for vow in vows]
        self.vows += unsynced[: self._shuffle.rng.randint(0, len(unsynced))]

    def sync(self) -> None:
        """Sync all writes and send the messages that were waiting for them."""
        while self.writes:
            vows, messages = self.writes.popleft()
            self.vows += vows
            self._shuffle.send(messages)

    def lead(self) -> None:
        """Begin a ballot. Its own acceptor is the first to promise it."""
        names = self._shuffle.names
        ballot = max(self.highest, self.acceptor.promised).next(self.name)
        self.proposer = Proposer(ballot, names, self.learner.first_unknown)
        prepare = self.proposer.prepare
        own = self.acceptor.on_prepare(prepare)
        others = [(name, prepare) for name in names if name != self.name]
        self._write([(self.name, own), *others])

    def append(self, value: str) -> None:
        """Propose a command, if it may."""
        if self.proposer is not None and self.proposer.is_prepared:
            self._propose([self.proposer.append(value)])

    def ask_again(self) -> None:
        """Resend unanswered requests."""
        proposer = self.proposer
        if proposer is not None and not proposer.is_prepared:
            self._shuffle.send([(name, proposer.prepare) for name in self._shuffle.names])
        elif proposer is not None:
            self._propose(
                [each for each in proposer.proposals.values() if each.slot not in self.learner.chosen]
            )

    def _propose(self, proposals: list[Proposal]) -> None:
        self._shuffle.send([(name, proposal) for proposal in proposals for name in self._shuffle.names])

    def _write(self, messages: list[tuple[str, Any]]) -> None:
        self.writes.append((self.acceptor.take_vows(), messages))

    def deliver(self, message: Any) -> None:
        """Take a message."""
        match message:
            case Prepare():
                self._write([(message.ballot.proposer, self.acceptor.on_prepare(message))])
            case Proposal():
                self._write([(message.ballot.proposer, self.acceptor.on_proposal(message))])
            case Chosen():
                self._learned(message, self.learner.on_chosen(message))
            case PrepareReply() | AcceptReply():
                self.highest = max(self.highest, message.promised)
                if isinstance(message, AcceptReply):
                    chosen = self.learner.on_reply(message)
                    self._learned(chosen, chosen is not None)
                if self.proposer is not None:
                    was_prepared = self.proposer.is_prepared
                    self.proposer.on_reply(message)
                    if self.proposer.is_prepared and not was_prepared:
                        self._propose(self.proposer.fill_gaps())

    def _learned(self, chosen: Chosen | None, is_new: bool) -> None:
        if chosen is not None and is_new and self._shuffle.chosen.get(chosen.slot) != chosen.value:
            raise Violation(f"{self.name} takes {chosen} for chosen, which no majority has accepted")


class Shuffle:
    """Servers, the messages between them, and everything that may happen.

    Attributes:
        chosen: what a majority has on disk, by slot, whether anybody knows or not.
    """

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.names = [f"n{number + 1}" for number in range(self.rng.choice((3, 3, 5)))]
        self.messages: list[tuple[str, Any]] = []
        self.chosen: dict[int, str | None] = {}
        self._votes: dict[Proposal, set[str]] = {}
        self._commands = 0
        self._parted: set[str] = set()
        self._lateness = self.rng.choice((0.3, 1, 2))
        self.servers = {name: Server(name, self) for name in self.names}

    def send(self, messages: list[tuple[str, Any]]) -> None:
        """Send messages and check whether they imply that a value is chosen."""
        for _, message in messages:
            if isinstance(message, AcceptReply) and message.granted:
                votes = self._votes.setdefault(message.proposal, set())
                votes.add(message.sender)
                if len(votes) > len(self.names) // 2:
                    slot, value = message.proposal.slot, message.proposal.value
                    if self.chosen.setdefault(slot, value) != value:
                        raise Violation(f"slot {slot}: {self.chosen[slot]!r} was chosen, and now {value!r}")
        self.messages += messages

    def play(self, steps: int = STEPS) -> Shuffle:
        """Run the given number of random steps, then let the cluster recover."""
        rng = self.rng
        actions = {
            "deliver": 60,
            "sync": 30,
            "lead": rng.choice((1, 3)),
            "append": 20,
            "ask_again": 2,
            "crash": rng.choice((2, 5)),
            "catch_up": 1,
            "part": 1,
        }
        for action in rng.choices(list(actions), weights=list(actions.values()), k=steps):
            server = self.servers[rng.choice(self.names)]
            if not server.is_up:
                if rng.random() < 0.5:
                    server.start()
            elif action == "deliver":
                self._deliver_any()
            elif action == "append":
                server.append(self._command())
            elif action == "part":
                self._parted = set(rng.sample(self.names, 2))
            elif action == "catch_up":
                self._catch_up(server)
            else:
                getattr(server, action)()
        self._recover()
        return self

    def _command(self) -> str:
        self._commands += 1
        return f"command {self._commands}"

    def _deliver_any(self) -> None:
        """Deliver messages in a seed-dependent order, duplicating some. Drop half if too many are queued."""
        rng, messages = self.rng, self.messages
        if len(messages) > MOST_MESSAGES:
            rng.shuffle(messages)
            del messages[MOST_MESSAGES // 2 :]
        if messages:
            position = int(len(messages) * rng.random() ** self._lateness)
            to, message = messages[position]
            if {to, sender_of(message)} == self._parted:
                return
            if rng.random() < 0.95:
                del messages[position]
            if self.servers[to].is_up:
                self.servers[to].deliver(message)

    def _catch_up(self, server: Server) -> None:
        other = self.servers[self.rng.choice(self.names)]
        self.messages += [
            (server.name, chosen) for chosen in other.learner.since(server.learner.first_unknown)
        ]

    def _recover(self) -> None:
        """Without faults one proposer decides every slot that was begun, and a command of its own."""
        for server in self.servers.values():
            if not server.is_up:
                server.start()
        self._settle()
        leader = self.servers[self.rng.choice(self.names)]
        leader.highest = max(server.acceptor.promised for server in self.servers.values())
        leader.lead()
        self._settle()
        last = self._command()
        leader.append(last)
        self._settle()
        for server in self.servers.values():
            self.messages += [(server.name, chosen) for chosen in leader.learner.chosen.values()]
        self._settle()
        for server in self.servers.values():
            learned = {slot: chosen.value for slot, chosen in server.learner.chosen.items()}
            if learned != self.chosen or server.learner.first_unknown != len(learned) + 1:
                raise Violation(f"{server.name} knows {learned}, and {self.chosen} is chosen")
        if self.chosen[len(self.chosen)] != last:
            raise Violation(f"{last} was proposed last, and chosen is {self.chosen}")

    def _settle(self) -> None:
        while self.messages or any(server.writes for server in self.servers.values()):
            messages, self.messages = self.messages, []
            for to, message in messages:
                self.servers[to].deliver(message)
            for server in self.servers.values():
                server.sync()


def sender_of(message: Any) -> str:
    """Return the sender, or an empty string for messages between learners."""
    match message:
        case PrepareReply() | AcceptReply():
            return message.sender
        case Prepare() | Proposal():
            return message.ballot.proposer
    return ""


async def scenario(simulation: Simulation) -> None:
    """Run one seed."""
    Shuffle(simulation.seed).play()
