"""Finds the type of a protobuf message that is packed in an ``Any``. This module does not import protobuf."""

import importlib
from collections.abc import Callable
from typing import Any, Final

GENERATED: Final[dict[str, Callable[[], Any]]] = {}
"""Maps the full name of each message that rpcfw has generated to a function that returns its descriptor.

`_protocols/protobuf/messages.py` adds the entries when a generated module is imported.
"""


class TypeFinder:
    """A descriptor pool for `json_format` that also has every message that the process has imported."""

    def __init__(self, pool: Any) -> None:
        self._pools = pool, importlib.import_module("google.protobuf.descriptor_pool").Default()

    def FindMessageTypeByName(self, name: str) -> Any:  # protobuf calls it
        """Return the descriptor of a message. Raises KeyError if there is none."""
        for pool in self._pools:
            try:
                return pool.FindMessageTypeByName(name)
            except KeyError:
                continue
        return GENERATED[name]()
