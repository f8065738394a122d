"""Service discovery: the `Registry` protocol and its implementations."""

from typing import TYPE_CHECKING

from rpcfw._imports import LazyNames, _keeper

if TYPE_CHECKING:
    from rpcfw.registry.file import FileRegistry
    from rpcfw.registry.memory import MemoryRegistry, MemoryStore
    from rpcfw.registry.opening import is_registry_url, open_registry
    from rpcfw.registry.policy import Registry
    from rpcfw.registry.registration import Registration
    from rpcfw.registry.static import StaticRegistry

__all__ = [
    "FileRegistry",
    "MemoryRegistry",
    "MemoryStore",
    "Registration",
    "Registry",
    "StaticRegistry",
    "is_registry_url",
    "open_registry",
]

_SOURCES = {
    "rpcfw.registry.file": "FileRegistry",
    "rpcfw.registry.memory": "MemoryRegistry MemoryStore",
    "rpcfw.registry.opening": "is_registry_url open_registry",
    "rpcfw.registry.policy": "Registry",
    "rpcfw.registry.registration": "Registration",
    "rpcfw.registry.static": "StaticRegistry",
}
if not TYPE_CHECKING:  # a type checker would accept any name
    _names = LazyNames(globals(), _SOURCES)
    __getattr__, __dir__ = _names.get, _names.listing

_keeper.keep(__name__)  # keeps this module loaded even if `mock.patch.dict(sys.modules)` removes it
