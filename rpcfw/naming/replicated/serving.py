"""`serve` runs one member of a replicated registry: it puts the parts together and checks the member's folder."""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

import msgspec

from rpcfw._client.client import Client
from rpcfw._client.client import connect as connect_client
from rpcfw._core.endpoint import Endpoint
from rpcfw._protocols.native.client.options import ConnectionOptions
from rpcfw._server.server import Limits, Server
from rpcfw._server.server import serve as serve_services
from rpcfw.naming.interface import DEFAULT_PORT, LEASE_S
from rpcfw.naming.limits import RegistryLimits
from rpcfw.naming.replicated.machine import RegistryMachine
from rpcfw.naming.replicated.server import RegistryMember
from rpcfw.naming.requests import check_lease
from rpcfw.raft import Member, MemberOptions
from rpcfw.raft.core import Options
from rpcfw.storage import FileStorage, Storage
from rpcfw.transport import Transport

_IDENTITY = "registry.json"
_FORMAT = 1
_OPTIONS = ConnectionOptions(attempt_s=0.3, first_backoff_s=0.05, max_backoff_s=0.2, busy_poll_turns=0)
_MEMBER_OPTIONS = MemberOptions(
    # Only registrations wait for an election, so it starts late, after 1 to 2 s of silence: a busy machine keeps its
    # lead.
    protocol=Options(election_ticks=100, heartbeat_ticks=20),
    max_command_bytes=8 * 1024 * 1024,
    compact_after_bytes=16 * 1024 * 1024,
)


class _Identity(msgspec.Struct):
    """The content of the file that says whose folder it is."""

    address: str
    peers: list[str]
    format: int = 0


def serve(  # noqa: PLR0913  # what a member is made of, one each
    listen: str | Endpoint | Sequence[str | Endpoint] = f"tcp://127.0.0.1:{DEFAULT_PORT}",
    *,
    peers: Sequence[str | Endpoint],
    data: str | os.PathLike[str] | Storage,
    advertise: str | Endpoint | None = None,
    lease_s: float = LEASE_S,
    bounds: RegistryLimits | None = None,
    limits: Limits | None = None,
    grace_s: float = 10.0,
    transports: Mapping[str, Transport] | None = None,
) -> Server:
    """A server that runs one member of a replicated registry, like ``rpcfw registry --peers``.

    Args:
        listen: one endpoint or several.
        peers: the addresses at which the members reach each other, including this one; the same list at each member.
            The query may have options of a client: ``tls://10.0.0.5:7400?ca=ca.pem``.
        data: a folder, or a storage, for this member alone.
        advertise: which of the peers this member is, if none of `listen` is among them.
        lease_s: how long a registration remains after its server has died, in seconds. The leader's value applies.
        bounds: limits of the registry. The leader's apply.
        limits: limits of the server; by default, wide enough that `bounds` apply first.
        grace_s: how long a drain waits for calls in progress; watches end at once.
        transports: by scheme; the standard ones by default.

    Raises:
        ValueError: an endpoint, the lease or the peers cannot be used.
        OSError: the folder cannot be used; another process may have locked it.
    """
    endpoints = [Endpoint.parse(one) for one in ([listen] if isinstance(listen, str | Endpoint) else listen)]
    members = {endpoint.address: endpoint for endpoint in map(Endpoint.parse, peers)}
    check_lease(lease_s)
    own = own_address(endpoints, [*members], advertise)
    bounds = bounds or RegistryLimits()

    def connect(address: str, **arguments: Any) -> Client:
        return connect_client(members[address], transports=transports, **arguments)

    storage = FileStorage(data) if isinstance(data, str | os.PathLike) else data
    machine = RegistryMachine()
    member = Member(own, machine, storage, voters=members, connect=connect, options=_MEMBER_OPTIONS)
    clients = {
        address: connect(address, retry=None, options=_OPTIONS) for address in members if address != own
    }
    registry_member = RegistryMember(member, machine, clients, lease_s, bounds)

    @contextlib.asynccontextmanager
    async def live() -> AsyncIterator[None]:
        await _claim(storage, own, [*members])
        async with member, registry_member.living():
            yield

    server = serve_services(
        registry_member,
        registry_member.leader,
        member.service,
        listen=endpoints,
        limits=limits or Limits(max_connections=bounds.max_leases, max_running=bounds.max_streams + 1000),
        grace_s=grace_s,
        transports=transports,
        lifespan=live,
    )
    server.before_drain(registry_member.end)
    return server


def own_address(
    listen: Sequence[Endpoint], peers: Sequence[str], advertise: str | Endpoint | None = None
) -> str:
    """The address of this member among the peers. Raises ValueError."""
    known = ", ".join(peers)
    if advertise is not None:
        own = Endpoint.parse(advertise).address
        if own not in peers:
            raise ValueError(f"{own} is none of the peers, which are {known}: advertise one of these")
        return own
    for endpoint in listen:
        if endpoint.address in peers:
            return endpoint.address
    addresses = ", ".join(endpoint.address for endpoint in listen)
    raise ValueError(
        f"{addresses} is none of the peers, which are {known}: add it to them, or say which of them this is with "
        "--advertise, in a program advertise="
    )


async def _claim(storage: Storage, own: str, peers: Sequence[str]) -> None:
    """Mark a folder as this member's. Raises ValueError when it belongs to another member or registry."""
    if _IDENTITY not in await storage.list_files():
        identity = _Identity(own, sorted(peers), _FORMAT)
        await storage.replace(_IDENTITY, msgspec.json.encode(identity))
        return
    identity = msgspec.json.decode(await storage.read(_IDENTITY), type=_Identity)
    if identity.format > _FORMAT:
        raise ValueError(
            f"the folder was written by a newer rpcfw: its format is {identity.format}, and this version reads up to "
            f"{_FORMAT}; update rpcfw"
        )
    if identity.address != own:
        raise ValueError(
            f"the folder has the data of {identity.address}, not of {own}: give each member its own"
        )
    if identity.peers != sorted(peers):
        raise ValueError(
            f"the folder is of a registry with the peers {', '.join(identity.peers)}: start with these, or start every "
            "member with a new folder, where servers register again by themselves"
        )
