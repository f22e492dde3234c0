# How the environments of the Makefile's commands are installed. Each has a file that marks it as up to date, such as
# .venv/.installed-dev. A command names that file as its prerequisite.

# Without cached bytecode, each of a group's dozen processes compiles the package: `up` takes 9.3 s instead of 7.5 s.
unexport PYTHONDONTWRITEBYTECODE
# Do not suggest upgrading pip.
export PIP_DISABLE_PIP_VERSION_CHECK := 1

# The project's version. Ray has no build for a newer one.
PYTHON_VERSION := $(file < .python-version)
PYTHON ?= $(shell .ci/find-python $(PYTHON_VERSION))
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

# The lowest Python and dependencies. Its Ray is the last with a local mode, and its Python runs the bytecode in
# tests/released/stores.
LOWEST_PYTHON := 3.11
LOWEST_VENV := .venv-lowest
# The stores have pickles of these libraries, which their lowest versions cannot load. Arrow has to match NumPy.
STORE_LIBRARIES := numpy pyarrow pydantic pydantic-core
FOR_STORES := build/store-libraries

METRICS_VENV := .venv-metrics

# `MACHINE` is a bare Debian on which `cluster.yaml` has installed the project.
KUBERNETES := build/kubernetes
MACHINE := build/machine/installed
DEBIAN := build/machine/bootstrapped

CONDA := $(firstword $(shell command -v micromamba) $(shell command -v conda))

# For tests with packages outside of the environment.
PACKAGES := build/packages

LATEST_PYTHON := $(PYTHON_VERSION)
LATEST_VENV := .venv-latest-$(LATEST_PYTHON)

SOURCES := pyproject.toml README.md $(shell find ray_sched -type f -not -name '*.pyc')
WHEEL := build/wheel-to-test

# These are installed only if the machine has the programs for that. Tests that need a missing one are skipped.
FOR_PAGE := $(if $(shell command -v npm),web/node_modules/.package-lock.json)
FOR_MACHINES := $(if $(and $(shell command -v mmdebstrap),$(filter 0,$(shell id -u))),$(MACHINE))
FOR_KUBERNETES := $(if $(CONDA),$(KUBERNETES)/bin/kube-apiserver)

web/node_modules/.package-lock.json: web/package-lock.json
	npm --prefix web ci --ignore-scripts --no-audit --no-fund
	@touch $@

# These need no pip of their own, which would take seconds to install.
$(addsuffix /bin/python,$(LOWEST_VENV) $(LATEST_VENV)): %/bin/python:
	$(PYTHON) -m venv --without-pip $*

# Some systems have Python without `ensurepip`.
%/bin/python:
	python="$(PYTHON)" && $$python -m venv $* 2>/dev/null || { \
		$$python -m venv --clear --without-pip $* && \
		$$python -m pip --python $@ install --quiet pip; }

# $(call locked,PACKAGE) prints the lines of one package in requirements/dev.txt.
locked = sed -n '/^$(1)==/,/[^\]$$/p' requirements/dev.txt
# $(call install-early,PACKAGE) installs that package.
install-early = $(call locked,$(1)) | $(BIN)/python -m pip install --quiet --require-hashes --requirement /dev/stdin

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

$(VENV)/.installed-docs: requirements/docs.txt $(VENV)/.installed
	$(call install,$(VENV),docs)
	@touch $@

$(PACKAGES)/.installed: requirements/packages.txt | $(BIN)/uv
	rm -rf $(PACKAGES)
	$(call install,$(VENV),packages,--target $(PACKAGES))
	@touch $@

$(LOWEST_VENV)/bin/python: PYTHON = $(shell .ci/find-python $(LOWEST_PYTHON) $(UV))
$(LATEST_VENV)/bin/python: PYTHON = $(shell .ci/find-python $(LATEST_PYTHON) $(UV))

# After the main environment, because setuptools writes into one folder for both.
$(LOWEST_VENV)/.installed: requirements/lowest.txt pyproject.toml | $(LOWEST_VENV)/bin/python $(VENV)/.installed
	$(call install,$(LOWEST_VENV),lowest)
	$(call install-project,$(LOWEST_VENV))
	@touch $@

$(FOR_STORES)/.installed: requirements/dev.txt | $(LOWEST_VENV)/.installed
	rm -rf $(@D) && mkdir -p $(@D) && { $(foreach each,$(STORE_LIBRARIES),$(call locked,$(each));) } >$(@D).txt
	$(call pip,$(LOWEST_VENV),install --quiet --no-deps --require-hashes --requirement $(@D).txt --target $(@D))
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

# The main environment with ray[default]. Hard links save a second installation, and bring the bytecode along.
$(METRICS_VENV)/.installed: requirements/cluster.txt $(VENV)/.installed-dev
	$(BIN)/python -m venv --clear --without-pip $(METRICS_VENV)
	cp -al $(VENV)/lib $(METRICS_VENV) || cp -a --remove-destination $(VENV)/lib $(METRICS_VENV)
	$(call install,$(METRICS_VENV),cluster)
	@touch $@
