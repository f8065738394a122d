"""The list of subjects. Those in `benchmarks.peers` are found by their files, since each needs packages of its own."""

import dataclasses
import enum
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.subject import load

_PEERS = Path(__file__).with_name("peers")
_DEFINES_SUBJECT = re.compile(r"^SUBJECT\b", re.MULTILINE)
_NAME = re.compile(r'^    name(?:: [^=]+)? = "(.+)"', re.MULTILINE)


class Kind(enum.StrEnum):
    """The role of a subject."""

    LIMIT = "limit"
    OURS = "ours"
    PEER = "peer"


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """A subject that can be measured.

    Attributes:
        module: its name below `benchmarks`, for `benchmarks.subject.load`.
        kind: its role.
        name: as shown in tables.
        environment: variables that its processes need.
    """

    module: str
    kind: Kind
    name: str
    environment: Mapping[str, str] = dataclasses.field(default_factory=dict)


_LIMITS = (
    "limits.echo:awaited",
    "limits.echo:callbacks",
    "limits.echo:batched",
    "limits.echo:counted",
    "limits.epoll",
    "limits.blocking",
    "limits.datagrams",
    "limits.cold",
)
_OURS = (
    "ours.orders:rpcfw",
    "ours.orders:plain",
    "ours.orders:waiting",
    "ours.orders:structs",
    "ours.orders:models",
    "ours.orders:built",
    "ours.orders:built_models",
    "ours.orders:dicts",
    "ours.orders:bytes",
    "ours.orders:unix",
    "ours.orders:tls",
    "ours.orders:memory",
    "ours.orders:asyncio",
    "ours.blocking",
    "ours.blocking_uvloop",
    "ours.everything",
    "ours.oneway:udp",
    "ours.oneway:tcp",
    "ours.workers:one",
    "ours.workers:two",
    "ours.cold:serve",
    "ours.cold:run",
    "ours.overload",
)
_COLD_PEERS = (
    Entry("peers.minimal.cold:grpcio", Kind.PEER, "grpcio, minimal server"),
    Entry("peers.minimal.cold:pyro5", Kind.PEER, "Pyro5, minimal server"),
)
_ENVIRONMENTS = {"ours.orders:plain": {"RPCFW_CORE": "plain"}}


def entries() -> list[Entry]:
    """All subjects: limits, rpcfw, then other frameworks by name."""
    found = [
        Entry(module, kind, load(module).name, _ENVIRONMENTS.get(module, {}))
        for kind, modules in ((Kind.LIMIT, _LIMITS), (Kind.OURS, _OURS))
        for module in modules
    ]
    for path in sorted(_PEERS.glob("*.py")):
        text = path.read_text(encoding="utf-8")
        if _DEFINES_SUBJECT.search(text):  # not imported, since its packages may be missing
            name = _NAME.search(text)
            found.append(Entry(f"peers.{path.stem}", Kind.PEER, name[1] if name else path.stem))
    return [*found, *_COLD_PEERS]


def chosen(among: Sequence[Entry], names: Sequence[str]) -> list[Entry]:
    """Select subjects by name, by the part of the name after the comma, or by kind. Limits and plain rpcfw are always
    included.

    Raises ValueError for an unknown name.
    """
    for name in names:
        if not any(_called(entry, name) for entry in among):
            known = ", ".join(repr(entry.name) for entry in among if entry.kind is not Kind.LIMIT)
            raise ValueError(f"no subject is called {name!r}; there are 'ours', 'peer', {known}")
    return [
        entry
        for entry in among
        if not names
        or entry.kind is Kind.LIMIT
        or entry.name == "rpcfw"
        or any(_called(entry, name) for name in names)
    ]


def _called(entry: Entry, name: str) -> bool:
    _, _, rest = entry.name.partition(", ")
    return name.lower() in (entry.kind, entry.name.lower(), rest.lower())
