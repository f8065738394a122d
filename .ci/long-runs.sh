#!/bin/sh
# Runs a sample of each simulation and fault run, as the second half of `make test-long`.
set -eux
make fuzz
make sim SEEDS=60
make sim-cluster SEEDS=100
make sim-consensus sim-paxos sim-rules SEEDS=200
make sim-replicated sim-replication sim-transactions SEEDS=20
make faults-cluster ROUNDS=2 KILLS=6
make faults-consensus ROUNDS=4
make faults-consensus ROUNDS=3 ARGS=--decorated
make faults-upgrade ARGS="--writes 100"
make faults-transactions ROUNDS=1
make faults-coordinators FAILOVERS=14 # a kill and a pause in each scheme
make elections KILLS=3 ARGS="--p50 1 --p99 2" # higher limits, because the machine may be busy
make demo-consensus ARGS="--rest 0.5"
# These come last, because they need PostgreSQL, etcd and Redis.
make faults-sagas KILLS=10
make faults-idempotency ARGS="--keys 1000 --kills 4"
make faults-registries ROUNDS=1
