"""The built-in registry, replicated across several machines with Raft.

The registry stays available as long as a majority of its members are running:

    rpcfw.naming.replicated.serve("tcp://10.0.0.5:7400", peers=[...], data="/var/lib/registry")

Clients and servers use it like a single registry.
"""

from rpcfw.naming.replicated.serving import serve

__all__ = ["serve"]
