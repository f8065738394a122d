"""Format Raft messages, entries and configurations as text for scenarios."""

from rpcfw.raft.core import (
    AppendEntries,
    AppendReply,
    Configuration,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    VoteReply,
)


def members(configuration: Configuration) -> str:
    """Format a configuration."""
    text = f"voters {' '.join(configuration.voters) or 'unknown'}"
    if configuration.outgoing:
        text += f", and until the change is complete {' '.join(configuration.outgoing)}"
    if configuration.learners:
        text += f", learners {' '.join(configuration.learners)}"
    return text


def show_entry(entry: Entry) -> str:
    """Format an entry as index/term followed by its content."""
    place = f"{entry.index}/{entry.term}"
    if entry.configuration is not None:
        return f"{place} [{members(entry.configuration)}]"
    return place if entry.data is None else f"{place} {entry.data.decode()}"


def show(message: Message) -> str:
    """Format a message as one line."""
    text = f"term {message.term}"
    match message:
        case RequestVote():
            kind = "pre-vote?" if message.pre_vote else "vote?"
            text += f", log ends at {message.last_index}/{message.last_term}" + (
                ", asked to" * message.transfer
            )
        case VoteReply():
            kind = ("pre-vote " if message.pre_vote else "vote ") + ("yes" if message.granted else "no")
            if message.granted and message.recovery:
                kind += " if all do"
        case AppendEntries():
            kind = "append"
            entries = ", ".join(map(show_entry, message.entries)) or "nothing"
            text += f", after {message.prev_index}/{message.prev_term}: {entries}; commit {message.commit}"
        case AppendReply(accepted=True):
            kind = "appended"
            text += f", up to {message.index}"
        case AppendReply():
            kind = "refused"
            text += f", nothing at {message.prev_index}, perhaps at {message.index}/{message.index_term}"
        case Heartbeat():
            kind = "heartbeat"
            text += f", round {message.round}, commit {message.commit}" + ", recovered" * bool(
                message.recovered
            )
        case HeartbeatReply():
            kind = "alive"
            text += f", round {message.round}, has {message.received}, synced {message.match}"
        case InstallSnapshot():
            kind = "snapshot"
            text += f", at {message.snapshot.index}/{message.snapshot.term}"
        case _:
            kind = "take over"
    return f"{kind}: {text}"
