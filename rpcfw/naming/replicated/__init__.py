"""rpcfw's own registry on several machines, replicated by Raft: it survives the loss of a minority of them.

    rpcfw.naming.replicated.serve("tcp://10.0.0.5:7400", peers=[...], data="/var/lib/registry")

Clients and servers use it like a single registry. This is the only package of rpcfw that imports `rpcfw.raft`.
"""

from rpcfw.naming.replicated.serving import serve

__all__ = ["serve"]
