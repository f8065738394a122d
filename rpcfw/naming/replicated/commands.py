"""The log commands of a replicated registry. Each command is one change.

Stored logs and members that are not upgraded yet lack a new field, so it needs a default value. If such members
must not ignore a change, increase `FORMAT`. Every leader records the format in its first command.
"""

import msgspec

from rpcfw.naming.interface import Claim
from rpcfw.naming.limits import RegistryLimits

FORMAT = 1


class Lead(msgspec.Struct, frozen=True, tag="lead"):
    """The first Raft log command of a newly elected leader. Its settings apply to all later commands.

    Attributes:
        at: the registry's time, in seconds since its first leader started.
        lease_s: length of a lease, in seconds.
        bounds: the limits of the registry.
        format: the format of the following commands.
    """

    at: float
    lease_s: float
    bounds: RegistryLimits
    format: int = 0


class Register(msgspec.Struct, frozen=True, tag="register"):
    """A Raft log command that replaces all registrations and names under a lease; see `NameService.register`."""

    at: float
    client: str
    lease: str
    number: int
    registrations: list[str]
    names: list[Claim]


class Renew(msgspec.Struct, frozen=True, tag="renew"):
    """A Raft log command that renews a lease and restores its missing registrations.

    A registration can be missing if another process overwrote it and later removed it. Ordinary renewals are not
    written to the log.
    """

    at: float
    lease: str
    number: int


class Expire(msgspec.Struct, frozen=True, tag="expire"):
    """A Raft log command that removes leases that were not renewed in time."""

    leases: list[str]


class Unbind(msgspec.Struct, frozen=True, tag="unbind"):
    """A Raft log command that removes a name binding.

    The command has no effect if the name was bound again in the meantime.
    """

    name: str
    lease: str
    number: int


Command = Lead | Register | Renew | Expire | Unbind

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Command)


def encode(command: Command) -> bytes:
    """Encode a command for the log."""
    return _encoder.encode(command)


def decode(data: bytes) -> Command:
    """Decode a log entry. Raises `ValueError` if this version of rpcfw cannot read it."""
    try:
        command: Command = _decoder.decode(data)
    except msgspec.MsgspecError as error:
        raise ValueError(f"this version of rpcfw cannot read an entry in the Raft log: {error}") from None
    return command
