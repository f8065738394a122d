"""MySQL-style master-slave replication, with a binary log, relay logs, heartbeat failover and epoch fencing.

Start reading at `log`, `master` and `failover`, which perform no I/O. `replica` and `server` run them as services.
"""
