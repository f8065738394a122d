"""Calls to multiple nodes: service discovery, heartbeats and load balancing."""
