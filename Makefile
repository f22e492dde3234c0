# All commands for people and CI. Each installs what it needs.
#   make demo          start a cluster, run functions and a DAG, stop it
#   make check         check style, types, generated code and documentation
#   make docs          build the documentation: build/site/index.html
#   make test-unit     run the tests that need no group, in about a minute
#   make test          run the tests that are not marked `slow`, and test-local (ARGS="-k name" selects tests, slow or not)
#   make test-slow     run the tests that are marked `slow`, and test-metrics (`make test SLOW=1` includes the former)
#   make test-local    run the black-box tests on a local group, and the tests of Ray's own local mode with Ray 2.53
#   make test-metrics  run the tests of metrics and `ray list`, with ray[default]
#   make test-deploy   run the commands of the deployment files in simulated containers
#   make test-cluster  run `ray up` on simulated machines, and reboot them (QUICK=1 for a subset)
#   make prepare       install what check and test need (prepare-platforms, prepare-machines: the rest)
#   make test-lowest   run the version-sensitive tests on the wheel, with the lowest Python and dependencies
#   make test-latest   the same with the newest Python and dependencies (UNBOUNDED=1: beyond our upper bounds)
#   make test-released run the black-box tests and examples of the last release (or of RELEASE=0.3.0) on this code
#   make nightly       run the tests that are marked `nightly`, test-released, and the long random searches
#   make faults        kill processes and fill the memory for SECONDS=120, and simulate SEEDS=1000 groups starting at SEED=1
#   make fuzz          send random messages to every kind of port, for SECONDS=60 each
#   make soak          create, call and delete for SECONDS=300, and look for leaks
#   make bench         run the benchmarks
#   make bench-released  compare the main benchmarks with the last release, in about 4 minutes
#   make build         build the wheel and the sdist in dist/, check them, and run the demo from each
#   make lock          write the newest versions that pyproject.toml allows into requirements/
#   make proto         generate the modules of ray_sched/wire
#   make reference     generate the tables of options, settings, commands, metrics and errors in docs/
#   make page          build the web page from web/ (needs Node.js)
#   make clean         remove everything that these commands created

# Without cached bytecode, each of a group's dozen processes compiles the package: `up` takes 9.3 s instead of 7.5 s.
unexport PYTHONDONTWRITEBYTECODE
# Do not suggest upgrading pip.
export PIP_DISABLE_PIP_VERSION_CHECK := 1

PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin

# $(call pip,ENVIRONMENT,ARGUMENTS,OPTIONS OF PIP ALONE) runs a command of pip: with uv, in a tenth of pip's time. If that
# fails, pip does it, because uv does not read pip's configuration. `make UV=false` uses pip only.
UV ?= $(BIN)/uv
pip = { $(UV) pip $(2) --python $(1)/bin/python || $(BIN)/python -m pip --python $(1)/bin/python $(2) $(3); }
# $(call install,ENVIRONMENT,LOCK,OPTIONS) installs the exact versions of requirements/LOCK.txt.
install = $(call pip,$(1),install --quiet --require-hashes --requirement requirements/$(2).txt $(3))
# $(call upgrade,ENVIRONMENT,REQUIREMENTS) installs the newest versions that fit.
upgrade = $(call pip,$(1),install --quiet --upgrade $(2),--upgrade-strategy eager)
# pip does not allow hashes together with an editable install. Without `compat`, Python takes a clone's folder for the
# package if the clone is named `ray_sched` and lies in the working directory.
PROJECT := --quiet --no-deps --no-build-isolation --config-settings editable_mode=compat --editable .
install-project = $(call pip,$(1),install $(PROJECT))
# These libraries are over half of Ray's code. Nothing here imports them, so they get no bytecode.
NOT_COMPILED := site-packages/ray/(air|data|llm|rllib|serve|train|tune)/

# Many tests wait for other processes, so two cores have time for three at once.
JOBS ?= 3
VERSION_JOBS ?= $(JOBS)

LOCAL_VENV := .venv-local-mode
LOCAL_TESTS := tests/local_mode tests/core/scheduling/test_dispatch.py tests/core/pins/test_pinning.py tests/core/catalog/test_updates.py
IN_BOTH_MODES := $(addprefix tests/system/test_,$(addsuffix .py,api work generators batches shared_values cloudburst_api))

