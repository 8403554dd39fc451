# `make demo` and `make test` need nothing on a fresh Debian or Ubuntu machine but Python, make and git.
# On macOS `make test` also needs Homebrew, for etcd. Both targets keep to what macOS has: make 3.81, bash 3.2, BSD's tools.
SHELL := /bin/bash
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
export PIP_DISABLE_PIP_VERSION_CHECK := 1
# Servers are started by the hundred in tests: without cached bytecode each of them compiles every module again.
unexport PYTHONDONTWRITEBYTECODE
# Nothing here multiplies matrices, and the idle threads of numpy's OpenBLAS spin for 0.1 s in each new process.
export OPENBLAS_NUM_THREADS ?= 1
# zig compiles its own libraries for each target; the wheels and the test on ARM share them.
export ZIG_GLOBAL_CACHE_DIR ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/zig

.PHONY: integration load

.PHONY: compiler docs signatures sim etcd nginx proxies network systemd browser node proto bench-cluster bench-alerts bench-archive bench-years soak
.PHONY: peers bench-peers tidy fuzz aarch64
.PHONY: help demo test core check format bench clean

help: ## what there is
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "%-15s %s\n", $$1, $$2 }'

$(BIN)/python:
	@.ci/make-venv $(VENV) $(PYTHON) $(UV_VERSION)

# uv chooses among all versions of some 140 packages in seconds; the pip of a distribution takes minutes. Where only
# pip's settings name the package index, uv finds nothing, and pip installs the packages.
UV_VERSION := 0.14.1
UV = $(BIN)/python -m pip install -q uv==$(UV_VERSION) && $(BIN)/uv
define install
	@{ $(UV) pip install -q --python $(1)/bin/python $(2); } || \
		$(BIN)/python -m pip --python $(1)/bin/python install -q $(2)
	@touch $@
endef

$(VENV)/.server: pyproject.toml | $(BIN)/python
	@echo "installing Tallymark into $(VENV)"
	$(call install,$(VENV),-e '.[server]')

$(VENV)/.test: pyproject.toml | $(BIN)/python
	@echo "installing Tallymark and what its tests need into $(VENV)"
	$(call install,$(VENV),-e '.[test]')

$(VENV)/.peers: pyproject.toml | $(BIN)/python
	@echo "installing Tallymark and the clients of its peers into $(VENV)"
	$(call install,$(VENV),-e '.[peers]')

$(VENV)/.hosts: pyproject.toml | $(BIN)/python
	@echo "installing the programs that host the SDK in tests into $(VENV)"
	$(call install,$(VENV),-e '.[hosts]')

$(VENV)/.docs: pyproject.toml | $(BIN)/python
	@echo "installing what builds the manual's site into $(VENV)"
	$(call install,$(VENV),-e '.[docs]')

.PHONY: clients site
demo: $(VENV)/.server core ## meter a git repository's history, show totals, leave the server up
	@$(BIN)/tallymark demo --git .

# The tiers of tests are explained in tests/plugins/tiers.py.
# Many tests wait, for a lease to run out or a process to end, so three workers share two processors. The faults of clusters
# in the long tier go by the clock, so `test-part` gives each worker a processor. A crashed worker ends the run: its
# replacement would get a finished file, and wait for ever.
PYTEST = $(BIN)/python -m pytest --max-worker-restart 0
BY_FILE = --dist loadfile --no-loadscope-reorder
.PHONY: ci test-ci test-long test-release test-sim test-posix test-part test-tools test-images catching-seeds
test: $(VENV)/.test etcd core ## three minutes: units, scenarios, a few seeds of each simulator, a killed server, a small cluster
	$(PYTEST) $(BY_FILE) -n $(or $(WORKERS),3) --tier quick

.PHONY: test-changed
test-changed: test-tools .tools/javascript/.done ## five minutes: the linters, then the tests that concern what differs from main; SINCE=…, MINUTES=…
	@$(BIN)/python -m tests.changed $(if $(SINCE),--since '$(SINCE)') $(if $(MINUTES),--minutes '$(MINUTES)')

# The first build of the images keeps one processor busy for minutes. Only checks that don't go by the clock run beside it.
ci: $(VENV)/.test compiler core ## thirty minutes: everything that must hold before a change lands; .ci/run calls it
	@$(MAKE) --no-print-directory --output-sync=recurse -j2 test-images check test-sim TIER=ci
	@$(MAKE) --no-print-directory test test-ci integration TIER=quick,ci WITHOUT=tests/sim

