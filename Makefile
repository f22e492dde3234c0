# All commands for people and CI. Each installs what it needs, by the rules in requirements/install.mk.
#   make install         install the package into .venv, with a Python that Ray supports
#   make demo            start a cluster, run functions and a DAG, stop it
#   make check           check style, types, generated code and documentation
#   make test-quick      run the tests that need no process, without the long searches
#   make test            run test-local, and the tests that are marked neither `slow` nor `nightly`
#                        (MARKS=slow runs the tests with that mark instead; ARGS="tests/core -k name" goes to pytest)
#   make test-threads    run the main black-box tests on a local group, whose actors are threads
#   make nightly         run all that .ci/run leaves out
#
# Tests with Python 3.11 and the lowest dependencies:
#   make test-local      run the tests of Ray's own local mode
#   make test-stores     run the functions and jobs in the stores of all releases
#   make test-lowest     run the version-sensitive tests (QUICK=1: only those that `make test` runs, too)
#
# Tests that need another environment:
#   make test-cluster    run `ray up` on simulated machines, and reboot them (QUICK=1 for a subset)
#   make test-deploy     run the commands of the deployment files in simulated containers
#   make test-metrics    run the tests of metrics and `ray list`, with ray[default]
#   make test-latest     run the version-sensitive tests on the wheel, with the newest dependencies
#                        (LATEST_PYTHON=3.12 for another Python; UNBOUNDED=1: beyond our upper bounds)
#   make test-released   run the black-box tests and examples of the last release on this code
#
# Searches and measurements:
#   make faults          kill processes and fill the memory for SECONDS=120, and simulate SEEDS=1000 groups starting at SEED=1
#   make fuzz            send random messages to every kind of port, for SECONDS=60 each
#   make bench           run the benchmarks (ARGS=--quick for the main rows)
#   make bench-released  fail if a main benchmark is slower than in the last release, and report the ratios to loky
#
# Files:
#   make docs            build the documentation: build/site/index.html
#   make build           build the wheel and the sdist in dist/, check them, and run the demo from each
#   make lock            write the newest versions that pyproject.toml allows into requirements/
#   make proto           generate the modules of ray_sched/wire
#   make reference       generate the tables of options, settings, commands, metrics and errors in docs/
#   make page            build the web page from web/ (needs Node.js 26)
#   make prepare         install the environments of CI in advance
#   make clean           remove everything that these commands created

include requirements/install.mk

.DEFAULT_GOAL := check
.PHONY: install demo check test test-quick nightly test-local test-threads test-metrics test-deploy test-cluster test-lowest \
	test-latest test-stores test-released faults fuzz bench bench-released docs build lock proto reference page prepare clean

install: $(VENV)/.installed
	@echo "To use it, run: source $(abspath $(BIN))/activate"

demo: $(VENV)/.installed
	$(BIN)/python examples/demo.py

# --- Checks ---

# Code that uses the public types.
FOR_USERS := examples tests/client/check_types.py

