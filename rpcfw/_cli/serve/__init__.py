"""The commands that run servers: `rpcfw run` and `rpcfw registry`."""
