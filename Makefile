# The commands of the project. Bare `make` lists the main ones.
#
# There are three tiers of tests (docs/testing.md):
#
#   make test        needs only Rust and a C compiler
#   .ci/run          what every change must pass; most of its steps are in tests/ci.mk
#   make test-long   everything else; it calls the targets in tests/long.mk

# Not .SHELLFLAGS, which the make of macOS ignores.
SHELL := /bin/bash -euo pipefail
.DEFAULT_GOAL := help

include scripts/builds.mk tests/ci.mk tests/long.mk

# Where `make run` and `make test` keep the state: memory or rocksdb. The log is always on disk.
STORE := memory
ifeq ($(STORE),rocksdb)
STORE_FEATURES := --features balsa-node/rocksdb,balsa-node/jemalloc
# Neither build can use the data of the other.
DEV_FLAGS := --data-dir balsa-dev-rocksdb
run test: deps
else ifneq ($(STORE),memory)
$(error STORE must be memory or rocksdb)
endif

# The flags that `make run` passes to `balsa dev`, and `make bench-engines` to its program.
ARGS :=

# Where `make install` puts the server. It builds first, unless FROM names a directory with the
# binaries, or it runs under sudo, where cargo is often missing and would leave files of root.
PREFIX ?= /usr/local
DESTDIR ?=
FROM :=

.PHONY: help run learn test build install dist check fmt docs clean proto console references screenshots doc

help:
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "  make %-12s %s\n", $$1, $$2 }'

run: ## Build and start three nodes, with their data in ./balsa-dev; ARGS="--nodes 5" passes flags to `balsa dev`
	$(BUILD_QUICK) $(STORE_FEATURES)
	@echo "In another terminal: export PATH=$(abspath $(TARGET_DIR))/debug:\$$PATH"
	@BALSA_DEV_MAKE_COMMAND="make run$(if $(STORE_FEATURES), STORE=$(STORE))" \
		exec $(TARGET_DIR)/debug/balsa dev $(DEV_FLAGS) $(ARGS)

learn: ## Serve the Raft course and its playground on this machine; needs Node.js
	@scripts/console
	cargo build $(SIMULATOR)
	@exec node console/scripts/learn.mjs $(SIM) $(PORT)

test: ## Run the tests that need only Rust and a C compiler; .ci/run has all that a change must pass
	$(if $(STORE_FEATURES),$(WITH_ROCKSDB)) $(RUN_TESTS) --tests --workspace $(addprefix --exclude ,$(EXTRAS)) $(STORE_FEATURES)
	@echo "docs/testing.md lists the tests that this leaves out."

build: deps ## Build balsa, kvctl and kvbench for production: optimized, with RocksDB
	cargo build $(FULL)

install: $(if $(FROM)$(SUDO_USER),,build) ## Install the production server below PREFIX (/usr/local); see docs/install.md
	@scripts/install "$(or $(FROM),$(TARGET_DIR)/release)" "$(PREFIX)" "$(DESTDIR)"

dist: deps $(addprefix $(TARGET_DIR)/etcd/,benchmark kubebench) ## Build balsa and kvctl for a release, optimized by a profile of a load; 20 minutes after `make build`
	scripts/dist $(TARGET_DIR) $(TARGET_DIR)/etcd
	@echo "They are in $(TARGET_DIR)/dist"

# --all-targets leaves out the tests that run only when they are named, and overrides --test.
# --benches includes the unit tests.
check: deps ## Check the format, licences and lints of the Rust code
	cargo fmt --all -- --check
	cd tools && cargo fmt -- --check
ifneq ($(shell command -v cargo-deny),)
	cargo deny check --allow duplicate bans licenses sources
	cargo deny --locked --manifest-path tools/Cargo.toml check --allow license-not-encountered licenses sources
else
	@echo "cargo-deny is not installed: licences and sources go unchecked (cargo install --locked cargo-deny)"
endif
	cargo clippy $(EVERYTHING) --lib --bins --examples --benches --test '*' -- -D warnings

fmt: ## Format the source
	cargo fmt --all
	cd tools && cargo fmt
	if [[ -d console/node_modules ]]; then npm --prefix console run --silent fmt; fi

docs: $(SIM_BUILD) ## Build the documentation site and check its links; needs mdBook, Python and Node.js
	@scripts/console viewer
	scripts/site $(SIM) $(TARGET_DIR)/site

clean: ## Remove what was built
	cargo clean
	rm -rf console/dist console/node_modules console/test-results

# What is generated on request.

# Generate the Rust code for the .proto files again.
proto:
	cargo run $(TOOLS) --package balsa-proto-codegen -- proto proto/src/generated

# Generate the bundle of the web console again, and build the viewer of simulated runs; needs Node.js.
console:
	@scripts/console bundle viewer

# Generate docs/flags.md and docs/metrics.md again; needs Python.
references: quick
	scripts/references $(TARGET_DIR)/debug

# Take the screenshots of the documents again.
screenshots: console build simulator
	CONSOLE_LONG=1 CONSOLE_WARM_UP=45 BALSA_SIM="$(abspath $(SIM))" \
		BALSA_BINARIES="$(abspath $(TARGET_DIR))/release" npm --prefix console test -- looks playground
	for image in docs/images/*.png; do cp "console/test-results/screenshots/$${image##*/}" "$$image"; done

# Build the libraries' documentation.
doc:
	cargo doc --locked --no-deps
	@echo "Open $(TARGET_DIR)/doc/balsa_raft_core/index.html"
