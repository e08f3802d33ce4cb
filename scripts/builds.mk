# How Balsa and the tools of its tests are built. The Makefile includes this file.
#
# There are two builds (docs/adr/0024-builds.md):
#
#   quick   profile dev, without RocksDB    make run, make test    needs Rust, make and a C compiler
#   full    profile release, with RocksDB   make build             needs what scripts/deps lists
#
# docs/adr/0025-tests.md says which tests run on which build.
#
# Set ROCKSDB_LIB_DIR to link a prebuilt RocksDB instead of compiling it.

BINARIES := --locked --package balsa-node --package balsa-cli
FULL := $(BINARIES) --package balsa-bench --release --features balsa-node/production,balsa-cli/production
# Selecting binaries instead of packages gives the dependencies the features of `make test`.
BUILD_QUICK := cargo build --locked --bin balsa --bin kvctl
# The simulator. Its planted bugs are off until a test or a flag switches one on. Whole nodes are
# simulated in the quick build instead, which has compiled their dependencies already.
SIMULATOR := --locked --release --package balsa-sim --no-default-features --features planted-bugs
# The only other configuration that .ci/run builds. It shares its dependencies with the quick build.
# It optimizes the transport, in which the tests with real processes spend the most time.
EXTENDED := --locked --config profile.dev.package.balsa-raft-net.opt-level=1 \
	--features balsa-node/rocksdb,balsa-node/jemalloc,balsa-raft/rocksdb-example,balsa-sim/planted-bugs
# All code, for clippy and rustdoc.
EVERYTHING := $(EXTENDED),balsa-node/production,balsa-cli/production,balsa-raft-core/serde

# The packages whose tests `make test` leaves to `make test-extras`.
EXTRAS := balsa-examples balsa-bench
# cargo-nextest runs the tests of all binaries side by side, and kills a test that hangs. Without the
# two variables, each test would run cargo to find the programs.
PROGRAMS = $(foreach name,balsa kvctl,CARGO_BIN_EXE_$(name)="$(abspath $(TARGET_DIR))/debug/$(name)")
NEXTEST = $(PROGRAMS) cargo nextest run --locked
CARGO_TEST = $(PROGRAMS) RUST_TEST_THREADS=$${RUST_TEST_THREADS:-8} cargo test --locked --no-fail-fast --quiet
RUN_TESTS = env -u PROCESS_TESTS_ON $(if $(shell command -v cargo-nextest),$(NEXTEST),$(CARGO_TEST))

# A first build is faster this way. Cargo by itself builds incrementally, and so does
# `make test CARGO_INCREMENTAL=1`, which reuses those builds.
export CARGO_INCREMENTAL ?= 0
ifeq ($(CARGO_INCREMENTAL),0)
export CARGO_PROFILE_DEV_CODEGEN_UNITS ?= 4
endif

ifeq ($(CI),true)
export CARGO_TARGET_DIR ?= $(HOME)/.cache/balsa-target
endif
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
EXTENDED_DIR := $(abspath $(TARGET_DIR))/debug/extended
# The simulator behind the site and the console's tests: that of the target `simulator` or `extended`.
SIM_BUILD := simulator
SIM := $(if $(filter extended,$(SIM_BUILD)),$(EXTENDED_DIR),$(TARGET_DIR)/release)/sim
# The packages outside the main workspace.
TOOLS := --locked --manifest-path tools/Cargo.toml --target-dir $(TARGET_DIR)

# Only the executables of balsa-node have an rpath to a prebuilt RocksDB.
WITH_ROCKSDB := $(if $(ROCKSDB_LIB_DIR),LD_LIBRARY_PATH="$(ROCKSDB_LIB_DIR)")

# jemalloc aborts on a kernel whose pages are larger than those that it was built for.
ifeq ($(shell uname -sm),Linux aarch64)
export JEMALLOC_SYS_WITH_LG_PAGE ?= 16
# RocksDB then checksums with the processor's instructions, after checking that it has them.
export CXXFLAGS ?= -march=armv8-a+crc+crypto
endif

# The same for every command: a changed CXX would compile RocksDB again.
ifneq ($(shell command -v ccache),)
export CXX := ccache g++
endif

.PHONY: quick simulator viewer

quick:
	$(BUILD_QUICK)

# The viewer that the simulator puts into its pages. The simulations run without it.
viewer:
	@scripts/console viewer || echo "Continuing without the viewer: the simulator cannot write pages." >&2

simulator: viewer
	cargo build $(SIMULATOR)

$(TARGET_DIR)/etcd/etcd:
	scripts/etcd "$(abspath $(@D))"

# etcd's own load tool, beside etcd.
$(TARGET_DIR)/etcd/benchmark: tests/bench/benchmark/go.mod
	directory=$$(scripts/etcd "$(abspath $(@D))"); go=$$(scripts/go "$$directory"); \
		cd $(<D); CGO_ENABLED=0 "$$go" build -mod=readonly -o "$$directory/benchmark" go.etcd.io/etcd/v3/tools/benchmark

# The Kubernetes load and single operations, which run against any endpoint.
$(TARGET_DIR)/etcd/kubebench: $(wildcard tests/bench/kubebench/*)
	directory=$$(scripts/etcd "$(abspath $(@D))"); go=$$(scripts/go "$$directory"); \
		cd $(<D); CGO_ENABLED=0 "$$go" build -mod=readonly -o "$$directory/kubebench" .

# The programs that embed Balsa and etcd. The second is built in the module of etcd's server, with
# the flags of scripts/etcd, so that nothing is compiled twice.
.PHONY: embedded-clients
embedded-clients: build $(TARGET_DIR)/etcd/embedded-etcd
	cargo build $(FULL) --package balsa-embedded

$(TARGET_DIR)/etcd/embedded-etcd: tests/bench/embedded/etcd.go tests/testkit/etcd/go.mod
	directory=$$(scripts/etcd "$(abspath $(@D))"); go=$$(scripts/go "$$directory"); \
		CGO_ENABLED=0 "$$go" build -C tests/testkit/etcd -mod=readonly -gcflags=all=-dwarf=false -ldflags=-w \
		-o "$$directory/embedded-etcd" "$(abspath $<)"
