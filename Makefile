# Targets for development and CI. The only prerequisite is Python 3.11 to 3.14.
#
#   make demo       watch a disposable cluster survive three failures and a mistake
#   make run        start a local cluster and open the raftkv-kv shell (or run the commands on stdin)
#   make stop       stop that cluster and keep its data
#   make test       run the quick tests, ≤ 100 s on two cores
#   make test-all   run the quick and the long tests (more seeds, compiled daemons) from one queue, as CI does
#   make test-long  run only the long tests; test-in-process and test-daemons run those without and with daemons
#   make test-docker  test a cluster of containers; skipped without a Docker engine and docker-compose
#   make test-release  run the tests that CI omits; SEEDS=all tries eight times as many seeds, and all damages
#   make soak       run scenarios and chaos on real processes, then simulation, for MINUTES=30; SEED=… sets the seed
#   make check      run ruff on all code, and mypy --strict on the source and the ablations
#   make check-platforms  run mypy on the source, for every supported Python version on Linux and macOS
#   make test-install  install the last commit, compiled, on Python 3.14 (needs micromamba); then put and get.
#                   Also test a client on Python 3.15 against the daemons in .venv
#   make test-extras  install and use each optional extra on each supported Python (needs micromamba and redis-server)
#   make bucket-tools  install SeaweedFS, MinIO and rclone (needs micromamba), without which bucket tests are skipped
#   make chart-tools  install Helm (needs micromamba), without which the tests of the chart are skipped
#   make test-kubernetes  run the chart's drill on a throwaway Kubernetes; needs root, Debian and Docker
#   make wheel      build a compiled wheel for this platform; needs a C compiler
#
# PYTHON=… selects the interpreter, and WORKERS=… the number of cores for tests. Tests that share a cluster run in
# the same process (tests/conftest.py). Each test's CPU time is written to build/cpu-times/TARGET.tsv.

VENV := .venv
BIN := $(VENV)/bin
WORKERS ?= 2
# Tests with daemons spend much of their time waiting, as do some of the others, for a cluster or an S3 server.
DAEMON_WORKERS ?= $(shell expr 2 \* $(WORKERS))
MINUTES ?= 30
PYTHON_VERSIONS := 3.11 3.12 3.13 3.14
# Runs only clients, because rocksdict has no builds for it.
CLIENT_PYTHON := 3.15
PLATFORM_CHECKS := $(foreach platform,linux darwin,$(addprefix check-$(platform)-,$(PYTHON_VERSIONS) $(CLIENT_PYTHON)))
EXTRAS_TESTS := $(addprefix test-extras-,$(PYTHON_VERSIONS) $(CLIENT_PYTHON))
NEWEST := $(lastword $(PYTHON_VERSIONS))
# Without the bytecode cache, every worker, and every command and daemon that a test starts, would compile the source.
PYTEST = env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m pytest --dist loadgroup --no-loadscope-reorder --cpu-times=build/cpu-times/$@.tsv
COMPILED := compiled=$$($(BIN)/python -m tests.compiled) && RAFTKV_TEST_COMPILED="$$compiled"
KUBERNETES_TOOLS := $(if $(RAFTKV_TEST_KUBECONFIG),,build/kubernetes/bin/etcd)
# Each runs alone; its docstring says why.
ALONE := tests/system/test_storm.py tests/nodes/test_drill.py tests/compatibility/test_secure_upgrade.py

.PHONY: demo run stop test test-long test-in-process test-daemons test-all test-docker test-release soak
.PHONY: check check-platforms $(PLATFORM_CHECKS) test-install test-install-servers test-install-client bucket-tools wheel help
.PHONY: test-extras $(EXTRAS_TESTS) chart-tools test-kubernetes release-containers release-in-process

help:
	@sed -n '3,20s/^# \{0,1\}//p' Makefile

demo: $(VENV)/.installed
	@$(BIN)/raftkv demo

run: $(VENV)/.installed
	@scripts/run

stop: $(VENV)/.installed
	@scripts/run --stop

# In a new clone, the workers would otherwise all compile the same modules at the same time.
test: $(VENV)/.installed-dev
	@$(BIN)/python -m compileall -q -j $(WORKERS) raftkv
	$(PYTEST) -n $$(($(WORKERS) + 1)) -m 'not long and not release and not soak'

test-all: $(VENV)/.installed-dev
	$(COMPILED) $(PYTEST) -n $(DAEMON_WORKERS) -m 'not release and not soak and not docker'

test-long: $(VENV)/.installed-dev
	$(COMPILED) $(PYTEST) -n $(DAEMON_WORKERS) -m 'long and not release and not soak and not docker'

test-in-process: $(VENV)/.installed-dev
	$(PYTEST) -n $$(($(WORKERS) + 1)) -m 'long and not release and not soak and not cluster'

test-daemons: $(VENV)/.installed-dev
	$(COMPILED) $(PYTEST) -n $(DAEMON_WORKERS) -m 'long and not release and not soak and cluster and not docker'

test-docker: $(VENV)/.installed-dev
	$(PYTEST) -m 'docker and not release' tests/docker

# With SEEDS=all the long tests have more seeds, too.
test-release: $(VENV)/.installed-dev
	$(MAKE) --jobs $(WORKERS) --output-sync test-install check-platforms
	$(MAKE) test-extras
	$(MAKE) bucket-tools chart-tools $(KUBERNETES_TOOLS)
	$(if $(filter all,$(SEEDS)),$(MAKE) test-long)
	$(COMPILED) $(PYTEST) -n $(DAEMON_WORKERS) -m 'release and cluster and not docker' $(ALONE:%=--ignore %)
	$(COMPILED) $(PYTEST) --cpu-times=build/cpu-times/$@-alone.tsv -m release $(ALONE)
	$(MAKE) --jobs 2 --output-sync release-containers release-in-process