test-ci: $(VENV)/.test $(VENV)/.docs etcd nginx network systemd browser node compiler core ## the tier `ci`: slower units, screens, clients, snippets, faults, released data
	$(PYTEST) $(BY_FILE) -n $(or $(WORKERS),3) --tier ci $(addprefix --ignore ,$(WITHOUT))

LONG_RUN = $(BIN)/python -m tests.long_run $(if $(MINUTES),--minutes '$(MINUTES)') $(if $(ONLY),--only '$(ONLY)')
test-long: $(VENV)/.test core compiler ## ninety minutes: the tier `long`, then new seeds for the time left or for MINUTES=…; ONLY=… chooses tests
	@$(LONG_RUN) long

test-release: $(VENV)/.test core compiler ## hours: the other fixed seeds, 1,000 customers, builds of Python, containers, the soak; ONLY=… chooses parts
	@$(LONG_RUN) release

# The simulator's tests share no fixtures.
test-sim: $(VENV)/.test core compiler ## the simulator's fixed seeds, and the deliberate defects
	$(PYTEST) --maxschedchunk 1 -n $(or $(WORKERS),2) $(or $(TESTS),tests/sim) --tier $(or $(TIER),ci,long)

# The tests beyond the quick ones are those of the processes that end with their parents, and of their limits.
POSIX = tests/integration/test_kill.py::test_25_kills_under_load services/api/tests/test_api_file_limits.py \
	tests/integration/test_processes.py::test_a_folder_of_one_process_is_taken_over_and_outlives_the_parent
test-posix: $(VENV)/.test etcd network core ## the quick tests and 25 kills under load, with /proc and all calls of Linux hidden
	@.ci/install-server lsof lsof
	tests/posix/without-linux $(PYTEST) $(BY_FILE) -n $(or $(WORKERS),3) --tier quick
	tests/posix/without-linux $(PYTEST) $(POSIX)

test-part: $(VENV)/.test etcd core ## the tests in TESTS=…, up to the tier `long`
	$(PYTEST) $(BY_FILE) -n $(or $(WORKERS),2) $(TESTS) --tier $(or $(TIER),quick,ci,long)

test-tools: $(VENV)/.test $(VENV)/.docs etcd proxies seaweedfs object-stores network systemd browser node compiler peers aarch64 go-cache otel monitors hosts releases core ## install all that the tiers `ci` and `long` need outside containers

catching-seeds: $(VENV)/.test core compiler ## note for each deliberate defect a seed that catches it, which its test tries first
	TALLYMARK_RECORD_SEEDS=1 $(PYTEST) -n $(or $(WORKERS),2) tests/sim -k is_caught

# An editable installation has the library that was compiled last: this one is as new as its sources.
CORE := libs/core/tallymark_core/native
$(CORE)/tallymark_core.so: $(wildcard $(CORE)/*.h $(CORE)/*/*.[ch]) libs/core/compiling.py libs/core/tallymark_core/header.py | $(BIN)/python
	@echo "compiling the native core"
	@$(BIN)/python libs/core/compiling.py

core: $(CORE)/tallymark_core.so ## compile the native core, if its sources have changed

test-images: $(VENV)/.test
	@.ci/install-docker
	@.ci/start-docker .ci/build-images

# pytest doesn't look into tests/containers unless it is told to: everything else runs without an engine.
integration: $(VENV)/.test core kubectl $(if $(findstring long,$(or $(TIER),long)),proxies clients) ## the image behind proxies, a cluster of containers, the compose file, and the Kubernetes manifests; needs no registry
	@.ci/install-docker
	@.ci/start-docker bash -c '.ci/build-images $(if $(findstring release,$(or $(TIER),release)),--with-release) && exec $(BIN)/python -m pytest $(or $(TESTS),tests/containers) $(if $(TIER),--tier $(TIER))'

HOST ?= 127.0.0.1:7001
SECONDS ?= 30
USERS ?= 10
GENERATORS ?= 1
load: $(VENV)/.server core ## a load on HOST=host:port[,host:port] for SECONDS=…, with USERS=… and GENERATORS=…
	$(BIN)/python -m tallymark_bench.load --host $(HOST) --seconds $(SECONDS) --users $(USERS) --generators $(GENERATORS)

PROFILE ?= stores
START ?= 0
SEEDS ?= 1000
export OPTIONS
sim: $(VENV)/.test core $(if $(filter-out 0,$(SANITIZED)),compiler) ## the simulator's PROFILE=…: one SEED=…, or SEEDS=1000 from START=0 on; OPTIONS='{…}', SANITIZED=1
	@$(BIN)/python -m tests.sim.run --profile $(PROFILE) --start $(or $(SEED),$(START)) --seeds $(if $(SEED),1,$(SEEDS)) \
		--workers $(or $(WORKERS),2) $(if $(OPTIONS),--options "$$OPTIONS") $(if $(filter-out 0,$(SANITIZED)),--sanitized)

