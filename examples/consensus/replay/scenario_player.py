"""Run text scenarios on the Raft core and report what the nodes do.

The scenarios are in `tests/raft/scenarios`, whose README describes the format.
"""

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from examples.consensus.replay.disk import Disk
from examples.consensus.replay.wording import members, show, show_entry
from rpcfw.raft.core import (
    ChangeRefused,
    Configuration,
    Entry,
    HardState,
    LogDamaged,
    Message,
    Node,
    NotLeader,
    Options,
    Ready,
    Role,
    Snapshot,
    Stored,
)

RULER = "----"
MOST_ROUNDS = 1000


class ChosenTimeouts(random.Random):
    """A source of election timeouts set by the scenario. The default is the longest possible timeout."""

    ticks: int | None = None

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        """Return the timeout in ticks."""
        assert stop is not None
        return stop - 1 if self.ticks is None else self.ticks


class PlayedNode:
    """A node and its disk."""

    def __init__(self, name: str, stored: Stored, options: Options, timeout: str = "") -> None:
        self.disk = Disk(stored)
        self.is_slow = False
        self.writes: list[Ready] = []
        self.options = options
        self.rng = ChosenTimeouts()
        self.rng.ticks = int(timeout) if timeout else None
        self.node = Node(name, stored, self.rng, options)


