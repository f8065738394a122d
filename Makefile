# The commands for contributors. `make` lists them. They need make, bash and Python 3.11 or later; tests also need the servers below.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:

PYTHON ?= python3
PYTHONS ?= 3.11 3.12 3.13
N ?= 100000
TESTERS ?= 2
PARALLEL := -n $(TESTERS) --dist worksteal
ARGS ?=
# Where PYTHONDONTWRITEBYTECODE is set, as in many containers, each process that a test starts would compile these anew.
BYTECODE := -m compileall -q rpcfw codegen examples

BIN := .venv/bin
# A contributor's tools, and the core as its source is now.
READY := .venv/.core
CORE := $(wildcard rpcfw/_core/speedups/*.[ch])
# Demos need rpcfw alone, a tenth of the size of a contributor's tools.
INSTALLED := $(if $(wildcard .venv/.ready),$(READY),.venv/.installed)
FOR_SHOP := $(if $(wildcard .venv/.ready),$(READY),.venv/.for-shop)

# Keeps pyright from checking for updates.
export PYRIGHT_PYTHON_IGNORE_WARNINGS := 1
export PIP_DISABLE_PIP_VERSION_CHECK := 1

.PHONY: help demo shop test test-slow test-stalled servers check fuzz fuzz-core sim sim-cluster sim-consensus sim-paxos sim-replication sim-transactions faults-cluster faults-registries faults-transactions bench test-all-pythons pythons build clean
.PHONY: check-style check-format check-mypy check-pyright check-layers check-generated

help: ## list these targets
	@echo "rpcfw: make TARGET"
	@echo
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo "  PYTHON=$(PYTHON) makes .venv at the first use (another one: make clean, then make TARGET PYTHON=python3.12)"

# ---------------------------------------------------------------------------------------------- the venv

# $(call make-venv,PYTHON,FOLDER,WHAT): check the Python, make a venv in the folder if there is none, and install into it.
define make-venv
	@version=$$($(1) -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null) || { \
	    echo "'$(1)' does not run here. Install Python 3.11 or later (Debian: apt-get install python3 python3-venv)," >&2; \
	    echo "or name one: make PYTHON=/path/to/python3.12 ..." >&2; exit 1; }; \
	echo "[1/3] checking $(1): Python $$version"; \
	$(1) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
	    echo "Python $$version is too old: rpcfw needs 3.11 or later. Name another: make PYTHON=python3.12 ..." >&2; exit 1; }; \
	if ! $(1) -c 'import ensurepip, venv' 2>/dev/null; then \
	    if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
	        echo "      it has no venv module: apt-get install python$$version-venv"; \
	        apt-get update -qq </dev/null; \
	        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq python$$version-venv </dev/null >/dev/null; \
	    else \
	        echo "Python $$version has no venv module. As root: apt-get install python$$version-venv" >&2; exit 1; \
	    fi; \
	fi
	@if $(2)/bin/python -m pip --version >/dev/null 2>&1; then echo "[2/3] $(2) exists"; \
	else echo "[2/3] creating $(2) ..."; $(1) -m venv --clear $(2); fi
	@echo "[3/3] installing $(if $(findstring dev,$(3)),rpcfw and a contributor's tools,rpcfw) into $(2) ..."
	@$(2)/bin/python -m pip install --quiet --no-input --editable '$(3)'
	@touch $@
endef

.venv/.ready: pyproject.toml
	$(call make-venv,$(PYTHON),.venv,.[dev])

# An editable installation compiles the core once; a pull may bring a newer one.
.PRECIOUS: %/.ready
%/.core: %/.ready $(CORE)
	@.ci/build-core.sh $(@D)/bin/python
	@touch $@

.venv/.installed: pyproject.toml $(CORE)
	$(call make-venv,$(PYTHON),.venv,.)

.venv/.for-shop: pyproject.toml $(CORE)
	$(call make-venv,$(PYTHON),.venv,.[shop])

# ------------------------------------------------------------------------------------- tests and demos

demo: $(INSTALLED) ## search servers in a registry: balanced, stopped, restarted and killed, while all calls of a client succeed
	@$(BIN)/python -m examples.search.demo $(ARGS)

shop: $(FOR_SHOP) ## a shop of three services with a website, and a tour of it with failures (ARGS=--stay keeps it running)
	@$(BIN)/python -m examples.shop $(ARGS)

test: $(READY) servers ## the test suite, in TESTERS=2 processes (ARGS='-k breaker' selects tests)
	@$(BIN)/python $(BYTECODE)
	@$(BIN)/python -m pytest $(PARALLEL) $(ARGS)

test-slow: $(READY) servers ## the tests that `make test` leaves out: long simulations, further seeds, floods, whole demos
	@$(BIN)/python $(BYTECODE)
	@$(BIN)/python -m pytest -m slow $(PARALLEL) $(ARGS)

test-stalled: $(READY) servers ## all tests, while their processes are paused at random, as on a busy host
	@$(BIN)/python $(BYTECODE)
	@$(BIN)/python tests/stalls.py -- $(BIN)/python -m pytest -m 'slow or not slow' -n 4 --dist worksteal $(ARGS)

servers: ## etcd, redis, dnsmasq, prometheus, PostgreSQL and MariaDB for the tests, which start them
	@.ci/servers.sh

check: check-style check-format check-mypy check-pyright check-layers check-generated ## style, types, layers, generated code
	@echo "check: all clean"

check-style: $(READY)
	@echo "[1/6] ruff check"
	@$(BIN)/ruff check --quiet --output-format concise .

check-format: $(READY)
	@echo "[2/6] ruff format --check"
	@$(BIN)/ruff format --quiet --check --output-format concise . || { echo "Fix it: $(BIN)/ruff format ." >&2; exit 1; }

check-mypy: $(READY)
	@echo "[3/6] mypy --strict"
	@$(BIN)/mypy

check-pyright: $(READY)
	@echo "[4/6] pyright"
	@$(BIN)/pyright

check-layers: $(READY)
	@echo "[5/6] lint-imports (the layers of docs/architecture.md)"
	@$(BIN)/lint-imports --no-logo

check-generated: $(READY)
	@echo "[6/6] rpcfw gen --check (the demo's stubs are what its contract generates)"
	@$(BIN)/rpcfw gen examples.search.contract -o examples/search/stubs --check

fuzz: $(READY) ## N mutated frames through the server's parser (N=1000000)
	@$(BIN)/python tests/fuzz/frames.py --frames $(N) $(ARGS)

fuzz-core: $(READY) ## N mutated frames through the compiled core, built with AddressSanitizer, then again to find leaks; needs gcc
	@.ci/fuzz-core.sh $(N) $(ARGS)

SEEDS ?= 1000
JOBS ?= 2
sim: $(READY) ## calls on a simulated network with faults, with SEEDS=1000 seeds, JOBS=2 at a time
	@$(BIN)/python -m rpcfw sim run tests/sim/contract.py:scenario --seeds $(SEEDS) --jobs $(JOBS)

sim-cluster: $(READY) ## a simulated cluster under crashes, partitions, pauses and clock drift, with SEEDS=1000 seeds
	@$(BIN)/python -m rpcfw sim run tests/sim/cluster.py:scenario --seeds $(SEEDS) --jobs $(JOBS)

sim-consensus: $(READY) ## Raft under crashes, partitions, message loss and clock drift: its core with SEEDS=1000 seeds, services with a tenth
	@$(BIN)/python -m rpcfw sim run tests/sim/raft/scenario.py:scenario --seeds $(SEEDS) --jobs $(JOBS)
	@$(BIN)/python -m rpcfw sim run tests/sim/raft/stack.py:scenario --seeds $$(( ($(SEEDS) + 9) / 10 )) --jobs $(JOBS)

sim-paxos: $(READY) ## the roles of Paxos under crashes, partitions and message loss, with SEEDS=1000 seeds
	@$(BIN)/python -m rpcfw sim run tests/sim/paxos/shuffle.py:scenario --seeds $(SEEDS) --jobs $(JOBS)

sim-transactions: $(READY) ## the shop in each scheme of transactions, under faults and late calls, with SEEDS=1000 seeds for each; SCHEME=tcc selects one
	@schemes=$$($(BIN)/python -c 'from examples.transactions.shop.servers import SHOPS; print(1 if "$(SCHEME)" else len(SHOPS))'); \
	$(BIN)/python -m rpcfw sim run tests/sim/transactions/shop.py:scenario --seeds $$(( $(SEEDS) * schemes )) --jobs $(JOBS) $(ARGS)

sim-replication: $(READY) ## failovers of master and slaves, and servers that all accept writes, with SEEDS=1000 seeds
	@$(BIN)/python -m rpcfw sim run tests/sim/replication/master_slave.py:scenario --seeds $(SEEDS) --jobs $(JOBS)
	@$(BIN)/python -m rpcfw sim run tests/sim/replication/active_active.py:scenario --seeds $(SEEDS) --jobs $(JOBS)

ROUNDS ?= 20
KILLS ?= 50
faults-cluster: $(READY) ## real servers restarted (ROUNDS=20), killed (KILLS=50) and stopped under load; no call may fail or run twice
	@$(BIN)/python -m tests.faults.cluster --rounds $(ROUNDS) --kills $(KILLS) $(ARGS)

MINUTES ?= 10
.PHONY: soak sim-day
soak: $(READY) ## a registry, servers and a client under mixed load for MINUTES=10; the memory of none may grow
	@$(BIN)/python -m tests.faults.soak --minutes $(MINUTES)

sim-day: $(READY) ## a simulated cluster under calls, heartbeats and faults for 24 hours, which takes minutes; its memory may not grow
	@$(BIN)/python -m tests.sim.day

faults-transactions: $(READY) ## the shop's servers killed at each of their crash points while customers buy; no money may be lost
	@$(BIN)/python -m tests.faults.transactions --rounds $(if $(filter 20,$(ROUNDS)),3,$(ROUNDS)) $(ARGS)

.PHONY: demo-transactions bench-transactions
demo-transactions: $(READY) ## the shop in each scheme of transactions, with servers killed and a reply lost, and the cost of each scheme
	@$(BIN)/python -m examples.transactions.demo $(ARGS)

bench-transactions: $(READY) ## the cost of each scheme alone, measured for 5 s each
	@$(BIN)/python -m examples.transactions.demo --bench --seconds 5 $(ARGS)

FAILOVERS ?= 100
.PHONY: faults-coordinators
faults-coordinators: $(READY) ## three transaction coordinators, whose leader is killed or stopped FAILOVERS=100 times; no decision may change
	@$(BIN)/python -m tests.faults.coordinators --failovers $(FAILOVERS) $(ARGS)

faults-registries: $(READY) servers ## registries killed and started again (ROUNDS=3) under load; no call may fail
	@$(BIN)/python -m tests.faults.registries --rounds $(if $(filter 20,$(ROUNDS)),3,$(ROUNDS)) $(ARGS)

NODES ?= 3
HISTORY ?=
.PHONY: demo-consensus faults-consensus elections
demo-consensus: $(READY) ## a replicated store of NODES=3 processes: its leader killed and cut off, its servers changed; no write lost
	@$(BIN)/python -m examples.consensus.demo --nodes $(NODES) $(ARGS)

faults-consensus: $(READY) ## its servers killed, stopped and cut off at random (ROUNDS=50), then all killed; HISTORY=out.jsonl saves what clients saw
	@$(BIN)/python -m tests.faults.consensus --rounds $(if $(filter file,$(origin ROUNDS)),50,$(ROUNDS)) $(if $(HISTORY),--history $(HISTORY)) $(ARGS)

elections: $(READY) ## its leader killed KILLS=50 times: the time until the next write; and the number of calls in an idle second
	@$(BIN)/python -m tests.faults.elections --kills $(KILLS) $(ARGS)

BENCHED := .venv/.bench-ready
RESULTS ?= benchmarks/results/$(if $(QUICK),quick,latest).json
PEERS = import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["bench"], sep="\n")
$(BENCHED): .venv/.ready
	@echo "installing the other frameworks into .venv (a minute or two) ..."
	@$(BIN)/python -m pip install --quiet --no-input --editable '.[dev,bench]' || { \
	    echo "not all of them can be installed here; trying one by one ..."; \
	    $(BIN)/python -c '$(PEERS)' | while read -r package; do \
	        $(BIN)/python -m pip install --quiet --no-input "$$package" </dev/null || echo "continuing without $$package"; \
	    done; }
	@touch $@

bench: $(BENCHED) $(READY) ## rpcfw, other frameworks and the machine's limits in one run of 10 minutes (QUICK=1: under 2; COMPARE=old.json; ARGS)
	@.ci/servers.sh benchmark || echo "continuing without them; the report names what is missing"
	@$(BIN)/python -m benchmarks --json $(RESULTS) $(if $(QUICK),--quick) $(if $(COMPARE),--compare $(COMPARE)) $(ARGS)

.PHONY: bench-consensus
bench-consensus: $(BENCHED) $(READY) ## replicated writes per second with rpcfw.raft and with PySyncObj, in one run of 2 minutes
	@$(BIN)/python -m benchmarks.consensus $(ARGS)

# -------------------------------------------------------------------------------------------- releases

# $(call find-python,3.12): the newest 3.12 of pyenv, or python3.12 on the PATH if it runs; empty if there is neither.
find-python = $(shell for python in $$(ls -d $${PYENV_ROOT:-$$HOME/.pyenv}/versions/$(1).*/bin/python 2>/dev/null | sort -rV) python$(1); \
    do if $$python -c '' 2>/dev/null; then echo $$python; break; fi; done)

