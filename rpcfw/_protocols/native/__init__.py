"""rpcfw's native protocol, which turns calls into frames on a connection and back."""