class ScenarioPlayer:
    """The nodes of one scenario, the messages between them, and the output of the last command."""

    def __init__(self) -> None:
        self.machines: dict[str, PlayedNode] = {}
        self.down: set[str] = set()
        self.in_flight: list[tuple[str, str, Message]] = []
        self.cut: set[tuple[str, str]] = set()
        self._options = Options()
        self._said: list[str] = []

    def run(self, line: str) -> str:
        """Run a command and return its output."""
        self._said = []
        words = line.split()
        is_quiet = words[0] == "quiet"
        if is_quiet:
            words = words[1:]
        named = dict(word.split("=", 1) for word in words[1:] if "=" in word)
        plain = [word for word in words[1:] if "=" not in word]
        command: Callable[..., None] | None = getattr(self, f"do_{words[0]}", None)
        if command is None:
            known = ", ".join(sorted(name[3:] for name in dir(self) if name.startswith("do_")))
            raise ValueError(f"there is no command {words[0]!r}; there are {known}")
        try:
            command(*plain, **named)
        except (NotLeader, ChangeRefused, LogDamaged) as error:
            self._say(f"{type(error).__name__}: {error}")
        return "" if is_quiet else "".join(f"{said}\n" for said in self._said)

    def _say(self, text: str) -> None:
        self._said.append(text)

    # ------------------------------------------------------------------------------------------- the cluster

    def do_options(self, **named: str) -> None:
        """Set the options for nodes that are started later."""
        numbers = {name: float(value) if "." in value else int(value) for name, value in named.items()}
        self._options = Options(**numbers)  # type: ignore[arg-type]

    def do_cluster(self, *names: str, timeouts: str = "") -> None:
        """Start new nodes that are the voters of a new cluster."""
        ticks = timeouts.split(",") if timeouts else [""] * len(names)
        for name, timeout in zip(names, ticks, strict=True):
            self.machines[name] = PlayedNode(name, Stored.first(*names), self._options, timeout)

    def do_node(self, name: str, voters: str = "", log: str = "", term: str = "0", **more: str) -> None:
        """Start one node whose disk holds a log, given by the terms of its entries."""
        terms = [int(word) for word in log.split(",") if word]
        configuration = Configuration(tuple(voters.split(",")) if voters else ())
        index, _, at_term = more.get("snapshot", "0/0").partition("/")
        snapshot = Snapshot(int(index), int(at_term), configuration)
        entries = [Entry(snapshot.index + 1 + at, its, b"%d" % its) for at, its in enumerate(terms)]
        latest = max([int(term), *terms])
        stored = Stored(HardState(latest, more.get("vote")), snapshot, tuple(entries))
        self.machines[name] = PlayedNode(name, stored, self._options)

    def do_crash(self, *names: str) -> None:
        """Crash nodes, losing their unsynced writes."""
        for name in names:
            self.down.add(name)
            self.machines[name].writes.clear()

    def do_restart(self, *names: str) -> None:
        """Restart nodes from their disks."""
        for name in names:
            machine = self.machines[name]
            self.down.discard(name)
            machine.node = Node(name, machine.disk.stored(), machine.rng, machine.options)

    def do_slow(self, *names: str) -> None:
        """Make disks sync only on the `sync` command."""
        for name in names:
            self.machines[name].is_slow = True

    def do_sync(self, name: str) -> None:
        """Sync the pending writes of a slow disk."""
        self._sync(name)
        self._pump(name)

    # ------------------------------------------------------------------------------------------- the network

    def do_cut(self, *links: str) -> None:
        """Drop all messages on the given links (n1->n2), or to and from the given nodes."""
        for link in links:
            self.cut |= self._links(link)

    def do_heal(self, *links: str) -> None:
        """Restore the given links, or all links."""
        for link in links:
            self.cut -= self._links(link)
        if not links:
            self.cut.clear()

    def _links(self, link: str) -> set[tuple[str, str]]:
        sender, arrow, to = link.partition("->")
        if arrow:
            return {(sender, to)}
        return {pair for other in self.machines for pair in ((link, other), (other, link))}

    def do_deliver(self, link: str = "", count: str = "1000000") -> None:
        """Deliver the messages now in flight, in order. Optionally limit this to the first `count` on a link."""
        for item in self._chosen(link, int(count)):
            self.in_flight.remove(item)
            self._deliver(*item)

    def do_drop(self, link: str = "", count: str = "1000000") -> None:
        """Drop messages that are in flight."""
        self._take(link, int(count))

    def do_repeat(self, link: str = "", count: str = "1000000") -> None:
        """Deliver messages, and keep a copy of each in flight."""
        taken = self._take(link, int(count))
        self.in_flight += taken
        for sender, to, message in taken:
            self._deliver(sender, to, message)

    def do_delay(self, link: str, count: str = "1000000") -> None:
        """Move the first messages on a link to the end of the queue."""
        self.in_flight += self._take(link, int(count))

    def do_settle(self) -> None:
        """Deliver messages until there are none."""
        for _ in range(MOST_ROUNDS):
            if not self.in_flight:
                return
            self.do_deliver()
        raise ValueError(f"it does not settle within {MOST_ROUNDS} rounds")

    def do_messages(self) -> None:
        """Show the messages in flight."""
        for sender, to, message in self.in_flight:
            self._say(f"{sender} -> {to} {show(message)}")

    def _chosen(self, link: str, count: int) -> list[tuple[str, str, Message]]:
        links = self._links(link) if link else None
        return [item for item in self.in_flight if links is None or item[:2] in links][:count]

    def _take(self, link: str, count: int) -> list[tuple[str, str, Message]]:
        taken = self._chosen(link, count)
        for item in taken:
            self.in_flight.remove(item)
        return taken

    def _deliver(self, sender: str, to: str, message: Message) -> None:
        if to not in self.down:
            self._say(f"{sender} -> {to} {show(message)}")
            self._on(to, lambda node: node.step(message))

    # --------------------------------------------------------------------------------------------- the nodes

    def do_tick(self, name: str, count: str = "1") -> None:
        """Advance the clock of one node, or of `all`."""
        for _ in range(int(count)):
            for each in self.machines if name == "all" else [name]:
                if each not in self.down:
                    self._on(each, lambda node: node.tick())

    def do_campaign(self, name: str) -> None:
        """Expire a node's election timeout."""
        self._on(name, lambda node: node.campaign())

    def do_propose(self, name: str, *commands: str) -> None:
        """Propose commands as one batch."""
        self._on(name, lambda node: [node.propose(command.encode()) for command in commands])

    def do_read(self, name: str) -> None:
        """Ask for a linearizable read."""
        self._on(name, lambda node: node.read())

    def do_transfer(self, name: str, successor: str) -> None:
        """Ask a leader to transfer its leadership."""
        self._on(name, lambda node: node.transfer(successor))

    def do_change(self, name: str, voters: str, learners: str = "") -> None:
        """Ask a leader to change the members."""
        others = [learner for learner in learners.split(",") if learner]
        self._on(name, lambda node: node.change_members(voters.split(","), others))

    def do_compact(self, name: str, index: str, keep: str = "0") -> None:
        """Take a snapshot at `index` and compact the node's log."""
        machine = self.machines[name]
        snapshot = machine.node.snapshot_at(int(index))
        machine.node.compact(snapshot, int(keep))
        machine.disk.compact(snapshot, machine.node.log.start_index)

    def do_log(self, *names: str) -> None:
        """Show the term of each entry. A bar follows the last entry that the node knows to be committed."""
        for name in names or self.machines:
            node = self.machines[name].node
            log = node.log
            parts = [f"({log.start_index}/{log.start_term})"] if log.start_index else []
            for entry in log.between(log.start_index + 1, log.last_index):
                parts += [*(["|"] if entry.index == node.commit + 1 else []), str(entry.term)]
            self._say(f"{name}: {' '.join(parts)}" + (" |" if node.commit == log.last_index else ""))

    def do_status(self, *names: str) -> None:
        """Show the nodes."""
        for name in names or self.machines:
            node = self.machines[name].node
            self._say(
                f"{name}: {'down' if name in self.down else node.role.value}, term {node.term}, "
                f"leader {node.leader or 'unknown'}, commit {node.commit}, last {node.log.last_index}"
            )

    def do_members(self, name: str) -> None:
        """Show a node's configuration."""
        self._say(f"{name}: {members(self.machines[name].node.log.configuration)}")

    def _on(self, name: str, action: Callable[[Node], object]) -> None:
        node = self.machines[name].node
        before = (node.role, node.term)
        last, cuts = node.log.last_index, node.log.truncations
        try:
            action(node)
        finally:
            if node.log.truncations > cuts and node.log.start_index < last:
                self._say(f"  {name} replaces entries of its log, which ended at {last}")
            self._tell_role(node, before)
            self._pump(name)

    def _tell_role(self, node: Node, before: tuple[Role, int]) -> None:
        if (node.role, node.term) != before:
            self._say(f"  {node.id} is {node.role.value} in term {node.term}")

    def _pump(self, name: str) -> None:
        machine = self.machines[name]
        node = machine.node
        while (ready := node.ready()) is not None:
            self._send(name, ready.messages)
            if ready.snapshot is not None:
                self._say(f"  {name} restores the snapshot at {ready.snapshot.index}/{ready.snapshot.term}")
            if ready.committed:
                self._tell_applied(name, ready.committed)
            for read in ready.reads:
                self._say(
                    f"  {name} "
                    + (
                        f"may answer read {read.ticket} at {read.index}"
                        if read.index is not None
                        else f"gives up read {read.ticket}"
                    )
                )
            machine.writes.append(ready)
            if not machine.is_slow:
                self._sync(name)

    def _tell_applied(self, name: str, entries: Sequence[Entry]) -> None:
        self._say(f"  {name} applies {', '.join(map(show_entry, entries))}")

    def _sync(self, name: str) -> None:
        machine = self.machines[name]
        writes, machine.writes = machine.writes, []
        machine.disk.sync(writes)
        for ready in writes:
            self._send(name, ready.messages_after_sync)
            before = (machine.node.role, machine.node.term)
            machine.node.advance(ready)
            self._tell_role(machine.node, before)

    def _send(self, name: str, messages: Iterable[tuple[str, Message]]) -> None:
        self.in_flight += [(name, to, message) for to, message in messages if (name, to) not in self.cut]


def written_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield the numbered lines of a scenario, excluding its recorded output."""
    is_output = False
    for number, line in enumerate(text.splitlines(), start=1):
        if not (is_output and line.strip()):
            is_output = line == RULER
            yield number, line


def is_command(line: str) -> bool:
    """Whether a line is neither empty, nor a comment, nor the ruler above the output."""
    return bool(line.strip()) and not line.startswith("#") and line != RULER


def play(text: str, player: Any = None) -> str:
    """Run a scenario and return it with updated output. Pass a custom `player` to support other commands."""
    player = player or ScenarioPlayer()
    lines: list[str] = []
    output = ""
    for number, line in written_lines(text):
        lines.append(line)
        if line == RULER:
            lines.append(output.rstrip("\n") or "ok")
            output = ""
        elif is_command(line):
            try:
                output += player.run(line)
            except Exception as error:
                error.add_note(f"line {number}: {line}")
                raise
    return "\n".join(lines) + "\n"
