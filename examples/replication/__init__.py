"""Replication on rpcfw: master-slave, active-active and sharding. Each is a separate package."""
