# Commands for contributors. They need make and Python 3.14 or later. `make help` lists them, grouped by "##@".
# Keep each recipe to one line that works with GNU make 3.81 and /bin/sh, and put logic in a script in .ci/.

PINNED_PYTHON := python$(shell cat .python-version)
PYTHON ?= $(shell $(PINNED_PYTHON) -c "" 2>/dev/null && echo $(PINNED_PYTHON) || echo python3)
PYTHONS ?= 3.14 3.15
TESTERS ?= 2
NODES ?= 3

BIN := .venv/bin
PARALLEL = -n $(TESTERS) --dist worksteal
PYTEST = $(BIN)/python -m pytest $(PARALLEL)

export PYRIGHT_PYTHON_IGNORE_WARNINGS := 1
export PIP_DISABLE_PIP_VERSION_CHECK := 1

.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help demo shop documents conduit test test-slow test-integration test-peers test-long test-stalled test-windows test-lowest test-newest test-newest-servers test-all-pythons pythons servers peers check docs build clean compare

##@ Start here
demo: env-http ## search servers are stopped, restarted and killed while every call succeeds (ARGS=--stay keeps the console up)
	@$(BIN)/python -m examples.search.demo $(ARGS)
bench-transports: env-bench-transports ## compare TCP, Unix sockets, TLS, HTTP, gRPC and UDP in about a minute (ARGS=--help lists the options)
	@$(BIN)/python -m benchmarks.transports $(ARGS)
test: env-test ## the fast tests, in TESTERS=2 processes (ARGS=PATH or ARGS='-k breaker' runs those tests, including slow ones)
	@$(PYTEST) -p tests.named_tests -m 'not (scenarios or slow or long or integration)' $(ARGS)
docs: env-docs ## the manual as a site in build/site (ARGS=serve shows it in a browser)
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs $(or $(ARGS),build) --strict
help: ## list the targets
	@awk -F ':.*## ' '/^##@ / { printf "\n%s\n", substr($$0, 5) } /^[a-z-]+:.*## / { printf "  %-20s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

##@ More demos
demo-consensus: env-test ## a replicated store (NODES=3) whose leader is killed and partitioned
	@$(BIN)/python -m examples.consensus.demo --nodes $(NODES) $(ARGS)
demo-transactions: env-test ## the shop in each transaction scheme, with killed servers and a lost reply
	@$(BIN)/python -m examples.transactions.demo $(ARGS)
shop: env-shop ## a shop with three services and a web application (ARGS=--stay keeps it running)
	@$(BIN)/python -m examples.shop $(ARGS)
documents: env-documents ## a document store with SQLAlchemy and a model (ARGS='--database URL' selects PostgreSQL)
	@$(BIN)/python -m examples.documents $(ARGS)
conduit: env-conduit ## serve the RealWorld API over REST, gRPC and the native protocol (ARGS go to `rpcfw run`)
	@$(BIN)/rpcfw run examples.conduit.server:create $(or $(ARGS),--listen 127.0.0.1:7000)

##@ More tests
test-slow: env-test ## tests that take seconds: failure scenarios, processes, the command line, the manual
	@$(PYTEST) -m '(scenarios or slow) and not long and not integration' $(ARGS)
test-integration: servers env-integration ## tests that need real servers, other programs or the type checkers
	@$(PYTEST) -m 'integration and not long and not peers' $(ARGS)
test-peers: peers env-integration ## calls to and from Dubbo for Java and Kratos (Linux; needs Maven, a JDK and Go)
	@$(PYTEST) -m peers tests/peers $(ARGS)
test-long: servers env-integration ## long simulations, further seeds and the largest requests; without ARGS, also a sample of each sim-* and faults-* target
	@$(PYTEST) -m long $(or $(ARGS),&& sh .ci/long-runs.sh)
test-stalled: servers env-integration ## all tests except the peers', with their processes paused at random (Linux)
	@$(BIN)/python tests/stalls.py -- $(BIN)/python -m pytest -m 'not peers' -n 4 --dist worksteal $(ARGS)
test-windows: env-grpc ## Windows Python under Wine (ARGS=--short runs a sample; other ARGS go to pytest)
	@$(BIN)/python .ci/windows.py $(ARGS)
test-lowest: ## the fast tests with the lowest declared version of each dependency
	@$(PYTHON) .ci/lowest.py $(PARALLEL) $(ARGS)
test-newest: ## the fast tests with the newest pydantic and msgspec, including pre-releases
	@$(PYTHON) .ci/newest.py $(PARALLEL) $(ARGS)
test-newest-servers: servers env-integration ## the integration tests of etcd, ZooKeeper, Redis, Valkey, PostgreSQL and nginx, on current versions
	@$(BIN)/python .ci/newest_servers.py $(PARALLEL) $(ARGS)
test-all-pythons: ## the fast tests on each version in PYTHONS
	@$(PYTHON) .ci/pythons.py $(PYTHONS) -- $(PARALLEL) $(ARGS)
pythons: ## show the interpreters that test-all-pythons uses
	@$(PYTHON) .ci/pythons.py $(PYTHONS)
servers: ## install the programs that test-integration needs (Debian packages only as root)
	@$(PYTHON) .ci/programs.py tests
peers: ## build the Java and Go programs that test-peers needs
	@$(PYTHON) .ci/peers.py

##@ Checks and packaging
check: check-style check-format check-mypy check-pyright check-layers check-generated ## style, types, layers and generated code
check-style: env-check
	$(BIN)/ruff check --quiet --output-format concise .
check-format: env-check
	$(BIN)/ruff format --quiet --check --output-format concise .
check-mypy: env-check
	$(BIN)/mypy
check-pyright: env-check
	$(BIN)/pyright
check-layers: env-check
	$(BIN)/lint-imports --no-logo
check-generated: env-check
	$(BIN)/rpcfw gen examples.search.contract -o examples/search/stubs --check

build: env-check ## the sdist, a wheel with the compiled core and a pure-Python wheel, in dist/
	@$(BIN)/python .ci/distributions.py
clean: ## remove the virtual environments and generated files
	rm -rf .venv .venv-* build dist .*_cache .hypothesis && find . -name __pycache__ -type d -prune -exec rm -rf {} +

# env-EXTRA creates .venv, installs that extra of pyproject.toml and rebuilds the core, each only if needed.
env-%:
	@$(PYTHON) .ci/environment.py $*

include .ci/runs.mk
