"""The example calls that `rpcfw run` prints at startup, for each protocol."""
