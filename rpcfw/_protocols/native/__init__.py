"""rpcfw's native protocol, which sends calls as frames over a connection."""
