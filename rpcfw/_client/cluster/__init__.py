"""Several nodes as one handler: found by a registry, watched by heartbeats, and one of them picked for each call."""
