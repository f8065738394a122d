"""Active-active replication: every server accepts writes and replicates them asynchronously.

Start reading at `clock` and `data`, which perform no I/O. `node` runs them as services.
"""
