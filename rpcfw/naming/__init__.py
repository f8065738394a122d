"""rpcfw's own registry: `serve` runs one, and the URL ``rpcfw://host:port`` registers and finds services in it.

Servers and clients only need the URL. `bind` and `lookup` give names to single servers, as in Java RMI.
"""

from rpcfw.naming.interface import NameService
from rpcfw.naming.limits import Bounds, RegistryLimits
from rpcfw.naming.names import Binding, bind, lookup, names, rebind, unbind
from rpcfw.naming.registry import NamingRegistry
from rpcfw.naming.server import NameServer, serve

__all__ = [
    "Binding",
    "Bounds",
    "NameServer",
    "NameService",
    "NamingRegistry",
    "RegistryLimits",
    "bind",
    "lookup",
    "names",
    "rebind",
    "serve",
    "unbind",
]
