# Simulations, fault runs and benchmarks. The Makefile includes this file.

N ?= 100000
SEEDS ?= 1000
JOBS ?= 2
KILLS ?= 50
MINUTES ?= 10
FAILOVERS ?= 100
RESULTS ?= benchmarks/results/$(if $(QUICK),quick,latest).json
BENCH_ENV = .venv-$(shell $(PYTHON) -c 'import sys; print("%d.%d" % sys.version_info[:2])')
PUBLISH = $(if $(QUICK)$(ARGS)$(filter-out benchmarks/results/latest.json,$(RESULTS)),,--publish)

RUN = $(BIN)/python -m
SIM = $(RUN) rpcfw sim run --jobs $(JOBS)
SCHEME_COUNT = $(if $(SCHEME),1,$$($(BIN)/python -c 'from examples.transactions.shop.servers import SHOPS; print(len(SHOPS))'))

##@ Fuzzers
fuzz: env-test ## N=100000 mutated frames through the server's parser
	@$(BIN)/python tests/fuzz/frames.py --frames $(N) $(ARGS)
fuzz-core: env-test ## N=100000 mutated frames through the compiled core, with sanitizers and a leak check (needs gcc)
	@.ci/fuzz-core.sh tests.fuzz.core --frames $(N) $(ARGS)
fuzz-http: env-test ## N=100000 mutated HTTP requests through the compiled and the Python path, which must agree, in the same way
	@.ci/fuzz-core.sh tests.fuzz.http_paths --requests $(N) $(ARGS)
fuzz-protobuf: env-test ## N=100000 generated and mutated messages through the compiled protobuf codec, in the same way
	@.ci/fuzz-core.sh tests.fuzz.protobuf --messages $(N) $(ARGS)

##@ Simulations
sim: env-test ## calls on a simulated network with faults (SEEDS=1000, JOBS=2)
	@$(SIM) tests/sim/contract.py:scenario --seeds $(SEEDS)
sim-cluster: env-test ## a simulated cluster with crashes, partitions, pauses and clock drift (SEEDS)
	@$(SIM) tests/sim/cluster.py:scenario --seeds $(SEEDS)
sim-consensus: env-test ## Raft with faults: its core with SEEDS seeds, whole services with a tenth of them
	@$(SIM) tests/sim/raft/scenario.py:scenario --seeds $(SEEDS) && $(SIM) tests/sim/raft/stack.py:scenario --seeds $$(( ($(SEEDS) + 9) / 10 ))
sim-replicated: env-test ## a @replicated service with nondeterminism, deploys, duplicates and damaged journals (SEEDS)
	@n=0; while [ $$n -lt $(SEEDS) ]; do $(SIM) tests/sim/raft/services/scenario.py:in_series --first $$n --seeds $$(( $(SEEDS) - n < 100 ? $(SEEDS) - n : 100 )) || exit 1; n=$$((n + 100)); done
sim-rules: env-test ## traffic rules with errors, pauses, restarts and store outages (SEEDS)
	@$(SIM) tests/config/rules/simulation.py:scenario --seeds $(SEEDS)
sim-paxos: env-test ## Paxos with crashes, partitions and message loss (SEEDS)
	@$(SIM) tests/sim/paxos/shuffle.py:scenario --seeds $(SEEDS)
sim-replication: env-test ## master-slave failover and active-active replication (SEEDS)
	@$(SIM) tests/sim/replication/master_slave.py:scenario --seeds $(SEEDS) && $(SIM) tests/sim/replication/active_active.py:scenario --seeds $(SEEDS)
sim-transactions: env-test ## the shop with faults, with SEEDS seeds for each transaction scheme (SCHEME=tcc selects one)
	@$(SIM) tests/sim/transactions/shop.py:scenario --seeds $$(( $(SEEDS) * $(SCHEME_COUNT) )) $(ARGS)
	@$(SIM) tests/sim/transactions/payments.py:scenario --seeds $(SEEDS) $(ARGS)
sim-day: env-test ## check that memory does not grow in 24 simulated hours of calls and faults
	@$(RUN) tests.sim.day

##@ Faults in real processes
faults-cluster: env-test ## restart (ROUNDS=20), kill (KILLS=50) and stop real servers under load
	@$(RUN) tests.faults.cluster --rounds $(or $(ROUNDS),20) --kills $(KILLS) $(ARGS)
faults-registries: servers env-test ## kill and restart registries under load (ROUNDS=3)
	@$(RUN) tests.faults.registries --rounds $(or $(ROUNDS),3) $(ARGS)
