# Every command of the project; bare `make` lists them.
#
# There are two builds: the full one, which all commands share, and the small one, which
# `make run` makes where the full one is not there (docs/adr/0015-two-builds.md). Both have
# the profile release. Only `make dist` has another one.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

# The full build: every package with its default features; RocksDB is one of them.
SELECTION := --workspace --features balsa-node/rocksdb
# The small build: balsa and kvctl without RocksDB.
SMALL := --package balsa-node --package balsa-cli --no-default-features --features balsa-node/server

ifeq ($(CI),true)
export CARGO_TARGET_DIR ?= $(HOME)/.cache/balsa-target
endif
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
# A directory of its own, so that neither build replaces what the other one has made.
SMALL_DIR := $(TARGET_DIR)/small

# The same for every command: a changed CXX would compile RocksDB again.
ifneq ($(shell command -v ccache),)
export CXX := ccache g++
endif

# What `make sim` runs: seeds of five simulated minutes, and short ones.
FIRST_SEED ?= 1
SEEDS ?= 200
SHORT_SEEDS ?= 100

# The rounds of `make bench`, which each measure both programs twice, and the program that it
# measures.
ROUNDS ?= 3
BALSA ?= $(TARGET_DIR)/release/balsa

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

.PHONY: help run small deps build dist test proofs compat deploy-test check sim instructions fuzz bench fmt doc clean
.PHONY: announce fmt-check clippy doc-check rules deny equal-histories

help: ## List the commands
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "  make %-12s %s\n", $$1, $$2 }'

ifeq ($(wildcard $(TARGET_DIR)/release/balsa),)
run: small
run: PROGRAMS := $(SMALL_DIR)/release
else
run: build
run: PROGRAMS := $(TARGET_DIR)/release
endif
run: ## Start a single node on etcd's ports, with its data in ./default.balsa; builds what that needs in some minutes
	@echo "To try it, in another terminal: $(PROGRAMS)/kvctl put greeting hello"
	exec $(PROGRAMS)/balsa

small:
	@scripts/deps small
	cargo build --release --target-dir $(SMALL_DIR) $(SMALL)

deps: ## Install g++, libclang and protoc by apt, or say how (when not root)
	@scripts/deps

build: deps announce ## Build everything, with RocksDB: the state is on disk then, and may be larger than memory
	cargo build --release $(SELECTION)

dist: deps $(TARGET_DIR)/etcd/benchmark ## Build balsa and kvctl for a release, optimized by a profile of a load; 20 minutes after `make build`
	scripts/dist $(TARGET_DIR) $(TARGET_DIR)/etcd/benchmark
	@echo "They are in $(TARGET_DIR)/dist"

test: deps announce ## Run all tests
	cargo test --release $(SELECTION)
	cargo test --release --package balsa-sim --features planted-bugs

proofs: deps announce $(TARGET_DIR)/etcd/benchmark ## Run the long forms of tests, which `make test` leaves out; best on a quiet machine
	cargo test --release $(SELECTION) --tests -- --ignored --test-threads=1 --nocapture

compat: $(if $(filter balsa,$(TARGET)),build) ## Run people's clients and programs against Balsa and etcd; SUITES=go runs one of them, TARGET=etcd one side, SECURITY=mtls only mutual TLS
	@scripts/deps compat
	scripts/etcd "$(abspath $(TARGET_DIR))/etcd"
	compat/run --build "$(TARGET_DIR)/compat" --etcdctl "$(TARGET_DIR)/etcd/etcdctl" \
		$(foreach name,$(TARGET),--program "$(name)=$(PROGRAM_$(name))") \
		$(addprefix --security=,$(SECURITY)) $(SUITES)

deploy-test: build ## Follow docs/deploy.md with Docker, systemd and Kubernetes, as root; PARTS=compose runs one part
	deploy/test "$(TARGET_DIR)/release" $(PARTS)

check: fmt-check clippy doc-check rules deny ## Everything that must hold before a commit: format, clippy, docs, rules