METRICS_VENV := .venv-metrics
METRICS_TESTS := tests/cluster/test_metrics_publisher.py tests/nodes/test_tour.py

# Containers that need no Docker.
PLAYED := tests/deploy/played

# `MACHINE` is a bare Debian on which `cluster.yaml` has installed the project.
CLUSTER_TESTS := tests/deploy/cluster
KUBERNETES := build/kubernetes
MACHINE := build/machine/installed
DEBIAN := build/machine/bootstrapped

# For a program with another version of Python than the executors, from conda-forge.
OTHER_PYTHON := build/other-python
CONDA := $(firstword $(shell command -v micromamba) $(shell command -v conda))

# For tests with packages outside of the environment.
PACKAGES := build/packages

LOWEST_PYTHON := 3.10
LOWEST_VENV := .venv-lowest
LATEST_PYTHON := 3.14
LATEST_VENV := .venv-latest-$(LATEST_PYTHON)

SOURCES := pyproject.toml README.md $(shell find ray_sched -type f -not -name '*.pyc')
WHEEL := build/wheel-to-test

# What depends on the version of Python or of a library: pickles, captured code, the executor, the web server,
# Django, Dask and joblib. The tests in `programs` share one real group.
VERSION_TESTS := tests/serialization tests/code $(addprefix tests/wire/test_,$(addsuffix .py,channels local_channels ports vectors)) tests/executor/run tests/executor/code tests/web \
	tests/client/test_versions.py tests/core/jobs tests/kvs/test_client.py tests/cli/test_arguments.py \
	$(addprefix tests/programs/test_,$(addsuffix .py,kinds_of_code modules dask joblib frameworks pytest_plugin))

# They run alone, because timers add to each call on an overloaded machine.
BUDGET_TESTS := tests/actors/test_call_budget.py

# They need no Ray cluster, and wait for sockets and timers more than half of the time. So four run at once.
COMPONENT_TESTS := $(addprefix tests/,actors blobs client executor fuzz ingress kvs local_mode relay scheduler testing web wire)

UNIT_TESTS := $(addprefix tests/,core config serialization code web journal runtime test_architecture.py)

# Code that uses the public types.
FOR_USERS := examples tests/client/check_types.py

