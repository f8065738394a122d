"""A chat that keeps every message across a restart of its server."""
