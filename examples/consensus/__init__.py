"""Consensus protocols on rpcfw, and applications built on them. Each is a separate package."""