pythons: ## the Pythons that test-all-pythons would use
	@$(foreach v,$(PYTHONS),python=$(call find-python,$(v)); \
	    if [ -z "$$python" ]; then missing="$${missing:-} $(v)"; else printf '  %-6s %s\n' $(v) $$python; fi;) \
	for v in $${missing:-}; do \
	    echo "Python $$v is not installed: pyenv install $$v (or apt-get install python$$v python$$v-venv)," >&2; \
	done; \
	[ -z "$${missing:-}" ] || { echo "or skip it: make test-all-pythons PYTHONS='3.11 ...'" >&2; exit 1; }

.venv-%/.ready: pyproject.toml
	$(call make-venv,$(call find-python,$*),.venv-$*,.[dev])

test-all-pythons: pythons servers $(foreach v,$(PYTHONS),.venv-$(v)/.core) ## the test suite on each of PYTHONS, without the slow tests
	@mkdir -p build; failed=0; summary=; \
	for v in $(PYTHONS); do \
	    printf '\nPython %s\n' $$v; start=$$SECONDS; result=ok; \
	    .venv-$$v/bin/python $(BYTECODE); \
	    .venv-$$v/bin/python -m pytest $(PARALLEL) $(ARGS) 2>&1 | tee build/test-$$v.log || { result=FAILED; failed=1; }; \
	    closing=$$(tail -n 1 build/test-$$v.log | sed 's/^=* *//; s/ *=*$$//'); \
	    summary+=$$(printf '  %-8s %-7s %5d s   %s' $$v $$result $$((SECONDS - start)) "$$closing")$$'\n'; \
	done; \
	printf '\n  %-8s %-7s %7s   %s\n%s' Python result time 'pytest said' "$$summary"; \
	exit $$failed

build: $(READY) ## the source archive and two wheels in dist/: one with the compiled core for this Python, one for any Python
	@rm -rf dist
	@{ $(BIN)/python -m build --outdir dist . && RPCFW_CORE=plain $(BIN)/python -m build --wheel --outdir dist .; } >build.log 2>&1 || { cat build.log >&2; rm -f build.log; exit 1; }
	@rm -f build.log; ls -l dist | awk 'NR > 1 { printf "  %8d bytes  dist/%s\n", $$5, $$9 }'

clean: ## remove the venvs and all generated files
	rm -rf .venv .venv-* build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache .grimp_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
