"""The messages between a worker of `rpcfw run --workers` and its supervisor. Each is a line of JSON."""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from typing import Any, Self

REGISTRIES_VARIABLE = "_RPCFW_GROUP_REGISTRIES"
"""Passes the URLs of the registries to a worker. They may contain passwords, which a command line would expose."""
HEARTBEAT_S = 1.0
"""Interval at which a worker's event loop sends an empty line as a heartbeat."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Message:
    def to_line(self) -> bytes:
        """Encode this message as one line of JSON, to send between a worker process and its supervisor."""
        return f"{json.dumps(dataclasses.asdict(self))}\n".encode()

    @classmethod
    def from_line(cls, line: bytes) -> Self:
        """Decode a line of JSON sent between a worker process and its supervisor."""
        fields: dict[str, Any] = json.loads(line)
        return cls(**fields)


@dataclasses.dataclass(frozen=True, slots=True)
class PortRequest(_Message):
    """A message in which a worker asks the supervisor to reserve ports. Sent only if ``--listen`` is omitted.

    The supervisor replies with an `Order` that contains the reserved ports.
    """

    listen: Sequence[str]


@dataclasses.dataclass(frozen=True, slots=True)
class Sources(_Message):
    """A message listing the source files that a worker imported or failed to import. Sent only with ``--reload``."""

    files: Sequence[str]


@dataclasses.dataclass(frozen=True, slots=True)
class WorkerStatus(_Message):
    """The status of a worker. Sent when it starts to serve, and after each change.

    Attributes:
        hint: An example command for calling the server.
        services: The names and versions of the worker's services.
        unhealthy: The names of the services that are not healthy.
        grace_s: The grace period of the worker's server, in seconds.
        disabled: The unhealthy services that the application has set to NOT_SERVING itself.
    """

    hint: str
    services: Mapping[str, str]
    unhealthy: Sequence[str] = ()
    grace_s: float = 0.0
    disabled: Sequence[str] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class Order(_Message):
    """A command from the supervisor to a worker. Exactly one field is set.

    Attributes:
        listen: Listen on these reserved endpoints.
        drain_s: Shut down gracefully within this many seconds.
        code: Exit immediately with this code.
        replaced_among: Direct new connections to the replacement, and shut down gracefully. The value is the number of
            workers, which is also the kernel's index of the replacement's socket (see `steering.py`).
    """

    listen: Sequence[str] = ()
    drain_s: float | None = None
    code: int = 0
    replaced_among: int = 0


def message_of(line: bytes) -> PortRequest | Sources | WorkerStatus:
    """Parse a line of JSON from a worker process into the matching message class."""
    # Messages have no type tag, so the name of the first field identifies the class.
    for kind, field in ((PortRequest, b'{"listen"'), (Sources, b'{"files"')):
        if line.startswith(field):
            return kind.from_line(line)
    return WorkerStatus.from_line(line)
