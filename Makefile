# Every command of the project; bare `make` lists them.
#
# There are two builds (docs/adr/0024-quick-build.md):
#
#   quick   profile dev, without RocksDB    make run, make test    needs Rust, make and a C compiler
#   full    profile release, with RocksDB   everything else        needs what scripts/deps lists
#
# Set ROCKSDB_LIB_DIR to link a prebuilt RocksDB instead of compiling it.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

BINARIES := --locked --package balsa-node --package balsa-cli
# The packages whose code or tests differ in the full build. The simulator is not among them: its
# tests would turn on the planted bugs in balsa too.
FULL := $(BINARIES) --package balsa-bench --package balsa-raft-storage --release \
	--features balsa-node/rocksdb,balsa-cli/etcd-tests
# All code, for clippy and rustdoc.
EVERYTHING := --locked --workspace --features balsa-node/rocksdb,balsa-cli/etcd-tests

ifeq ($(CI),true)
export CARGO_TARGET_DIR ?= $(HOME)/.cache/balsa-target
endif
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)

# The same for every command: a changed CXX would compile RocksDB again.
ifneq ($(shell command -v ccache),)
export CXX := ccache g++
endif

# What `make sim` runs: seeds of five simulated minutes, and short ones.
FIRST_SEED ?= 1
SEEDS ?= 200
SHORT_SEEDS ?= 100

# What `make bench` runs: the number of rounds, the loads (see `kvbench compare --help`), the
# program that it compares with etcd, and where it writes the charts.
ROUNDS ?= 3
LOADS ?= kubernetes,small
BALSA ?= $(TARGET_DIR)/release/balsa
CHARTS ?= $(TARGET_DIR)/charts

# What `make compat` runs: these suites, or all, against one program or both; without TLS, with
# TLS, with mutual TLS and with authentication.
SUITES ?=
TARGET ?= balsa etcd
SECURITY ?= plain tls mtls auth
PROGRAM_balsa = $(TARGET_DIR)/release/balsa
PROGRAM_etcd = $(TARGET_DIR)/etcd/etcd

# What `make deploy-test` runs: these parts, or all.
PARTS ?=

# What `make fuzz` runs, and for how many seconds each.
FUZZ_TARGETS ?= frames memberships log snapshots commands installations backups requests tokens
FUZZ_SECONDS ?= 60

.PHONY: help run test deps build dist test-all test-full test-long compat deploy-test check sim
.PHONY: console test-console screenshots
.PHONY: instructions fuzz bench fmt doc docs test-docs clean announce fmt-check clippy doc-check rules deny

help: ## List the commands
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "  make %-12s %s\n", $$1, $$2 }'

run: console ## Build and start a single node on etcd's ports, with its data in ./default.balsa
	@# Selecting binaries instead of packages gives the dependencies the features of `make test`.
	cargo build --locked --bin balsa --bin kvctl
	@echo "To try it, in another terminal: $(TARGET_DIR)/debug/kvctl put greeting hello"
	@echo "The web console: http://localhost:2379/console"
	exec $(TARGET_DIR)/debug/balsa

test: ## Run the tests that need no RocksDB, Go or network
	@scripts/test

console: ## Bundle the web console, if Node.js is installed; `make run` and `make build` do this too
	@scripts/console

test-console: ## Check the web console's sources, and test it in Chromium against the quick build
	@scripts/deps console
	@scripts/console --required
	npm --prefix console run --silent check
	cargo test --locked --no-run --quiet
	BALSA_BINARIES="$(abspath $(TARGET_DIR))/debug" npm --prefix console test

screenshots: build ## Take the screenshots of the documents again
	CONSOLE_WARM_UP=45 BALSA_BINARIES="$(abspath $(TARGET_DIR))/release" npm --prefix console test -- looks
	for image in docs/images/*.png; do cp "console/test-results/screenshots/$${image##*/}" "$$image"; done

deps: ## Install the system packages for the full build with apt, or list them when not root
	@scripts/deps

build: deps announce console ## Build balsa, kvctl and kvbench for production: optimized, with the state on RocksDB
	cargo build $(FULL)

