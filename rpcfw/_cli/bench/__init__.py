"""The load generator behind `rpcfw bench`."""