TARGET ?= chunks
fuzz: $(VENV)/.test core compiler ## look for bytes that break the native core or a restore: TARGET=… (bucket, or a folder of libs/core/fuzz/corpus), SECONDS=…, SEED=…
	$(BIN)/python $(if $(filter bucket,$(TARGET)),-m tests.sim.bucket.fuzzing,libs/core/fuzzing.py $(TARGET)) --seconds $(SECONDS) --seed $(or $(SEED),1)

etcd: ## install etcd, which tests of clusters run, where there is none
	@.ci/install-server etcd etcd-server etcd

nginx: ## install nginx, which tests run beside the API, where it isn't there
	@.ci/install-server nginx nginx-light

proxies: nginx ## install haproxy, Caddy, Traefik and curl too, for the long tests
	@.ci/install-server caddy caddy
	@.ci/install-traefik
	@.ci/install-server haproxy haproxy
	@.ci/install-server curl curl

.PHONY: seaweedfs
seaweedfs: ## install SeaweedFS, the S3 server of the long tests and of `make bench-bucket`
	@.ci/install-seaweedfs

.PHONY: object-stores
object-stores: .tools/azurite/.done ## install MinIO and Azurite, against which the long tests check object stores
	@.ci/install-minio

network: ## install what tests of cut networks need, where it isn't there
	@.ci/install-network

browser: .tools/screens/.done ## install Chromium, in which tests look at the screens, with axe and React
	@.ci/install-browser

.tools/screens/.done: tests/screens/package.json
.tools/javascript/.done: tools/javascript/package.json
.tools/azurite/.done: libs/runtime/tests/package.json
.tools/screens/.done .tools/javascript/.done .tools/azurite/.done:
	@.ci/install-node
	@echo "installing the packages of $<"
	@rm -rf $(@D) && mkdir -p $(@D) && cp $< $(@D)
	@cd $(@D) && npm install --silent --no-audit --no-fund --no-package-lock
	@touch $@

node: ## check that Node.js 26 or newer is on the PATH, in which tests run the JavaScript client
	@.ci/install-node

.PHONY: kubectl pythons
pythons: $(VENV)/.test ## find or install the builds of the Python that the package names: Debian's, pyenv's and conda-forge's
	@.ci/install-pythons

kubectl: | $(BIN)/python ## install kubectl into .tools, which renders the Kubernetes manifests in tests
	@.ci/install-kubectl

systemd: ## install what checks the systemd units, where it isn't there
	@.ci/install-systemd

peers: ## install PostgreSQL and Redis, which the comparison runs, where they are missing; no service is started
	@.ci/install-peers

# LiteLLM needs other versions of packages than Tallymark, so it has an environment of its own.
clients: .clients/.done ## install programs of other products that report usage to Tallymark in tests
.clients/.done: tests/clients/programs/package.json tests/clients/programs/requirements.txt | $(BIN)/python
	@.ci/install-node
	@echo "installing clients of other products"
	@rm -rf .clients && mkdir .clients && cp tests/clients/programs/package.json .clients
	@cd .clients && npm install --silent --no-audit --no-fund --no-package-lock
	@$(BIN)/python -m venv --without-pip .clients/python
	$(call install,.clients/python,-r tests/clients/programs/requirements.txt)

# Go compiles its standard library on first use, which takes minutes. The tests report errors in the client itself.
.PHONY: go-cache
GO = GOFLAGS=-mod=mod GOPROXY=off CGO_ENABLED=1 $(CURDIR)/.clients/python/bin/go -C clients/go
go-cache: clients compiler ## compile Go's standard library, with and without the race detector, for the tests of the Go client
	@-$(GO) vet ./... && $(GO) vet -race ./... && $(GO) test -race -run '^$$' ./... >/dev/null

.PHONY: releases
releases: $(VENV)/.test compiler ## install the released versions from git's history, against which tests upgrade and go back
	@$(BIN)/python tests/integration/releases.py >/dev/null

.PHONY: hosts
hosts: $(VENV)/.hosts peers clients ## install gunicorn, uWSGI, Celery, Django and Express, in which tests run the clients

