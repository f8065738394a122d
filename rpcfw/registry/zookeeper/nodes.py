"""The `LeaseStore` for ZooKeeper. Each registration is an ephemeral node, and the session is its lease."""

import secrets
from collections.abc import Collection

from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import bytes_of
from rpcfw.registry.zookeeper.layouts import ZnodeLayout
from rpcfw.registry.zookeeper.session import ZooKeeperSession


class EphemeralNodes:
    """Stores a process's registrations in ZooKeeper."""

    def __init__(self, session: ZooKeeperSession, layout: ZnodeLayout) -> None:
        self._session = session
        self._layout = layout
        self._paths: dict[str, list[str]] = {}
        """The nodes that may exist for each key. There are several if the outcome of a write is unknown."""

    async def put(self, registration: Registration) -> None:
        """Create a node that replaces all nodes for the same address, including those of a crashed process."""
        name = self._layout.name(registration, secrets.token_hex(8))
        path = f"{self._layout.folder(registration.service)}/{name}"
        # `create` fails if one of the old nodes disappears after it was listed, so list them again and retry.
        while True:
            old = await self._same_address(registration)
            # Record the path before the request, so that `remove` deletes the node even if the reply is lost. Keep this
            # process's earlier nodes that still exist too, because the request may fail to replace them.
            kept = [known for known in self._paths.get(registration.key, ()) if known in old]
            self._paths[registration.key] = [*kept, path]
            if await self._session.create(path, bytes_of(registration), replacing=old):
                return

    async def remove(self, registration: Registration) -> None:
        """Delete this process's node for a registration."""
        for path in self._paths.get(registration.key, ()):
            await self._session.delete(path)
        self._paths.pop(registration.key, None)

    async def renew(self, registrations: Collection[Registration]) -> list[str]:
        """Return the keys of the registrations that must be written again. kazoo keeps the session alive."""
        return [registration.key for registration in registrations if await self._is_lost(registration)]

    async def end(self) -> None:
        """Do nothing, because watches share the session."""

    async def _is_lost(self, registration: Registration) -> bool:
        """Return whether the node belongs to an earlier session, or is gone and has no replacement."""
        owner = await self._session.owner(self._paths[registration.key][-1])
        if owner is None:
            # If another process has replaced the node, writing it again would in turn delete that process's node.
            return not await self._same_address(registration)
        return owner != self._session.id

    async def _same_address(self, registration: Registration) -> list[str]:
        """Return the paths of the service's nodes that have this registration's address, from any process."""
        layout, folder = self._layout, self._layout.folder(registration.service)
        # Each layout has its own address format, so build a node name without a token and read the address back.
        address = layout.address(layout.name(registration, ""))
        names = await self._session.children(folder)
        return [f"{folder}/{name}" for name in names if layout.address(name) == address]