dist: deps $(TARGET_DIR)/etcd/benchmark ## Build balsa and kvctl for a release, optimized by a profile of a load; 20 minutes after `make build`
	@scripts/console --required
	scripts/dist $(TARGET_DIR) $(TARGET_DIR)/etcd/benchmark
	@echo "They are in $(TARGET_DIR)/dist"

test-all: console test test-console test-docs test-full ## Run all tests except the long ones

test-full: deps announce $(TARGET_DIR)/etcd/etcd
	@scripts/test "the libraries without RocksDB, which make test covers" $(FULL)
	go=$$(scripts/go "$(abspath $(TARGET_DIR))/etcd"); CGO_ENABLED=0 "$$go" test -C crates/bench/kubebench -mod=readonly .

test-long: deps announce $(TARGET_DIR)/etcd/benchmark ## Run the long forms of tests; best on an idle machine
	@scripts/deps console
	@scripts/console --required
	cargo test $(FULL) --tests --no-fail-fast -- --ignored --test-threads=1 --nocapture
	cargo test --locked --release --workspace --tests --no-fail-fast \
		$(addprefix --exclude balsa-,node cli bench raft-storage compat) -- --ignored --test-threads=1 --nocapture
	cargo build $(FULL)
	CONSOLE_KEYS=2000000 BALSA_BINARIES="$(abspath $(TARGET_DIR))/release" npm --prefix console test -- scale

compat: $(if $(filter balsa,$(TARGET)),build) $(TARGET_DIR)/etcd/etcd ## Run people's clients and programs against Balsa and etcd; SUITES=go runs one of them, TARGET=etcd one side, SECURITY=mtls only mutual TLS
	@scripts/deps compat
	compat/run --build "$(TARGET_DIR)/compat" --etcdctl "$(TARGET_DIR)/etcd/etcdctl" \
		$(foreach name,$(TARGET),--program "$(name)=$(PROGRAM_$(name))") \
		$(addprefix --security=,$(SECURITY)) $(SUITES)

deploy-test: build ## Follow docs/deploy.md with Docker, systemd and Kubernetes, as root; PARTS=compose runs one part
	deploy/test "$(TARGET_DIR)/release" $(PARTS)

check: fmt-check clippy doc-check rules deny ## Everything that must hold before a commit: format, clippy, docs, rules

# With a prebuilt RocksDB, this reuses the libraries of the full build.
sim: SELECTION := $(if $(ROCKSDB_LIB_DIR),$(FULL),--locked --release)
sim: SIM := $(if $(ROCKSDB_LIB_DIR),LD_LIBRARY_PATH=$(ROCKSDB_LIB_DIR) )$(TARGET_DIR)/release/sim
sim: ## Simulate SEEDS (200) clusters from FIRST_SEED (1) for five minutes each, then model-check small ones
	cargo build $(SELECTION) --package balsa-sim --bin sim
	$(SIM) run --first-seed $(FIRST_SEED) --seeds $(SEEDS)
	$(SIM) run --first-seed $(FIRST_SEED) --seeds $(SHORT_SEEDS) --short --least-limits
	@# A seed has one history: the simulator that `make test` builds must print the same bytes.
	cargo test --locked --no-run --quiet
	for args in "run --seeds 20 --first-seed" "run --least-limits --seeds 20 --first-seed" replay; do \
		$(SIM) $$args $(FIRST_SEED) --short >$(TARGET_DIR)/sim-release.txt; \
		$(TARGET_DIR)/debug/sim $$args $(FIRST_SEED) --short | cmp - $(TARGET_DIR)/sim-release.txt; \
	done
	$(SIM) exactly-once --first-seed $(FIRST_SEED) --seeds $(SEEDS)
	$(SIM) explore

instructions: announce ## Count the instructions of a put and of a get; fail if they have grown by over 10 %
	@scripts/deps instructions
	cargo build $(FULL) --example instructions
	scripts/instructions $(TARGET_DIR)/release/examples/instructions

fuzz: ## Fuzz each target for FUZZ_SECONDS (60), with cargo-fuzz and a nightly toolchain
	@for target in $(FUZZ_TARGETS); do \
		mkdir -p "$(TARGET_DIR)/fuzz-corpus/$$target"; \
		cargo +nightly fuzz run --fuzz-dir fuzz "$$target" \
			"$(TARGET_DIR)/fuzz-corpus/$$target" "fuzz/corpus/$$target" \
			-- -max_total_time=$(FUZZ_SECONDS) -max_len=4096 -print_final_stats=1; \
	done

