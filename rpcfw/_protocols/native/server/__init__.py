"""The server side of the native protocol."""