sim: ## Simulate clusters: SEEDS seeds (200) of five minutes from FIRST_SEED (1) on, short ones with least limits, and compare debug with release; then meet every state of small clusters
	cargo run --release --package balsa-sim -- run --first-seed $(FIRST_SEED) --seeds $(SEEDS)
	cargo run --release --package balsa-sim -- run --first-seed $(FIRST_SEED) --seeds $(SHORT_SEEDS) --short --least-limits
	@$(MAKE) --no-print-directory equal-histories ARGS="run --first-seed $(FIRST_SEED) --seeds 20 --short"
	@$(MAKE) --no-print-directory equal-histories ARGS="run --first-seed $(FIRST_SEED) --seeds 20 --short --least-limits"
	@$(MAKE) --no-print-directory equal-histories ARGS="replay $(FIRST_SEED) --short"
	cargo run --release --package balsa-sim -- explore

# One seed is one history: processes built for debug and for release print the same bytes.
equal-histories:
	cargo run --release --package balsa-sim -- $(ARGS) >$(TARGET_DIR)/sim-release.txt
	cargo run --package balsa-sim -- $(ARGS) >$(TARGET_DIR)/sim-debug.txt
	cmp $(TARGET_DIR)/sim-release.txt $(TARGET_DIR)/sim-debug.txt

instructions: announce ## Count the instructions of a put and of a get; fail if they have grown by over 10 %
	@scripts/deps instructions
	cargo build --release $(SELECTION) --example instructions
	scripts/instructions $(TARGET_DIR)/release/examples/instructions

fuzz: ## Fuzz each target for FUZZ_SECONDS (60), with cargo-fuzz and a nightly toolchain
	@for target in $(FUZZ_TARGETS); do \
		mkdir -p "$(TARGET_DIR)/fuzz-corpus/$$target"; \
		cargo +nightly fuzz run --fuzz-dir fuzz "$$target" \
			"$(TARGET_DIR)/fuzz-corpus/$$target" "fuzz/corpus/$$target" \
			-- -max_total_time=$(FUZZ_SECONDS) -max_len=4096 -print_final_stats=1; \
	done

bench: build $(TARGET_DIR)/etcd/benchmark ## Compare balsa with etcd in ROUNDS (3) rounds, under the loads of kvbench and of etcd's own benchmark; needs a quiet machine and a quarter of an hour
	$(TARGET_DIR)/release/kvbench compare --balsa $(BALSA) \
		--etcd $(TARGET_DIR)/etcd/etcd --benchmark $(TARGET_DIR)/etcd/benchmark --rounds $(ROUNDS)

# etcd's own load tool, beside etcd.
$(TARGET_DIR)/etcd/benchmark: crates/bench/benchmark/go.mod
	directory=$$(scripts/etcd "$(abspath $(@D))"); go=$$(scripts/go "$$directory"); \
		cd $(<D); CGO_ENABLED=0 "$$go" build -mod=readonly -o "$$directory/benchmark" go.etcd.io/etcd/v3/tools/benchmark

fmt: ## Format the source
	cargo fmt --all

doc: ## Build the libraries' documentation
	cargo doc --release --no-deps $(SELECTION)
	@echo "Open $(TARGET_DIR)/doc/raft_core/index.html"

clean: ## Remove what was built
	cargo clean

# The parts of `check`; it only looks, `make fmt` is what changes files.

fmt-check:
	cargo fmt --all -- --check

clippy:
	cargo clippy --release $(SELECTION) --all-targets -- -D warnings
	cargo clippy --release $(SMALL) -- -D warnings
	cargo clippy --release --package balsa-examples -- -D warnings

doc-check:
	RUSTDOCFLAGS="-D warnings" cargo doc --release --no-deps --document-private-items $(SELECTION)

rules:
	cargo test --package balsa-testkit --no-default-features --test repository -- --nocapture

deny:
	@if command -v cargo-deny >/dev/null; then \
		cargo deny check --hide-inclusion-graph bans licenses sources; \
	else \
		echo "cargo-deny is not installed: licences and sources go unchecked (cargo install --locked cargo-deny)"; \
	fi

announce:
	@scripts/announce-rocksdb "$(TARGET_DIR)" $(SELECTION)