PROTOS := $(wildcard proto/ray_sched/wire/*.proto)
PROTOC := $(BIN)/protoc -Iproto
GENERATED := build/proto
PAGE := ray_sched/web/static

# The types that mypy infers can depend on the order of a set.
check: export PYTHONHASHSEED := 0
check: $(VENV)/.installed-dev docs
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/mypy --exclude examples/shop/ $(FOR_USERS)
	$(BIN)/basedpyright
	rm -rf $(GENERATED) && mkdir -p $(GENERATED)
	$(PROTOC) --python_out=$(GENERATED) --pyi_out=$(GENERATED) $(PROTOS)
	@set -e; for file in $$(cd $(GENERATED) && find * -type f) ray_sched/wire/*_pb2.py*; do \
		cmp $$file $(GENERATED)/$$file || { echo "$$file is not what the generator gives: make proto"; exit 1; }; \
	done; echo "The generated code is what the generator gives."
	@if command -v npm > /dev/null; then \
		$(MAKE) --no-print-directory page PAGE=build/page && \
		diff --recursive --brief build/page $(PAGE) || { echo "The web page is not what web/ gives: make page"; exit 1; }; \
	fi

# --- Tests ---

# Many tests wait for other processes, so two cores have time for three at once.
JOBS ?= 3

# pytest would import and rewrite all packages that bring a plugin, which takes seconds.
PLUGINS := --disable-plugin-autoload -p xdist -p timeout -p hypothesispytest
# If a shared group breaks, each of its tests waits for a time limit. So the run ends after ten failures.
PARALLEL := $(PLUGINS) -n $(JOBS) --maxfail=10 --durations=25
FAST := not slow and not nightly

# Tests with a target of their own.
METRICS_TESTS := tests/cluster/test_metrics_publisher.py tests/nodes/test_tour.py
DEPLOY_TESTS := tests/deploy/played
CLUSTER_TESTS := tests/deploy/cluster

# They run alone, because timers add to each call on an overloaded machine.
BUDGET_TESTS := tests/actors/test_call_budget.py

test: $(VENV)/.installed-dev $(PACKAGES)/.installed $(if $(MARKS)$(ARGS),,test-local)
ifdef ARGS
	$(BIN)/python -m pytest $(ARGS)
else
	$(BIN)/python -m pytest $(PARALLEL) -m "$(or $(MARKS),$(FAST))" \
		$(addprefix --ignore=,$(METRICS_TESTS) $(DEPLOY_TESTS) $(CLUSTER_TESTS) $(BUDGET_TESTS))
	$(BIN)/python -m pytest -q $(PLUGINS) $(BUDGET_TESTS)
endif

QUICK_TESTS := $(addprefix tests/,core scenarios journal serialization runtime observe basics test_errors.py)

test-quick: $(VENV)/.installed-dev
	$(BIN)/python -m pytest -q $(PLUGINS) -n 2 -m "$(FAST) and not heavy" $(QUICK_TESTS)

# The seeds differ from day to day. A failure prints its seed. The instructions for AWS require Python 3.12.
nightly: export SEED ?= $(shell date +%y%j)000
nightly:
	$(MAKE) --no-print-directory --keep-going MARKS=nightly LATEST_PYTHON=3.12 \
		test test-released test-lowest test-latest test-metrics test-deploy test-cluster faults fuzz

LOCAL_TESTS := tests/local_mode tests/core/scheduling/test_dispatch.py tests/core/pins/test_pinning.py tests/core/catalog/test_updates.py
IN_BOTH_MODES := $(addprefix tests/system/test_,$(addsuffix .py,api work generators batches shared_values cloudburst_api))

# Ray 2.53 leaves files open.
LOWEST_PYTEST := $(LOWEST_VENV)/bin/python -m pytest -W ignore::ResourceWarning

test-local: $(LOWEST_VENV)/.installed
	$(LOWEST_PYTEST) -q $(PLUGINS) $(LOCAL_TESTS)

test-threads: $(VENV)/.installed-dev
	LOCAL_GROUP=1 $(BIN)/python -m pytest -q $(PLUGINS) -m "not nightly" $(IN_BOTH_MODES)

test-stores: $(LOWEST_VENV)/.installed $(FOR_STORES)/.installed
	PYTHONPATH=$(abspath $(FOR_STORES)) $(LOWEST_PYTEST) -q $(PLUGINS) tests/released/test_stores.py $(ARGS)

test-metrics: $(METRICS_VENV)/.installed
	$(METRICS_VENV)/bin/python -m pytest -q $(PLUGINS) $(METRICS_TESTS)

test-deploy: $(VENV)/.installed-dev $(LOWEST_VENV)/.installed
	$(BIN)/python -m pytest $(PLUGINS) --timeout=1200 $(DEPLOY_TESTS) $(ARGS)

test-cluster: $(VENV)/.installed-dev $(FOR_MACHINES) $(if $(QUICK),,$(FOR_KUBERNETES))
	$(BIN)/python -m pytest $(PLUGINS) --timeout=1200 -m "$(if $(QUICK),not nightly)" $(CLUSTER_TESTS) $(ARGS)

# What depends on the version of Python or of a library: pickles, captured code, the executor, the web server,
# thread counts, spans, autoscalers, Django, Dask and joblib. The programs share one real group.
VERSION_TESTS := tests/serialization tests/code tests/releases tests/runtime/test_served.py \
	tests/executor/run tests/executor/code tests/web \
	tests/client/test_versions.py tests/core/jobs tests/kvs/test_client.py tests/cli/test_arguments.py \
	$(addprefix tests/executor/,$(addsuffix .py,test_spans process/test_call_settings process/test_thread_settings)) \
	tests/deploy/test_autoscaler.py \
	$(addprefix tests/wire/test_,$(addsuffix .py,channels local_channels ports vectors))
VERSION_PROGRAMS := \
	$(addprefix tests/programs/test_,$(addsuffix .py,kinds_of_code modules scripts dask joblib frameworks pytest_plugin))

# $(call test-versions,PYTEST)
define test-versions
	$(1) $(PARALLEL) $(or $(ARGS),-m "$(if $(QUICK),$(FAST),not nightly)" $(VERSION_TESTS))
	$(if $(QUICK)$(ARGS),,$(1) $(PLUGINS) $(VERSION_PROGRAMS))
endef

test-lowest: $(LOWEST_VENV)/.installed
	$(call test-versions,$(LOWEST_PYTEST))

# Print the names of a list of requirements, without their versions.
NAMES := sed -n 's/==.*//p'

# The tests run in a folder without the package's source, so that they use the wheel.
LATEST_WORK := $(LATEST_VENV)/work

# No lock file: this environment is what a user gets today.
test-latest: export RAY_SCHED_ANY_RAY := $(UNBOUNDED)
test-latest: $(WHEEL)/.built | $(LATEST_VENV)/bin/python
	$(call upgrade,$(LATEST_VENV),"$$(echo $(WHEEL)/*.whl)[version-tests]" "fastapi<1" "sqlalchemy<3")
ifdef UNBOUNDED
	$(call upgrade,$(LATEST_VENV),$$($(call pip,$(LATEST_VENV),freeze) | $(NAMES)))
endif
	$(call pip,$(LATEST_VENV),freeze) | xargs
	$(call pip,$(LATEST_VENV),install --quiet --force-reinstall --no-deps --no-index $(WHEEL)/*.whl)
	rm -rf $(LATEST_WORK) && mkdir $(LATEST_WORK)
	cp -r tests benchmarks docs examples requirements deploy cluster.yaml pyproject.toml $(LATEST_WORK)
	$(call test-versions,cd $(LATEST_WORK) && ../bin/python -m pytest -W ignore::ResourceWarning)

test-released: $(VENV)/.installed-dev $(PACKAGES)/.installed
	$(BIN)/python -m tests.released $(if $(RELEASE),--release $(RELEASE)) $(PLUGINS) -n $(JOBS) $(ARGS)

# --- Searches and measurements ---

faults: export SECONDS ?= 120
faults: export SEED ?= 1
faults: export SEEDS ?= 1000
faults: $(VENV)/.installed-dev
	$(BIN)/python -m pytest tests/faults tests/guarantees --log-cli-level=INFO $(ARGS)

fuzz: $(VENV)/.installed-dev
	FUZZ_SECONDS=$(or $(SECONDS),60) FUZZ_SEED=$(or $(SEED),1000) $(BIN)/python -m pytest tests/fuzz $(ARGS)

bench: $(VENV)/.installed-dev
	$(BIN)/python -m benchmarks $(ARGS)

bench-released: $(VENV)/.installed-dev $(PACKAGES)/.installed
	$(BIN)/python -m benchmarks.released.commits $(ARGS)

# --- Files ---

# Dead links, missing anchors and unknown names end it with an error. The site has no pages above docs/.
docs: $(VENV)/.installed-docs
	! grep -n '](\.\./' docs/*.md
	! grep -n '](\.\./\.\./' docs/guides/*.md
	$(BIN)/python docs/generate.py --check
	$(BIN)/zensical build --strict --clean

# $(call run-demo-from,NAME,PACKAGE) installs a package with the locked dependencies into the new environment build/NAME.
# The demo runs in another folder, so that ray_sched is not imported from here.
define run-demo-from
	rm -rf build/$(1)
	$(MAKE) --no-print-directory build/$(1)/bin/python
	$(call install,build/$(1),run)
	build/$(1)/bin/python -m pip install --quiet --no-deps --no-index --no-build-isolation --no-cache-dir $(2)
	cd build && $(1)/bin/ray-sched --version && $(1)/bin/python ../examples/demo.py
endef

# The wheel is built from the sdist, with the locked build tools.
build: $(VENV)/.installed-dev
	rm -rf dist
	$(BIN)/uv build --quiet --no-build-isolation --python $(BIN)/python
	$(BIN)/twine check --strict dist/*
	$(call run-demo-from,wheel,dist/*.whl)
	$(call run-demo-from,sdist,dist/*.tar.gz)
	@ls -l dist

# Each file has all packages that its environment needs, with the build tools, for all supported versions of Python.
lock: $(VENV)/.installed-dev
	$(call compile,cluster,--extra cluster)
	$(call compile,dev,--constraint requirements/cluster.txt --extra dev)
	$(call compile,run,--constraint requirements/dev.txt)
	$(call compile,docs,--constraint requirements/dev.txt --extra docs)
	$(call compile,packages,--constraint requirements/dev.txt,h5netcdf h5py mpmath pandas tables xarray zarr)
	$(call compile,lowest,--resolution lowest-direct --extra version-tests)

# $(call compile,LOCK,OPTIONS,PACKAGES): without packages, those of pyproject.toml and the build tools.
compile = printf '%s\n' $(or $(3),'setuptools>=77') | $(UV_COMPILE) $(2) --output-file requirements/$(1).txt $(if $(3),,pyproject.toml) -
UV_COMPILE = $(BIN)/uv pip compile --quiet --upgrade --universal --python-version $(LOWEST_PYTHON) --generate-hashes \
	--no-emit-index-url --no-annotate --custom-compile-command "make lock"

proto: $(VENV)/.installed-dev
	$(PROTOC) --python_out=. --pyi_out=. $(PROTOS)

reference: $(VENV)/.installed
	$(BIN)/python docs/generate.py

page: web/node_modules/.package-lock.json
	OUT=../$(PAGE) npm --prefix web run --silent build

prepare: $(VENV)/.installed-dev $(VENV)/.installed-docs $(PACKAGES)/.installed $(LOWEST_VENV)/.installed $(FOR_PAGE) $(FOR_MACHINES)

clean:
	rm -rf .cache .venv .venv-* web/node_modules build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