.PHONY: otel
otel: .tools/otel/.done ## install OpenTelemetry's SDKs, its OpenAI instrumentation and two agent frameworks, which tests run
.tools/otel/.done: tests/clients/otel/package.json tests/clients/otel/requirements.txt | $(BIN)/python
	@.ci/install-node
	@echo "installing OpenTelemetry's instrumentations"
	@rm -rf $(@D) && mkdir -p $(@D) && cp $< $(@D)
	@cd $(@D) && npm install --silent --no-audit --no-fund --no-package-lock
	@$(BIN)/python -m venv --without-pip $(@D)/python
	$(call install,$(@D)/python,-r tests/clients/otel/requirements.txt)

.PHONY: monitors
monitors: .tools/monitors/.done ## install Sentry, Datadog, OpenTelemetry and gevent, beside which tests meter model calls
.tools/monitors/.done: tests/models/monitors/requirements.txt | $(BIN)/python
	@echo "installing Sentry, Datadog, OpenTelemetry and gevent"
	@$(BIN)/python -m venv --clear --without-pip $(@D)
	$(call install,$(@D),-r $<)

.PHONY: screenshots
screenshots: $(VENV)/.test browser core ## take the manual's pictures of the screens
	@$(BIN)/python -m tests.screens.screenshots
	@$(BIN)/python -m tests.screens.component_screenshot

.PHONY: wheels
DIST ?= dist
WHEEL = { $(UV) build -q --wheel --no-create-gitignore --out-dir $(DIST); } || $(BIN)/python -m pip wheel -q --no-deps --wheel-dir $(DIST) .
wheels: | $(BIN)/python ## build wheels into DIST=…: for Linux on x86-64 and ARM, macOS on ARM, and the SDK alone for other systems
	rm -f $(DIST)/tallymark-*.whl
	export TALLYMARK_WHEEL_FOR=manylinux_2_17_x86_64; $(WHEEL)
	export TALLYMARK_WHEEL_FOR=manylinux_2_17_aarch64; $(WHEEL)
	export TALLYMARK_WHEEL_FOR=macosx_11_0_arm64; $(WHEEL)
	export TALLYMARK_CORE=0; $(WHEEL)
	cd $(DIST) && sha256sum tallymark-*.whl > SHA256SUMS

.PHONY: image release try-release
IMAGE ?= tallymark
image: ## build the image IMAGE=…, on BASE_IMAGE=…, and save it in DIST=…
	docker build -f deploy/compose/Dockerfile $(if $(BASE_IMAGE),--build-arg BASE_IMAGE=$(BASE_IMAGE)) -t $(IMAGE) .
	mkdir -p $(DIST)
	set -o pipefail; docker save $(IMAGE) | gzip > $(DIST)/tallymark-image.tar.gz

release: IMAGE = tallymark:$(TAG)
release: wheels image ## attach the wheels and the image to a draft release of TAG=… on GitHub
	gh release create $(TAG) --draft --verify-tag $(DIST)/tallymark-* $(DIST)/SHA256SUMS

try-release: ## on a Mac: run the demo with the wheel of the release TAG=…
	gh release download $(TAG) --pattern '*macosx*.whl' --dir $(DIST) --clobber
	$(PYTHON) -m venv --clear $(DIST)/venv
	$(DIST)/venv/bin/pip install -q "$$(echo $(DIST)/tallymark-*macosx*.whl)[local]"
	$(DIST)/venv/bin/tallymark demo

compiler: ## install the C compiler whose sanitizers watch the native core in a test
	@.ci/install-compiler

aarch64: $(VENV)/.test ## install what compiles the native core for 64-bit ARM, and runs it here
	@.ci/install-aarch64

docs: $(VENV)/.server deploy/kubernetes/monitoring/rules.yaml ## write the reference pages and the generated parts of the clients, which follow from the code, and the alert rules for Kubernetes
	$(BIN)/python -m tools.manual
	$(BIN)/python -m tools.clients

site: $(VENV)/.docs ## build the manual as a website with search, into site/
	rm -rf site
	$(BIN)/python -m tools.manual.site site
	@echo "to read it: python3 -m http.server --bind 127.0.0.1 --directory site"

deploy/kubernetes/monitoring/rules.yaml: deploy/prometheus/rules.yaml
	@printf '# `make docs` writes this file from $<.\napiVersion: monitoring.coreos.com/v1\n' > $@
	@printf 'kind: PrometheusRule\nmetadata:\n  name: tallymark\nspec:\n' >> $@
	@sed '/^ *#/d; s/^/  /' $< >> $@

signatures: $(VENV)/.test ## write the types of the native core's functions anew
	$(BIN)/python libs/core/write_signatures.py

proto: $(VENV)/.test ## generate the gRPC code anew
	$(BIN)/python libs/runtime/proto/generate.py

