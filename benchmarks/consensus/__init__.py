"""Replicated writes: `rpcfw.raft` compared with PySyncObj, each with three server processes and a remote client."""
