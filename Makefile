# Everything a developer needs, in one place. Works with GNU make 3.81. `make help` explains the targets.
# PYTHON=/path/to/python chooses the interpreter; otherwise the first Python from 3.11 to 3.14 that can make a
# virtual environment is taken. The environment lives in .venv and is made again when pyproject.toml changes.

.DEFAULT_GOAL := help
SHELL := /bin/sh
PY := .venv/bin/python
# What runs Elanus is soon installed; what tests it brings whole servers and takes longer.
READY := .venv/.ready-kernels
READY_DEV := .venv/.ready-dev
# The same environment once more, with the newest pymilvus.
READY_NEWEST := .venv/.ready-newest
NEWEST := .venv/newest/bin/python
# Compiled modules are kept whatever the caller's habits: without them every start compiles everything again.
unexport PYTHONDONTWRITEBYTECODE
WORDS ?=
ARGS ?=
SEED ?= 1
SHAPE ?= cluster
# How workers share the tests: `pytest_collection_modifyitems` in tests/conftest.py.
WORKERS := -n auto --dist loadgroup --no-loadscope-reorder
# A thousand runs of the simulator.
SEEDS := tests/testing/sim/test_seeds.py

.PHONY: help setup demo serve test properties test-newest test-cluster test-brokers test-drills test-timed test-beside test-waiting test-alone test-seeds test-package check ci bench sim sim-hunt clean lint types

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' Makefile
	@echo
	@echo "  Variables: PYTHON=... (interpreter)  WORDS=\"...\" (your own search, make demo)  ARGS=\"...\" (make serve, make bench)  PART=filters (make bench: filters beside DuckDB and pyarrow)"

setup: $(READY_DEV) ## Make .venv and install Elanus into it, once

.venv/.ready-%: pyproject.toml tools/setup.sh
	@PYTHON="$(PYTHON)" sh tools/setup.sh $*

$(READY_NEWEST): $(READY_DEV) tools/newest_client.py
	@$(PY) tools/newest_client.py
	@touch $@

demo: $(READY) ## Start a server, load real data, search it, show the answers
	@$(PY) -m elanus demo $(if $(WORDS),"$(WORDS)")

serve: $(READY) ## Run a server on 127.0.0.1:19530 with its data in ./elanus-data
	@$(PY) -m elanus serve $(ARGS)

lint: $(READY_DEV)
	@$(PY) -m ruff format --check .
	@$(PY) -m ruff check .

types: $(READY_DEV)
	@$(PY) -m mypy

check: lint types ## Format, lint, strict types, import order, fast tests: a minute or two
	@$(PY) -m pytest $(WORKERS) -m "not slow and not extended"

test: $(READY_DEV) ## All tests that need neither root nor installed packages: six minutes on two cores
	@$(PY) -m pytest $(WORKERS) --durations=10 -m "not extended"

properties: $(READY_DEV) ## Look for new examples that break a property; ordinary runs play the same ones each time
	@HYPOTHESIS_PROFILE=hunt $(PY) -m pytest -n auto -m "hypothesis and not extended" $(ARGS)

ci: lint types test-drills test-timed test-beside test-newest ## What `make test` leaves out: checks, drills, bare machine, wheel: half an hour

test-drills: $(READY_DEV)
	@CI=1 $(PY) -m pytest $(WORKERS) --durations=10 -m "extended and not alone and not timed" --ignore $(SEEDS)

test-timed: $(READY_DEV)
	@CI=1 $(PY) -m pytest -m "extended and timed"

# The simulator's seeds take what is left of the cores by tests that wait for most of their time.
test-beside: $(READY_DEV)
	@$(MAKE) -j 2 test-waiting test-seeds

test-waiting: $(READY_DEV)
	@$(MAKE) -j 1 test-alone test-brokers test-package

# What other tests beside it disturb.
test-alone: $(READY_DEV)
	@CI=1 $(PY) -m pytest --durations=10 -m "extended and alone"

test-seeds: $(READY_DEV)
	@CI=1 $(PY) -m pytest $(SEEDS)

# Both wait for downloads most of the time.
test-package: $(READY_DEV)
	@sh tools/check_bare_root.sh & bare=$$!; $(PY) tools/check_wheel.py; wheel=$$?; wait $$bare && exit $$wheel

test-newest: $(READY_NEWEST) ## Client-facing tests with the newest pymilvus, in the server, in the client and in both; part of `make ci`
	@ELANUS_OTHER_CLIENT=$(NEWEST) $(PY) -m pytest $(WORKERS) -m "not extended" tests/clients
	@ELANUS_OTHER_CLIENT=$(PY) $(NEWEST) -m pytest $(WORKERS) -m "not extended" tests/clients tests/wire tests/bad_input tests/reads tests/access/test_gate_table.py

test-cluster: $(READY_DEV) ## A real cluster on this machine, killed and cut in every way: under 25 minutes; part of `make ci` (LOG=kafka or LOG=pulsar: with its log there, which fails too)
	@sh tools/cluster_services.sh
	@CI=1 TEST_LOG=$(LOG) $(PY) -m pytest -s tests/cluster$(if $(LOG),/test_faults.py)

test-brokers: $(READY_DEV) ## The log, and a short drill of a cluster, on a real Kafka and a real Pulsar, started for it; needs Java 17 and Maven; part of `make ci`
	@sh tools/cluster_services.sh
	@CI=1 $(PY) tools/test_brokers.py

bench: $(READY_DEV) ## Compare speed, recall and memory with Milvus, PostgreSQL, Weaviate and others
	@$(PY) -m bench$(if $(PART),.$(PART)) $(ARGS)

sim: $(READY_DEV) ## Replay one simulated run with its timeline: make sim SEED=7 (SHAPE=standalone for one process)
	@$(PY) -m elanus.testing.sim --shape $(SHAPE) replay $(SEED) $(ARGS)

sim-hunt: $(READY_DEV) ## Look for a simulated run that loses something, until stopped; make it small; print a test
	@$(PY) -m elanus.testing.sim --shape $(SHAPE) hunt $(ARGS)

clean: ## Remove everything that make made
	rm -rf .venv .demo .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist
	find src tests tools -name __pycache__ -type d -prune -exec rm -rf {} +