# These two run together, because the first mostly waits, and the second doesn't mind waiting.
release-containers:
	$(PYTEST) -m 'release and docker' tests/docker
	$(MAKE) test-kubernetes

release-in-process:
	nice $(PYTEST) -n $(WORKERS) -m 'release and not cluster'

# RAFTKV_TEST_KUBECONFIG selects another cluster; KUBECONFIG never does.
test-kubernetes: $(VENV)/.installed-dev chart-tools bucket-tools $(KUBERNETES_TOOLS)
	$(PYTEST) --exitfirst --capture=no -m release tests/kubernetes

soak: $(VENV)/.installed-dev
	@$(BIN)/python scripts/soak $(MINUTES) $(SEED)

check: $(VENV)/.installed-dev
	$(BIN)/ruff check .
	$(BIN)/mypy raftkv scripts/*_page.py scripts/metrics_table.py
	$(BIN)/python -m tests.ablation_types

# mypyc checks types for the interpreter and platform that it runs on, and compiles nothing if there is an error.
# `check` covers Linux with 3.11. mypy keeps a cache for each version, but not for each platform.
check-platforms: $(filter-out check-linux-3.11,$(PLATFORM_CHECKS))

$(PLATFORM_CHECKS): platform = $(word 2,$(subst -, ,$@))
$(PLATFORM_CHECKS): $(VENV)/.installed-dev
	$(BIN)/mypy --platform $(platform) --python-version $(lastword $(subst -, ,$@)) --cache-dir .mypy_cache/$(platform) raftkv

test-install: test-install-servers test-install-client

test-install-servers: build/python-$(NEWEST)/bin/python
	RAFTKV_OPTIMIZE=0 scripts/smoke-install $< 'git+file://$(CURDIR)'

test-install-client: build/python-$(CLIENT_PYTHON)/bin/python $(VENV)/.installed-dev
	RAFTKV_TEST_CLIENT_PYTHON='$(CURDIR)/$<' $(PYTEST) tests/system/test_client_python.py

test-extras: $(EXTRAS_TESTS)

$(EXTRAS_TESTS): test-extras-%: build/python-%/bin/python $(VENV)/.installed-dev
	RAFTKV_TEST_EXTRAS_PYTHON='$(CURDIR)/$<' $(PYTEST) tests/system/test_extras.py

# One after the other, because they share micromamba's package cache.
build/python-$(CLIENT_PYTHON)/bin/python: | build/python-$(NEWEST)/bin/python

build/python-%/bin/python:
	@command -v micromamba >/dev/null || { echo "raftkv: micromamba is needed to get Python $*; install it," \
		"or use your own interpreter: scripts/smoke-install python$* ." >&2; exit 1; }
	micromamba create --quiet --yes --prefix '$(CURDIR)/build/python-$*' --override-channels --channel conda-forge python=$*

bucket-tools: build/s3/bin/weed build/minio/bin/minio

build/s3/bin/weed:
	micromamba create --quiet --yes --prefix '$(CURDIR)/build/s3' --override-channels --channel conda-forge seaweedfs=4.18 rclone

# After the others, because they share micromamba's package cache.
build/minio/bin/minio: | build/s3/bin/weed
	micromamba create --quiet --yes --prefix '$(CURDIR)/build/minio' --override-channels --channel conda-forge minio-server=2025.01.20

chart-tools: build/helm/bin/helm

build/helm/bin/helm:
	micromamba create --quiet --yes --prefix '$(CURDIR)/build/helm' --override-channels --channel conda-forge kubernetes-helm=4.2

# For scripts/kubernetes-sandbox. Debian's packages are only unpacked, because installing them would start an etcd.
build/kubernetes/bin/etcd:
	micromamba create --quiet --yes --prefix '$(CURDIR)/build/kubernetes' --override-channels --channel conda-forge \
		kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 coredns
	cd build/kubernetes && apt-get download -qq etcd-server busybox-static containernetworking-plugins && \
		for package in *.deb; do dpkg -x $$package debian; done && \
		cp "$$(find debian -type f -path '*/bin/busybox')" debian/usr/bin/etcd bin

wheel: $(VENV)/.installed
	@echo "raftkv: compiling, which takes about 3 minutes on two cores"
	RAFTKV_COMPILE=1 $(BIN)/python -m pip wheel --quiet --no-cache-dir --no-deps --wheel-dir dist .
	@echo "built $$(ls -t dist/*.whl | head -n 1); install it with pip install"

# Stamp files: reinstall when the dependency list or the setup script changes.
$(VENV)/.installed: pyproject.toml scripts/set-up-venv
	@PYTHON='$(PYTHON)' scripts/set-up-venv $(VENV) '.[http,redis]'
	@touch $@

# The tests import only a small part of these packages, so Python compiles modules on first use, if it may cache them.
$(VENV)/.installed-dev: export PIP_COMPILE := $(if $(PYTHONDONTWRITEBYTECODE),1,0)
$(VENV)/.installed-dev: pyproject.toml scripts/set-up-venv
	@PYTHON='$(PYTHON)' scripts/set-up-venv $(VENV) '.[dev]'
	@touch $(VENV)/.installed $@