PROTOS := $(wildcard proto/ray_sched/wire/*.proto)
PROTOC := $(BIN)/protoc -Iproto
GENERATED := build/proto
PAGE := ray_sched/web/static

# pytest would import and rewrite all packages that bring a plugin, which takes seconds.
PLUGINS := --disable-plugin-autoload -p xdist -p timeout -p hypothesispytest
# If a shared group breaks, each of its tests waits for a time limit.
PARALLEL := $(PLUGINS) --maxfail=10 --durations=25
# All tests that have no target of their own.
SUITE := $(PARALLEL) -n $(JOBS) $(addprefix --ignore=,$(METRICS_TESTS) $(PLAYED) $(CLUSTER_TESTS) $(BUDGET_TESTS))
SELECTED := -m "$(if $(SLOW),,not slow and )not nightly"

# What tests and checks need besides the environment.
FOR_PAGE := $(if $(shell command -v npm),web/node_modules/.package-lock.json)
FOR_CONTAINERS := $(if $(CONDA),$(OTHER_PYTHON)/.installed)
FOR_MACHINES := $(if $(and $(shell command -v mmdebstrap),$(filter 0,$(shell id -u))),$(MACHINE))

.PHONY: prepare prepare-platforms prepare-machines demo test-unit test test-suite test-components test-released nightly test-nightly test-slow test-ray-local test-local test-metrics test-deploy test-cluster test-lowest test-latest faults check docs build lock proto reference page bench bench-quick bench-released fuzz soak clean

prepare: $(VENV)/.installed-dev $(VENV)/.installed-docs $(PACKAGES)/.installed $(LOCAL_VENV)/.installed $(FOR_PAGE)

# `.ci/run` starts this in the background, so test-cluster may have to wait for it.
prepare-machines: $(VENV)/.installed-dev
	$(if $(FOR_MACHINES),flock $(CLUSTER_TESTS) $(MAKE) --no-print-directory $(MACHINE))

prepare-platforms: $(FOR_CONTAINERS) $(WHEEL)/.built $(LOWEST_VENV)/.installed $(LATEST_VENV)/bin/python

demo: $(VENV)/.installed
	$(BIN)/python examples/demo.py

test-unit: $(VENV)/.installed-dev
	$(BIN)/python -m pytest -q $(PLUGINS) -n 2 -m "not slow and not nightly and not cluster" $(UNIT_TESTS)

# With --jobs, the targets in BESIDE run beside the suite, and end before BUDGET_TESTS start.
test: $(VENV)/.installed-dev $(PACKAGES)/.installed $(if $(ARGS),,test-suite test-ray-local $(BESIDE) test-local test-components)
	$(BIN)/python -m pytest $(or $(ARGS),-q $(PLUGINS) $(BUDGET_TESTS))

test-suite: $(VENV)/.installed-dev $(PACKAGES)/.installed
	$(MAKE) --no-print-directory $(VENV)/.collected
	$(BIN)/python -m pytest $(SUITE) $(SELECTED) $(addprefix --ignore=,$(COMPONENT_TESTS))

test-components: $(VENV)/.installed-dev $(PACKAGES)/.installed
	$(BIN)/python -m pytest $(SUITE) $(SELECTED) -n 4 $(COMPONENT_TESTS)

test-slow: $(VENV)/.installed-dev $(PACKAGES)/.installed
	$(BIN)/python -m pytest $(SUITE) -m "slow and not nightly"
	$(MAKE) --no-print-directory test-metrics

# That version of Ray leaves files open.
test-ray-local: $(LOCAL_VENV)/.installed
	$(LOCAL_VENV)/bin/python -m pytest -q -W ignore::ResourceWarning $(LOCAL_TESTS)

test-local: test-ray-local $(VENV)/.installed-dev
	LOCAL_GROUP=1 $(BIN)/python -m pytest -q $(PLUGINS) -m "not slow and not nightly" $(IN_BOTH_MODES)

# With a prerequisite that is not built yet, `make --jobs` would start this target after all others.
test-metrics: $(VENV)/.installed-dev
	$(MAKE) --no-print-directory $(METRICS_VENV)/.installed
	$(METRICS_VENV)/bin/python -m pytest -q $(PLUGINS) $(METRICS_TESTS)

# The tests say what is missing.
test-deploy: $(VENV)/.installed-dev $(FOR_CONTAINERS)
	$(BIN)/python -m pytest $(PLUGINS) --timeout=1200 -m "$(if $(NIGHTLY),,not )nightly" $(PLAYED) $(ARGS)

test-cluster: $(VENV)/.installed-dev $(if $(QUICK),,$(if $(CONDA),$(KUBERNETES)/bin/kube-apiserver))
	$(MAKE) --no-print-directory prepare-machines
	$(BIN)/python -m pytest $(PLUGINS) --timeout=1200 -m "$(if $(QUICK),not nightly)" $(CLUSTER_TESTS) $(ARGS)

# $(call test-versions,ENVIRONMENT) installs the wheel, and runs the tests in a folder without the package's source.
define test-versions
	$(call pip,$(1),install --quiet --force-reinstall --no-deps --no-index $(WHEEL)/*.whl)
	rm -rf $(1)/work && mkdir $(1)/work && cp -r tests benchmarks docs examples requirements pyproject.toml $(1)/work
	$(1)/bin/python --version
	cd $(1)/work && ../bin/python -m pytest $(PARALLEL) -n $(VERSION_JOBS) -W ignore::ResourceWarning $(or $(ARGS),-m "not slow and not nightly" $(VERSION_TESTS))
endef

test-lowest: $(LOWEST_VENV)/.installed $(WHEEL)/.built
	$(call test-versions,$(LOWEST_VENV))

# Print the names of a list of requirements, without their versions.
NAMES := sed -n 's/==.*//p'

# No lock file: this environment is what a user gets today.
test-latest: export RAY_SCHED_ANY_RAY := $(UNBOUNDED)
test-latest: $(WHEEL)/.built | $(LATEST_VENV)/bin/python
	$(call upgrade,$(LATEST_VENV),"$$(echo $(WHEEL)/*.whl)[version-tests]" "fastapi<1" "sqlalchemy<3")
ifdef UNBOUNDED
	$(call upgrade,$(LATEST_VENV),$$($(call pip,$(LATEST_VENV),freeze) | $(NAMES)))
endif
	$(call pip,$(LATEST_VENV),freeze) | xargs
	$(call test-versions,$(LATEST_VENV))

test-released: $(VENV)/.installed-dev $(PACKAGES)/.installed
	$(BIN)/python -m tests.released $(if $(RELEASE),--release $(RELEASE)) $(PLUGINS) -n $(JOBS) $(ARGS)

# The seeds differ from day to day. A failure prints its seed.
nightly: export SEED ?= $(shell date +%y%j)000
nightly: $(VENV)/.installed-dev $(PACKAGES)/.installed
	$(MAKE) --no-print-directory --keep-going test-nightly test-released test-deploy test-cluster faults fuzz NIGHTLY=1

test-nightly: $(VENV)/.installed-dev $(PACKAGES)/.installed
	$(BIN)/python -m pytest $(SUITE) -m nightly

faults: export SECONDS ?= 120
faults: export SEED ?= 1
faults: export SEEDS ?= 1000
faults: $(VENV)/.installed-dev
	$(BIN)/python -m pytest tests/faults tests/guarantees --log-cli-level=INFO $(ARGS)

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
	$(call compile,local-mode,--extra local-mode --extra test)
	$(call compile,packages,--constraint requirements/dev.txt,h5netcdf h5py pandas tables xarray zarr)
	$(LOCK_LOWEST)

LOCK_LOWEST = $(UV_COMPILE) --resolution lowest-direct --extra version-tests \
	--output-file requirements/lowest.txt pyproject.toml

# $(call compile,LOCK,OPTIONS,PACKAGES): without packages, those of pyproject.toml and the build tools.
compile = printf '%s\n' $(or $(3),setuptools) | $(UV_COMPILE) $(2) --output-file requirements/$(1).txt $(if $(3),,pyproject.toml) -
UV_COMPILE = $(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.10 --generate-hashes \
	--no-emit-index-url --no-annotate --custom-compile-command "make lock"

proto: $(VENV)/.installed-dev
	$(PROTOC) --python_out=. --pyi_out=. $(PROTOS)

reference: $(VENV)/.installed
	$(BIN)/python docs/generate.py

page: web/node_modules/.package-lock.json
	OUT=../$(PAGE) npm --prefix web run --silent build

bench: $(VENV)/.installed-dev
	$(BIN)/python -m benchmarks $(ARGS)

bench-quick: $(VENV)/.installed-dev
	$(BIN)/python -m benchmarks --quick $(ARGS)

bench-released: $(VENV)/.installed-dev $(PACKAGES)/.installed
	$(BIN)/python -m benchmarks.commits $(ARGS)

fuzz: $(VENV)/.installed-dev
	FUZZ_SECONDS=$(or $(SECONDS),60) FUZZ_SEED=$(or $(SEED),1000) $(BIN)/python -m pytest tests/fuzz $(ARGS)

soak: $(VENV)/.installed-dev
	$(BIN)/python -m benchmarks.soak --seconds $(or $(SECONDS),300)

clean:
	rm -rf .cache .venv .venv-* web/node_modules build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

web/node_modules/.package-lock.json: web/package-lock.json
	npm --prefix web ci --ignore-scripts --no-audit --no-fund
	@touch $@

# These need no pip of their own, which would take seconds to install.
$(addsuffix /bin/python,$(LOCAL_VENV) $(LOWEST_VENV) $(LATEST_VENV)): %/bin/python:
	$(PYTHON) -m venv --without-pip $*

# Some systems have Python without `ensurepip`.
%/bin/python:
	$(PYTHON) -m venv $* 2>/dev/null || { \
		$(PYTHON) -m venv --clear --without-pip $* && \
		$(PYTHON) -m pip --python $@ install --quiet pip; }

# $(call install-early,PACKAGE) installs one package of requirements/dev.txt.
install-early = sed -n '/^$(1)==/,/[^\]$$/p' requirements/dev.txt | \
	$(BIN)/python -m pip install --quiet --require-hashes --requirement /dev/stdin

# pip is upgraded first, because parallel steps use it while the other packages are installed.
$(BIN)/uv: | $(BIN)/python
	$(call install-early,pip)
	-$(call install-early,uv)

# With byte code, for shells in which Python does not write it.
$(VENV)/.installed: requirements/run.txt pyproject.toml | $(BIN)/uv
	$(call install,$(VENV),run)
	$(call install-project,$(VENV))
	-$(BIN)/python -m compileall -q -j 0 -x '$(NOT_COMPILED)' $(VENV)/lib
	@touch $@

$(VENV)/.installed-dev: requirements/dev.txt $(VENV)/.installed
	$(call install,$(VENV),dev)
	@touch $@

# Collecting the tests caches their bytecode. Otherwise all JOBS processes would compile them at the same time.
$(VENV)/.collected: $(VENV)/.installed-dev
	$(BIN)/python -m pytest -qq $(PLUGINS) --collect-only > $@ || { cat $@; rm $@; exit 1; }

$(VENV)/.installed-docs: requirements/docs.txt $(VENV)/.installed
	$(call install,$(VENV),docs)
	@touch $@

$(PACKAGES)/.installed: requirements/packages.txt | $(BIN)/uv
	rm -rf $(PACKAGES)
	$(call install,$(VENV),packages,--target $(PACKAGES))
	@touch $@

# After the main environment, because setuptools writes into one folder for both.
$(LOCAL_VENV)/.installed: requirements/local-mode.txt pyproject.toml | $(LOCAL_VENV)/bin/python $(VENV)/.installed
	$(call install,$(LOCAL_VENV),local-mode)
	$(call install-project,$(LOCAL_VENV))
	@touch $@

$(LOWEST_VENV)/bin/python: PYTHON = $(shell .ci/find-python $(LOWEST_PYTHON) $(UV))
$(LATEST_VENV)/bin/python: PYTHON = $(shell .ci/find-python $(LATEST_PYTHON) $(UV))

$(LOWEST_VENV)/.installed: requirements/lowest.txt | $(BIN)/uv $(LOWEST_VENV)/bin/python
	$(call install,$(LOWEST_VENV),lowest)
	@touch $@

# From a copy, because setuptools would add the files that an earlier build has left.
$(WHEEL)/.built: $(SOURCES) | $(VENV)/.installed
	rm -rf $(WHEEL) && mkdir -p $(WHEEL)/source && cp -r pyproject.toml README.md LICENSE ray_sched $(WHEEL)/source
	$(BIN)/python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir $(WHEEL) $(WHEEL)/source
	@touch $@

# With `unshare`, an interrupted run leaves no mounts in the folder. Without the hook, Debian installs Perl to merge /usr.
BOOTSTRAP = rm -rf $(@D) && mkdir -p $(@D) && unshare --mount mmdebstrap --quiet --variant=minbase \
	--hook-dir=/usr/share/mmdebstrap/hooks/merged-usr --skip=cleanup/apt/lists \
	--include=sudo,hostname,systemd,openssh-server,rsync,e2fsprogs bookworm $(@D) </dev/null

# The second attempt is for a download that has failed.
$(DEBIAN):
	($(BOOTSTRAP)) || ($(BOOTSTRAP))
	@touch $@

$(MACHINE): $(DEBIAN) $(wildcard cluster*.yaml deploy/*) requirements/cluster.txt $(shell find ray_sched -name '*.py') | $(VENV)/.installed-dev
	$(BIN)/python -m tests.deploy.cluster.image

# Without it, its test is skipped.
$(KUBERNETES)/bin/kube-apiserver:
	-$(CONDA) create --quiet --yes --prefix $(KUBERNETES) --channel conda-forge kubernetes-server etcd

# Without it, its test is skipped. `.ci/find-python` takes the same lock, because both write to conda's cache.
$(OTHER_PYTHON)/.installed: requirements/run.txt | $(BIN)/uv
	rm -rf $(@D)
	-version=$$($(BIN)/python -c 'import sys; print("{}.{}".format(*sys.version_info))') && \
		flock $(CONDA) $(CONDA) create --quiet --yes --prefix $(@D) --channel conda-forge "python<3.15,!=$$version.*" && \
		$(call install,$(@D),run) && touch $@

# The main environment with ray[default]. Hard links save a second installation, and bring the bytecode along.
$(METRICS_VENV)/.installed: requirements/cluster.txt $(VENV)/.installed-dev
	$(BIN)/python -m venv --clear --without-pip $(METRICS_VENV)
	cp -al $(VENV)/lib $(METRICS_VENV) || cp -a --remove-destination $(VENV)/lib $(METRICS_VENV)
	$(call install,$(METRICS_VENV),cluster)
	@touch $@
