"""Protects a receiver from messages that are small on the wire, but huge once they are decoded or rejected."""
