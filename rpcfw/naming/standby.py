"""Remembers which names this process has failed to bind, because another server held them.

Such a process is a standby. A registry that has restarted knows no names until their holders bind them again, so a
standby must not claim its name there until the registry has settled. Each `bind` has its own registry client, and may
even have its own event loop, so this state belongs to the process.
"""

import asyncio
import weakref
from collections import OrderedDict
from collections.abc import Iterable

from rpcfw.crash_points import HOST

_MAX_NAMES = 10_000

_Rejections = OrderedDict[tuple[str, frozenset[str]], dict[str, str]]
_OF_PROCESS: _Rejections = OrderedDict()
_OF_SIMULATED_HOSTS = weakref.WeakKeyDictionary[object, _Rejections]()


class Standby:
    """The registries that have told this process that a name is taken.

    Args:
        name: The name.
        registries: The addresses of all registries in the name's URL.
    """

    def __init__(self, name: str, registries: Iterable[str]) -> None:
        self._key = name, frozenset(registries)
        self._rejections = _own_rejections()

    def record_rejection(self, registry: str, run: str) -> None:
        """Record that one run of a registry knows another holder of the name."""
        self._rejections.setdefault(self._key, {})[registry] = run
        if len(self._rejections) > _MAX_NAMES:
            self._rejections.popitem(last=False)

    def may_be_unaware(self, registry: str, run: str) -> bool:
        """Return whether the name had another holder, of which this run of a registry may not have heard."""
        runs = self._rejections.get(self._key)
        return runs is not None and runs.get(registry) != run

    def end(self) -> None:
        """Forget the other holder, because this process has obtained or released the name."""
        self._rejections.pop(self._key, None)


def _own_rejections() -> _Rejections:
    loop = asyncio.get_running_loop()
    if not hasattr(loop, "runs"):  # only simulated loops have `runs`
        return _OF_PROCESS
    return _OF_SIMULATED_HOSTS.setdefault(HOST.get() or loop, OrderedDict())