# clang-tidy looks only at sources that have changed. The bound on the analyzer's nodes keeps it at a second or two for each;
# without the bound a single source takes up to half a minute.
C_SOURCES := $(wildcard $(CORE)/*/*.c libs/core/fuzz/*.c)
C_HEADERS := $(wildcard $(CORE)/*.h $(CORE)/*/*.h libs/core/fuzz/*.h)
TIDY := $(patsubst libs/core/%.c,$(VENV)/clang-tidy/%.checked,$(C_SOURCES))
TIDY_FLAGS := -std=c17 -Wall -Wextra -fwrapv -D_GNU_SOURCE -DTM_HEADER_DIGEST=0 -I$(CORE) \
	-Xclang -analyzer-config -Xclang max-nodes=5000
$(VENV)/clang-tidy/%.checked: libs/core/%.c $(C_HEADERS) libs/core/.clang-tidy $(VENV)/.test
	@mkdir -p $(@D)
	@$(BIN)/clang-tidy --quiet $< -- $(TIDY_FLAGS)
	@touch $@

tidy: $(TIDY)

check: $(VENV)/.test .tools/javascript/.done compiler ## format, lint, types, layers
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python -m tools.javascript
	$(BIN)/pytest -q --noconftest libs/protocol/tests/test_protocol_aggregations_outside_python.py
	@$(BIN)/clang-format --dry-run --Werror $(C_SOURCES) $(C_HEADERS)
	@$(MAKE) --no-print-directory --output-sync -j$$(nproc) tidy

format: $(VENV)/.test .tools/javascript/.done ## put the code into its format
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .
	$(BIN)/python -m tools.javascript --fix
	@$(BIN)/clang-format -i $(C_SOURCES) $(C_HEADERS)

bench: $(VENV)/.test core ## print the performance table
	$(BIN)/tallymark bench

# Each load has one figure in the manual: where two commands measure a load, the earlier command counts.
.PHONY: bench-manual
BENCH = $(BIN)/tallymark bench
bench-manual: $(VENV)/.test $(VENV)/.peers core etcd peers seaweedfs ## forty minutes: the run from which the manual's page on performance has its figures
	$(BENCH) --peers --seconds 3
	$(BENCH) --seconds 5 $(addprefix --only ,scaling columns columns-wide lists ids files http takes url queries restart)
	$(BENCH) --seconds 3 --accounts 100000 $(addprefix --only ,bills anchors voids corrections amounts what-if customers)
	$(BENCH) --cluster --seconds 5
	$(BENCH) --failover 3
	$(BENCH) --alerts --seconds 3
	$(BENCH) --soak 3 --rate 50000 --accounts 50000
	$(BENCH) --archive 10000000 --accounts 10000 --move-to 16 --seconds 1
	$(BIN)/python -m tallymark_bench.peers.http_costs --rounds 9 --requests 4000
	$(BIN)/python -m tallymark_bench.bucket.run rates
	$(BIN)/python -m tallymark_bench.bucket.run waiting
	$(BIN)/python -m tallymark_bench.servers_for_tests

bench-cluster: $(VENV)/.server etcd ## the performance of a cluster on this machine, beside dev's, and its failovers
	$(BIN)/tallymark bench --cluster
	$(BIN)/tallymark bench --failover

bench-peers: $(VENV)/.peers core peers ## Tallymark, PostgreSQL and Redis at the same work, side by side
	$(BIN)/tallymark bench --peers

RATE ?= 300000
soak: $(VENV)/.server ## load, queries, archive and recycling for MINUTES=…, at RATE=… events/s or RATE=max
	$(BIN)/tallymark bench --soak $(or $(MINUTES),15) --rate $(RATE) $(SOAK)

EVENTS ?= 1_000_000_000
bench-archive: $(VENV)/.server ## a store with EVENTS=… in its archive; needs 32 GiB of disk for a thousand million, below TMPDIR
	$(BIN)/tallymark bench --archive $(subst _,,$(EVENTS))

bench-years: $(VENV)/.server ## ten years of a small business on the test clock; OPTIONS=--help lists other sizes
	$(BIN)/python -m tallymark_bench.years.run $(OPTIONS)

.PHONY: bench-bucket
bench-bucket: $(VENV)/.server core seaweedfs ## what the continuous backup costs callers; OPTIONS=--help lists the other measurements
	$(BIN)/python -m tallymark_bench.bucket.run $(or $(OPTIONS),rates)

bench-alerts: $(VENV)/.server etcd ## how soon alerts of a cluster are there, and how many an instance hands out
	$(BIN)/tallymark bench --alerts

clean: ## remove the virtual environment and caches
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
