"""The `rpcfw` command line interface. The library itself must not import this package."""
