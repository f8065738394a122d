"""Record a scenario as steps, each with the state of every node and the messages in flight.

Each delivered message and each command with an effect is one step. Consecutive quiet commands form a single step.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from examples.consensus.replay.narration import label_message, tell_applied, tell_command, tell_message
from examples.consensus.replay.scenario_player import ScenarioPlayer, is_command, written_lines
from rpcfw.raft.core import Entry, Message

_LOOKS = frozenset({"log", "members", "messages", "options", "status"})
_BEGINS = frozenset({"cluster", "node"})
_DELIVERS = frozenset({"deliver", "repeat", "settle"})


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a scenario and the resulting state.

    Attributes:
        chapter: the scenario's comment on this section.
        text: a description of the event.
        notes: the effects of the event.
        way: the sender and receiver, if the event is a message delivery.
        nodes: the state of each node, by name.
        in_flight: the sender, receiver and label of each message in flight.
    """

    chapter: str
    text: str
    notes: tuple[str, ...]
    way: tuple[str, str] | None
    nodes: dict[str, dict[str, Any]]
    in_flight: tuple[tuple[str, str, str], ...]


class ScenarioRecorder(ScenarioPlayer):
    """A scenario player that records each step."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[Step] = []
        self.chapter = ""
        self._unseen = ""

    def record(self, line: str) -> None:
        """Run a command and record its steps."""
        name, *arguments = line.split()
        if name == "quiet" or name in _BEGINS:
            self._unseen = self._unseen or ("The nodes start." if name in _BEGINS else "Some time later.")
            self.run(line)
            return
        if name in _LOOKS:
            self.run(line)
            return
        self.end_unseen()
        told = self.run(line)
        if name not in _DELIVERS:
            self._add(tell_command(name, arguments), told.splitlines())

    def end_unseen(self) -> None:
        """Record the preceding quiet commands as one step."""
        if self._unseen:
            before = self.steps[-1].nodes if self.steps else {}
            text, self._unseen = self._unseen, ""
            notes = [
                f"{name} is {node['role']} in term {node['term']}"
                for name, node in self._nodes().items()
                if name in before and before[name]["role"] != node["role"]
            ]
            self._add(text, notes)

    def _deliver(self, sender: str, to: str, message: Message) -> None:
        said = len(self._said)
        super()._deliver(sender, to, message)
        if self._unseen:
            return
        way = (sender, to)
        if to in self.down:
            self._add(f"{to} is down: a message from {sender} is lost.", (), way)
        else:
            self._add(tell_message(sender, to, message), self._said[said + 1 :], way)

    def _tell_applied(self, name: str, entries: Sequence[Entry]) -> None:
        self._say(tell_applied(name, entries))

    def _add(self, text: str, notes: Sequence[str], way: tuple[str, str] | None = None) -> None:
        in_flight = tuple((sender, to, label_message(message)) for sender, to, message in self.in_flight)
        noted = tuple(note.strip() for note in notes)
        self.steps.append(Step(self.chapter, text, noted, way, self._nodes(), in_flight))

    def _nodes(self) -> dict[str, dict[str, Any]]:
        return {name: self._node(name) for name in self.machines}

    def _node(self, name: str) -> dict[str, Any]:
        node = self.machines[name].node
        entries = node.log.between(node.log.start_index + 1, node.log.last_index)
        return {
            "role": "down" if name in self.down else node.role.value,
            "term": node.term,
            "leader": node.leader,
            "commit": node.commit,
            "start": node.log.start_index,
            "log": [[entry.term, _command(entry)] for entry in entries],
        }


def record(text: str, name: str) -> dict[str, Any]:
    """Run a scenario and return its title and steps as JSON-compatible data.

    Raises:
        ValueError: a command is invalid. An exception note gives the line number.
    """
    recorder = ScenarioRecorder()
    title, in_comment = "", False
    for number, line in written_lines(text):
        if line.startswith("#"):
            said = line.lstrip("# ").rstrip()
            recorder.chapter = f"{recorder.chapter} {said}" if in_comment else said
            title = title or said.partition(". ")[0].rstrip(".")
        elif is_command(line):
            try:
                recorder.record(line)
            except Exception as error:
                error.add_note(f"{name}, line {number}: {line}")
                raise
        in_comment = line.startswith("#")
    recorder.end_unseen()
    return {"name": name, "title": title or name, "steps": [asdict(step) for step in recorder.steps]}


def _command(entry: Entry) -> str:
    if entry.configuration is not None:
        return "members"
    text = (entry.data or b"").decode(errors="replace")
    return "" if text == str(entry.term) else text