bench: build $(addprefix $(TARGET_DIR)/etcd/,etcd benchmark kubebench) ## Compare balsa with etcd under real clients and draw charts; needs a quiet machine and 4 to 5 minutes for each of ROUNDS (3); LOADS=small runs one group
	$(TARGET_DIR)/release/kvbench compare --balsa $(BALSA) --etcd $(TARGET_DIR)/etcd/etcd \
		--kubebench $(TARGET_DIR)/etcd/kubebench --benchmark $(TARGET_DIR)/etcd/benchmark \
		--loads $(LOADS) --rounds $(ROUNDS) --charts $(CHARTS)

$(TARGET_DIR)/etcd/etcd:
	scripts/etcd "$(abspath $(@D))"

# etcd's own load tool, beside etcd.
$(TARGET_DIR)/etcd/benchmark: crates/bench/benchmark/go.mod
	directory=$$(scripts/etcd "$(abspath $(@D))"); go=$$(scripts/go "$$directory"); \
		cd $(<D); CGO_ENABLED=0 "$$go" build -mod=readonly -o "$$directory/benchmark" go.etcd.io/etcd/v3/tools/benchmark

# The Kubernetes load, which runs against any endpoint.
$(TARGET_DIR)/etcd/kubebench: $(wildcard crates/bench/kubebench/*)
	directory=$$(scripts/etcd "$(abspath $(@D))"); go=$$(scripts/go "$$directory"); \
		cd $(<D); CGO_ENABLED=0 "$$go" build -mod=readonly -o "$$directory/kubebench" .

fmt: ## Format the source
	cargo fmt --all
	if [[ -d console/node_modules ]]; then npm --prefix console run --silent fmt; fi

doc: ## Build the libraries' documentation
	cargo doc --locked --no-deps
	@echo "Open $(TARGET_DIR)/doc/raft_core/index.html"

docs: ## Build the documentation site and check its links; needs mdBook, Python and Node.js
	@scripts/console --required
	cargo build --locked --bin balsa --bin kvctl --bin sim --features balsa-sim/planted-bugs
	scripts/site $(TARGET_DIR)/debug $(TARGET_DIR)/site

test-docs: ## Run the commands of the tutorials and build the site, with the binaries of `make test`
	@scripts/console --required
	cargo test --locked --no-run --quiet
	scripts/tutorial $(TARGET_DIR)/debug docs/start.md
	scripts/tutorial $(TARGET_DIR)/debug docs/tutorials/cluster.md
	scripts/tutorial $(TARGET_DIR)/debug docs/tutorials/embedding.md embed \
		'$(abspath $(TARGET_DIR))/debug/examples/serve &' 'until kvctl endpoint health; do sleep 1; done'
	scripts/site $(TARGET_DIR)/debug $(TARGET_DIR)/site

clean: ## Remove what was built
	cargo clean
	rm -rf console/dist console/node_modules console/test-results crates/console/bundle/*

# The parts of `check`; it only looks, `make fmt` is what changes files.

fmt-check:
	cargo fmt --all -- --check

# All code; then the binaries without test support; then the library without the server.
clippy:
	@scripts/deps check
	cargo clippy $(EVERYTHING) --all-targets -- -D warnings
	cargo clippy $(BINARIES) -- -D warnings
	cargo clippy --locked --package balsa-examples -- -D warnings

doc-check:
	RUSTDOCFLAGS="-D warnings" cargo doc $(EVERYTHING) --no-deps --document-private-items

rules:
	cargo test --locked --package balsa-testkit --no-default-features --test repository

deny:
	@if command -v cargo-deny >/dev/null; then \
		cargo deny check --hide-inclusion-graph bans licenses sources; \
	else \
		echo "cargo-deny is not installed: licences and sources go unchecked (cargo install --locked cargo-deny)"; \
	fi

announce:
	@scripts/announce-rocksdb "$(TARGET_DIR)"
