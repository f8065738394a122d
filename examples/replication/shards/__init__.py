"""A sharded cluster. Each key belongs to one shard, and each shard is a separate Raft group."""
