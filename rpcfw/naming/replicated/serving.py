"""`serve`, which assembles one member of a replicated registry and validates its data directory."""

import contextlib
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

import msgspec

from rpcfw._client.client import Client
from rpcfw._client.client import connect as connect_client
from rpcfw._core.endpoint import Endpoint, configured_endpoint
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
# For requests to the leader. A connection attempt and its backoff must be much shorter than the 3 to 4 s for which
# `RegistryMember` waits for a leader.
_OPTIONS = ConnectionOptions(attempt_s=0.3, first_backoff_s=0.05, max_backoff_s=0.2, busy_poll_turns=0)
_MEMBER_OPTIONS = MemberOptions(
    # Members keep serving server lists during an election, so a slow election does little harm. Use a long timeout (1
    # to 2 s), so that a busy leader is not mistaken for a failed one.
    protocol=Options(election_ticks=100, heartbeat_ticks=20),
    # The largest allowed value, because one command holds all registrations and names of a lease.
    max_command_bytes=8 * 1024 * 1024,
    compact_after_bytes=16 * 1024 * 1024,
)


class _Identity(msgspec.Struct):
    """The contents of the file that records which member owns a data directory."""

    address: str
    peers: list[str]
    format: int = 0


def serve(  # noqa: PLR0913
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
    secret: str | None = None,
) -> Server:
    """Create a server that runs one member of a replicated registry, like `rpcfw registry --peers`.

    Args:
        listen: the endpoint or endpoints to listen on.
        peers: the addresses of all members, including this one. Use the same list on every member. An address may
            include client options, such as `tls://10.0.0.5:7400?ca=ca.pem`.
        data: the directory or storage for this member's data. It must not be shared.
        advertise: this member's address in `peers`. Required if `listen` is not one of them.
        lease_s: how long a registration remains after its server has died, in seconds. The leader's value applies.
        bounds: the registry's resource limits. The leader's values apply.
        limits: the server's limits. The defaults are high enough that `bounds` is reached first.
        grace_s: how long a graceful shutdown waits for calls in progress. Watches end immediately.
        transports: the transports by URL scheme. Defaults to the built-in transports.
        secret: a random string that all members share. If set, Raft messages from peers without it are rejected.

    Raises:
        ValueError: if an endpoint, `lease_s` or `peers` is invalid.
        OSError: if the data directory cannot be used, for example because another process has locked it.

    Example:
        ```python
        peers = ["tcp://10.0.0.5:7400", "tcp://10.0.0.6:7400", "tcp://10.0.0.7:7400"]
        async with rpcfw.naming.replicated.serve(peers[0], peers=peers, data="/var/lib/registry") as server:
            await server.wait_closed()
        ```
    """
    endpoints = [Endpoint.parse(one) for one in ([listen] if isinstance(listen, str | Endpoint) else listen)]
    members = {endpoint.address: endpoint for endpoint in map(configured_endpoint, peers)}
    check_lease(lease_s)
    own = own_address(endpoints, [*members], advertise)
    bounds = bounds or RegistryLimits()

    def connect(address: str, **arguments: Any) -> Client:
        return connect_client(members[address], transports=transports, **arguments)

    storage = FileStorage(data) if isinstance(data, str | os.PathLike) else data
    machine = RegistryMachine()
    member = Member(
        own, machine, storage, voters=members, connect=connect, options=_MEMBER_OPTIONS, secret=secret
    )
    # These clients need no `Retry`, because `LeaderClient.ask` retries with whichever member is the leader by then.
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
        # Each open stream counts as a running call. The 1000 is a margin for unary calls, such as renewals and Raft
        # messages, when all streams are in use.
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
    """Return this member's address in `peers`. Raises `ValueError` if there is none."""
    known = ", ".join(peers)
    if advertise is not None:
        own = Endpoint.parse(advertise).address
        if own not in peers:
            raise ValueError(f"the advertised address must be one of the peers ({known}), got {own}")
        return own
    for endpoint in listen:
        if endpoint.address in peers:
            return endpoint.address
    addresses = ", ".join(endpoint.address for endpoint in listen)
    raise ValueError(
        f"the listen address {addresses} is not one of the peers ({known}); add it to the peers, or set this "
        "member's address with the --advertise option or the advertise argument"
    )


async def _claim(storage: Storage, own: str, peers: Sequence[str]) -> None:
    """Record that this member owns a data directory. Raises `ValueError` if another member or registry owns it."""
    if _IDENTITY not in await storage.list_files():
        identity = _Identity(own, sorted(peers), _FORMAT)
        await storage.replace(_IDENTITY, msgspec.json.encode(identity))
        return
    identity = msgspec.json.decode(await storage.read(_IDENTITY), type=_Identity)
    if identity.format > _FORMAT:
        raise ValueError(
            f"the data directory was written by a newer version of rpcfw (format version {identity.format}, but the "
            f"latest supported version is {_FORMAT}); upgrade rpcfw"
        )
    if identity.address != own:
        raise ValueError(
            f"the data directory belongs to member {identity.address}, not {own}; "
            "use a separate directory for each member"
        )
    if identity.peers != sorted(peers):
        raise ValueError(
            f"the data directory was created with different peers ({', '.join(identity.peers)}); use the same "
            "peers, or start every member with a new directory. Servers will register again automatically"
        )
