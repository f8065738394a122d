"""Describes commands and messages of a scenario in sentences."""

from collections.abc import Sequence

from rpcfw.raft.core import (
    AppendEntries,
    AppendReply,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    VoteReply,
)

_COMMANDS = {
    "campaign": "{0} has not heard from a leader, and its election timeout expires.",
    "change": "{0} is asked to change the members of the cluster.",
    "compact": "{0} takes a snapshot and drops the entries that it covers.",
    "crash": "Power failure, which loses all unsynced data: {all}.",
    "cut": "The network now drops all messages for: {all}.",
    "delay": "Messages from {0} are delayed.",
    "drop": "Messages that were in flight are lost.",
    "heal": "The network delivers messages again.",
    "read": "A client asks {0} for a linearizable read.",
    "restart": "Restart from the state on disk: {all}.",
    "slow": "A disk is slow from now on: {all}.",
    "sync": "The disk of {0} syncs its pending writes.",
    "transfer": "{0} is asked to hand its leadership over to {1}.",
}


def tell_command(name: str, arguments: Sequence[str]) -> str:
    """Describe a scenario command."""
    if name == "tick":
        count = int(arguments[1]) if len(arguments) > 1 else 1
        node = "every node" if arguments[0] == "all" else arguments[0]
        return f"{count} ticks pass on {node}." if count > 1 else f"A tick passes on {node}."
    if name == "propose":
        return f"A client proposes {', '.join(arguments[1:])} to {arguments[0]}."
    template = _COMMANDS.get(name)
    if template is None:
        return " ".join([name, *arguments])
    return template.format(*arguments, all=", ".join(arguments))


def tell_message(sender: str, to: str, message: Message) -> str:
    """Describe a delivered message."""
    match message:
        case RequestVote(pre_vote=True):
            return f"{sender} asks {to}: would I get your vote in term {message.term}? (pre-vote)"
        case RequestVote():
            return f"{sender} asks {to} for its vote in term {message.term}."
        case VoteReply(pre_vote=True):
            return f"{to} {'would' if message.granted else 'would not'} get the vote of {sender}."
        case VoteReply():
            return (
                f"{sender} {'votes' if message.granted else 'does not vote'} for {to} in term {message.term}."
            )
        case AppendEntries():
            after = _place(message.prev_index, message.prev_term)
            return f"{sender} sends {to} {_span(message.entries)}, to follow {after}."
        case AppendReply(accepted=True):
            return f"{sender} has the same log as {to} up to entry {message.index}, and has synced it."
        case AppendReply():
            return (
                f"{sender} rejects the append: it has no matching entry at {message.prev_index}. "
                f"The logs may agree up to {_place(message.index, message.index_term)}."
            )
        case Heartbeat():
            known = f", and that entries up to {message.commit} are committed" if message.commit else ""
            return f"{sender} tells {to} that it leads term {message.term}{known}."
        case HeartbeatReply():
            known = (
                f"agrees with {to} up to entry {message.match}"
                if message.match
                else "has yet to compare logs"
            )
            return f"{sender} is alive and {known}."
        case InstallSnapshot():
            return f"{sender} sends {to} a snapshot in place of the entries up to {message.snapshot.index}."
        case _:
            return f"{sender} asks {to} to start an election immediately and take over."


def label_message(message: Message) -> str:
    """Return a short label for a message in flight."""
    match message:
        case RequestVote():
            return "pre-vote?" if message.pre_vote else "vote?"
        case VoteReply():
            return "yes" if message.granted else "no"
        case AppendEntries():
            return _span(message.entries)
        case AppendReply():
            return "appended" if message.accepted else "refused"
        case Heartbeat():
            return "heartbeat"
        case HeartbeatReply():
            return "alive"
        case InstallSnapshot():
            return "snapshot"
        case _:
            return "take over"


def tell_applied(node: str, entries: Sequence[Entry]) -> str:
    """Describe the entries that a node has applied."""
    return f"{node} applies {_span(entries)}"


def _span(entries: Sequence[Entry]) -> str:
    if not entries:
        return "no entries"
    first, last = entries[0].index, entries[-1].index
    return f"entry {first}" if first == last else f"entries {first} to {last}"


def _place(index: int, term: int) -> str:
    return f"entry {index} of term {term}" if index else "the start of the log"