faults-idempotency: servers env-test ## duplicate calls with 10,000 keys to workers that share Redis and are killed (ARGS=--per-process must fail)
	@$(RUN) tests.faults.idempotency $(ARGS)
faults-consensus: env-test ## kill, stop and partition a replicated store (ROUNDS=50; HISTORY=out.jsonl saves the history; ARGS=--decorated tests @replicated)
	@$(RUN) tests.faults.consensus --rounds $(or $(ROUNDS),50) $(if $(HISTORY),--history $(HISTORY)) $(ARGS)
faults-upgrade: env-test ## restart the members of a @replicated service under load (ARGS='--upgrade-from eedcc5f3' upgrades from that release and rolls back)
	@$(RUN) tests.faults.upgrade $(ARGS)
faults-rollout: env-test ## replace every process of a cluster under load, and audit each call (ARGS='--upgrade-from eedcc5f3' upgrades from that release and rolls back)
	@$(RUN) tests.faults.rollout $(ARGS)
faults-transactions: env-test ## kill the shop's servers at each crash point (ROUNDS=3)
	@$(RUN) tests.faults.transactions --rounds $(or $(ROUNDS),3) $(ARGS)
faults-sagas: servers env-test ## audit a sharded saga shop after kills (KILLS=50), pauses, a deployment and database faults (ARGS='--upgrade-from eedcc5f3' starts on that release)
	@$(RUN) tests.faults.sagas --kills $(KILLS) $(ARGS)
faults-coordinators: env-test ## kill or stop the leader of three transaction coordinators (FAILOVERS=100)
	@$(RUN) tests.faults.coordinators --failovers $(FAILOVERS) $(ARGS)
elections: env-test ## kill a Raft leader (KILLS=50) and measure the time until the next write
	@$(RUN) tests.faults.elections --kills $(KILLS) $(ARGS)
soak: env-test ## check that memory does not grow in real processes under load (MINUTES=10)
	@$(RUN) tests.faults.soak --minutes $(MINUTES)

##@ More benchmarks
bench bench-transports: export NO_SYSTEM_PACKAGES = 1
bench: bench-env ## compare rpcfw with other frameworks in 25 minutes (QUICK=1, COMPARE=old.json, RESULTS=new.json; TARGETS=1 adds the performance targets)
	@$(BENCH_ENV)/bin/python -m benchmarks --json $(RESULTS) $(PUBLISH) $(if $(TARGETS),--targets) $(if $(QUICK),--quick) $(if $(COMPARE),--compare $(COMPARE)) $(ARGS)
compare: env-base ## find regressions against RELEASE=COMMIT, with 266 loads and 500 bursts of one-way calls (Linux; ARGS=--help lists the options)
	@$(RUN) benchmarks.regressions --release '$(RELEASE)' $(ARGS)
bench-everyday: env-bench ## server CPU time for lists of rows, a large request, startup and common features, against FastAPI and grpcio (QUICK=1; ARGS=--features or ARGS='--protocol json --kind orm --size 1000' selects rows)
	@$(RUN) benchmarks.everyday $(if $(QUICK),--quick) $(ARGS)
bench-ways: env-bench ## CPU time of sync code, errors, large values, new connections and startup, against a peer for each (ARGS=--help lists the rows)
	@$(RUN) benchmarks.ways $(ARGS)
bench-distance: env-test ## the native protocol, gRPC and grpcio with round trips of 1, 20 and 100 ms (Linux, as root; ARGS=--help lists the options)
	@$(RUN) benchmarks.distance $(ARGS)
bench-consensus: env-test env-bench ## replicated writes per second with rpcfw.raft and with PySyncObj
	@$(RUN) benchmarks.consensus $(ARGS)
bench-sagas: env-test env-bench ## sagas per second on PostgreSQL with rpcfw and with DBOS (ARGS='--growth 100000' shows memory and table sizes)
	@$(RUN) benchmarks.sagas $(ARGS)
bench-transactions: env-test ## the cost of each transaction scheme
	@$(RUN) examples.transactions.demo --bench --seconds 5 $(ARGS)
bench-env: # an environment for each version of Python, so that PYTHON applies even if .venv exists
	@$(PYTHON) .ci/environment.py bench $(BENCH_ENV)
bench-programs: ## install gcc and nats-server, without which `make bench` omits their rows (Debian, as root)
	@$(PYTHON) .ci/programs.py benchmark
