"""Tracks the bound ports of a simulated host and their owners. TCP and UDP have separate tables."""

import errno
import os
from collections.abc import Callable

ANY_ADDRESS = "0.0.0.0"
_FIRST_FREE, _LAST_FREE = 32_768, 60_999  # the Linux ephemeral port range


class Ports[T]:
    """A table that maps bound addresses and ports to their owners.

    As with `SO_REUSEPORT`, several owners can bind the same port if they all pass `share=True`.
    """

    def __init__(self) -> None:
        self._owners: dict[int, list[tuple[str, T, bool]]] = {}
        self._next = _FIRST_FREE

    def bind(self, address: str, port: int, owner: T, *, share: bool = False) -> int:
        """Bind a port and return its number. If `port` is 0, a free port is chosen.

        Raises `OSError` (EADDRINUSE) if the port is already in use.
        """
        if port == 0:
            port = self.free_port()
        for other, _, shared in self._owners.get(port, ()):
            if (other == address or ANY_ADDRESS in (other, address)) and not (share and shared):
                raise OSError(errno.EADDRINUSE, f"{os.strerror(errno.EADDRINUSE)}: {address}:{port}")
        self._owners.setdefault(port, []).append((address, owner, share))
        return port

    def free_port(self, fits: Callable[[int], bool] = lambda port: True) -> int:
        """Return the next free port. Raises `OSError` if there is none."""
        for _ in range(_FIRST_FREE, _LAST_FREE + 1):
            port = self._next
            self._next = _FIRST_FREE if port == _LAST_FREE else port + 1
            if port not in self._owners and fits(port):
                return port
        raise OSError(
            errno.EADDRNOTAVAIL, "no free ports are left on the simulated host; close some connections"
        )

    def release(self, port: int, owner: T) -> None:
        """Release a port. This is safe to call more than once."""
        # Compare by equality, because a TCP owner is a bound method, which is a new object on each access.
        left = [entry for entry in self._owners.get(port, ()) if entry[1] != owner]
        if left:
            self._owners[port] = left
        else:
            self._owners.pop(port, None)

    def find(self, address: str, port: int) -> list[T]:
        """Return the owners bound to this address and port, falling back to those bound to the wildcard address."""
        entries = self._owners.get(port, ())
        exact = [owner for bound, owner, _ in entries if bound == address]
        return exact or [owner for bound, owner, _ in entries if bound == ANY_ADDRESS]

    def clear(self) -> list[T]:
        """Release all ports and return their owners.

        The counter that is used to choose free ports is not reset. A restarted host therefore connects from new ports,
        and its peers do not confuse the new connections with those from before the crash.
        """
        owners = [owner for entries in self._owners.values() for _, owner, _ in entries]
        self._owners.clear()
        return owners

    def __len__(self) -> int:
        return sum(map(len, self._owners.values()))
