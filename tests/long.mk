# The long checks and the benchmarks. The Makefile includes this file.

# What `make sim` runs: seeds of five simulated minutes, and short ones.
FIRST_SEED ?= 1
SEEDS ?= 200
SHORT_SEEDS ?= 100
# The seeds of whole nodes that `make sim` runs in the quick build, and those of `make sim-nodes`.
QUICK_NODE_SEEDS ?= 40
NODE_SEEDS ?= 2000

# What `make bench` runs: the number of rounds, the loads (see `kvbench compare --help`), a factor
# for their sizes, and the program that it compares with etcd. PROFILE=dist selects the binaries
# that `make dist` has built, whose figures are the published ones.
ROUNDS ?= 3
LOADS ?= kubernetes,100kb,small,everyday,large,aged,replicas,tools
SCALE ?= 1
PROFILE ?= release
BALSA ?= $(TARGET_DIR)/$(PROFILE)/balsa
# An earlier build of it, which takes etcd's place. The results are then only printed.
EARLIER ?=
# Where it writes the pages and the charts, and how they describe the program. The commit is the last
# that changed what is measured, so loads that run before and after a change of the documents have
# one build. Cargo names a binary's directory after its profile. `make dist` may link a prebuilt
# RocksDB statically, so there only ROCKSDB_LIB_DIR tells.
REPORT ?= $(if $(filter 1,$(SCALE)),docs,$(TARGET_DIR)/bench)
MEASURED := crates proto tests/bench scripts/dist Cargo.*
UNCOMMITTED = $(if $(shell git status --porcelain -- $(MEASURED)), with changes)
BUILD_PROFILE = $(notdir $(abspath $(dir $(BALSA))))
BUILD_COMMAND = $(or $(COMMAND_$(BUILD_PROFILE)),profile $(BUILD_PROFILE))
COMMAND_release := make build
COMMAND_dist := make dist
IS_PREBUILT = $(if $(filter dist,$(BUILD_PROFILE)),$(ROCKSDB_LIB_DIR),$(shell ldd $(BALSA) 2>&1 | grep librocksdb))
ROCKSDB_BUILD = $(if $(IS_PREBUILT),prebuilt RocksDB,RocksDB compiled from source)
BUILD_NAME ?= commit $(shell git log -1 --format=%h -- $(MEASURED))$(UNCOMMITTED), $(BUILD_COMMAND), $(ROCKSDB_BUILD)

# What `make faults` runs: these rows, or all fixed ones. With TARGET=balsa it only checks Balsa's
# bounds, and leaves the page as it is.
ROWS ?=

# What `make compat` runs: these suites, or all, against one program or both; without TLS, with
# TLS, with mutual TLS and with authentication.
SUITES ?=
TARGET ?= balsa etcd
SECURITY ?= plain tls mtls auth
PROGRAM_balsa = $(TARGET_DIR)/release/balsa
PROGRAM_etcd = $(TARGET_DIR)/etcd/etcd

# Where the programs of the part `move` find what they run.
MOVE_FLAGS = --build "$(TARGET_DIR)/compat" --binaries "$(TARGET_DIR)/release" --etcd "$(TARGET_DIR)/etcd"

# What `make test-long` runs: these parts, or all.
PARTS ?=
LONG_PARTS := lints release libraries nodes upgrade timings sim instructions console platforms arm64 \
	packages fuzz faults compat move deploy dist
# What its part `deploy` runs: these sections of deploy/test, or all.
DEPLOYMENTS ?=

# What `make fuzz` runs, and for how many seconds each.
FUZZ_TARGETS ?= frames memberships log snapshots commands installations backups requests tokens \
	connections replies certificates archives
FUZZ_SECONDS ?= 60

.PHONY: test-long bench bench-clients bench-encryption bench-engines bench-neighbours faults doc-check sim sim-nodes instructions fuzz compat $(LONG_PARTS:%=long-%)

test-long: ## Run all that .ci/run leaves out, for hours; PARTS="compat fuzz" selects parts (docs/testing.md)
	$(if $(filter-out $(LONG_PARTS),$(PARTS)),$(error PARTS must be among: $(LONG_PARTS)))
	@failed=; for part in $(or $(PARTS),$(LONG_PARTS)); do \
		began=$$SECONDS commit=$$(git rev-parse --short HEAD) result=passed; \
		$(MAKE) --no-print-directory --jobs=1 long-$$part || { result=failed; failed+=" $$part"; }; \
		echo "== $$part $$result in $$((SECONDS - began)) s at $$commit"; \
	done; [[ -z $$failed ]] || { echo "Failed:$$failed"; exit 1; }

bench: embedded-clients $(addprefix $(TARGET_DIR)/etcd/,etcd benchmark kubebench) ## Compare Balsa with etcd, and update docs/performance.md; LOADS=small runs one group (CONTRIBUTING.md)
	@[[ -x $(BALSA) ]] || { echo "$(BALSA) does not exist; \`make dist\` builds the binaries of PROFILE=dist."; exit 1; }
	$(WITH_ROCKSDB) $(TARGET_DIR)/release/kvbench compare --balsa $(BALSA) --build "$(BUILD_NAME)" \
		--etcd $(TARGET_DIR)/etcd/etcd --clients $(TARGET_DIR)/etcd --check \
		--loads $(LOADS) --rounds $(ROUNDS) --scale $(SCALE) $(if $(EARLIER),--earlier $(EARLIER),--report $(REPORT))

# Compare the CPU time of balsa-client with that of etcd-client.
bench-clients: build
	@scripts/deps engines
	$(WITH_ROCKSDB) cargo run $(TOOLS) --release --package balsa-clients -- --balsa $(abspath $(BALSA)) --rounds $(ROUNDS)

# Measure the CPU time that encryption adds to backups, with the binaries of `make build` or PROFILE=dist.
bench-encryption:
	@scripts/deps
	$(WITH_ROCKSDB) scripts/bench-encryption $(dir $(BALSA)) $(ROUNDS) $(SCALE)

# Measure how one user's flood delays another user, in Balsa and etcd. With EARLIER, compare the
# rate of a flood that is alone instead.
bench-neighbours: build $(addprefix $(TARGET_DIR)/etcd/,etcd benchmark)
	$(WITH_ROCKSDB) scripts/bench-neighbours $(dir $(BALSA)) $(TARGET_DIR)/etcd --rounds $(ROUNDS) $(if $(EARLIER),--earlier $(EARLIER))

# Compare the Raft engine with openraft and d-engine; ARGS="--modes memory" passes flags.
bench-engines:
	@scripts/deps engines
	$(WITH_ROCKSDB) cargo test $(TOOLS) --release --package balsa-engines
	$(WITH_ROCKSDB) cargo run $(TOOLS) --release --package balsa-engines -- --rounds $(ROUNDS) $(ARGS)

faults: build $(addprefix $(TARGET_DIR)/etcd/,etcd kubebench) ## Compare Balsa with etcd on faulty disks and networks, as root, and update docs/faults.md; ROWS=mtu-leader runs one row
	@scripts/deps faults
	cargo test $(TOOLS) --package balsa-faults
	cargo run $(TOOLS) --package balsa-faults -- --balsa $(BALSA) --tools $(TARGET_DIR)/etcd \
		--logs $(TARGET_DIR)/faults $(ROWS) \
		$(if $(filter etcd,$(TARGET)),--page docs/faults.md --build "$(BUILD_NAME)",--without-etcd)

# The parts of test-long.

ONE_AT_A_TIME := --no-fail-fast -- --test-threads=1 --nocapture
UPGRADE_TEST := _the_latest_release_
ON_RELEASE := PROCESS_TESTS_ON="$(abspath $(TARGET_DIR))/release/balsa"

# Check the generated code. Lint the binaries without test support, the library without the server,
# and the remaining packages.
long-lints: doc-check
	@scripts/deps lints
	rm -rf $(TARGET_DIR)/generated
	cargo run $(TOOLS) --package balsa-proto-codegen -- proto $(TARGET_DIR)/generated
	@diff -rq $(TARGET_DIR)/generated proto/src/generated || { echo "Run \`make proto\`."; exit 1; }
	cargo clippy $(BINARIES) -- -D warnings
	cargo clippy --locked --package balsa-examples -- -D warnings
	cargo clippy $(TOOLS) --all-targets -- -D warnings

doc-check:
	RUSTDOC="$(CURDIR)/scripts/rustdoc-check" RUSTDOCFLAGS="-D warnings" \
		cargo doc $(EVERYTHING) --no-deps --keep-going --document-private-items

# The tests would otherwise spend minutes on replacing this kvctl with one that lacks S3.
long-release long-nodes long-timings: export CARGO_BIN_EXE_kvctl := $(abspath $(TARGET_DIR))/release/kvctl

long-release: build $(TARGET_DIR)/etcd/etcd
	$(ON_RELEASE) cargo test --locked --no-fail-fast --test etcd --test storage --test etcdctl --test process -- --test-threads=6
	$(ON_RELEASE) cargo test --locked --test process -- --ignored live_copies::
	cargo test $(FULL) --no-fail-fast --test api --test embedded

# This includes the test of a user's own state of 1 GB in RocksDB, which runs an example.
LARGE_STATE := --locked --package balsa-raft --features rocksdb-example --test large_state

long-libraries: deps
	$(WITH_ROCKSDB) cargo test --locked --release --features balsa-raft-storage/rocksdb --tests \
		--workspace $(addprefix --exclude balsa-,node cli bench) $(ONE_AT_A_TIME) --ignored
	$(WITH_ROCKSDB) cargo test --locked --package balsa-raft-storage --features rocksdb --lib rocksdb
	cargo test --locked --package balsa-raft-core --features serde --test it serde -- --include-ignored
	PROPTEST_CASES=10000 cargo test --locked --test fuzz
	cargo test $(TOOLS) --package balsa-compat-types
	cargo build $(LARGE_STATE) --example rocksdb_store
	$(WITH_ROCKSDB) cargo test $(LARGE_STATE) $(ONE_AT_A_TIME) --ignored

long-nodes long-timings: export PROCESS_TESTS_ON := $(abspath $(TARGET_DIR))/release/balsa

long-nodes: build $(TARGET_DIR)/etcd/etcd
	cargo test $(FULL) --test '*' $(ONE_AT_A_TIME) --ignored --skip $(UPGRADE_TEST)
	PROCESS_TESTS_FLAGS=--log-store=rocksdb cargo test $(FULL) --test process $(ONE_AT_A_TIME) --ignored crashes:: durability::

# Upgrade a cluster from the latest release and roll it back, then build that release's examples on
# the current crates. RELEASED_BALSA and RELEASED_KVCTL may name the release's programs, which are
# otherwise built once.
long-upgrade: extended
	[[ -n $${RELEASED_BALSA:-} && -n $${RELEASED_KVCTL:-} ]] || scripts/released
	PROCESS_TESTS_ON="$(EXTENDED_DIR)/balsa" cargo test --locked --test storage $(ONE_AT_A_TIME) --ignored $(UPGRADE_TEST)
	scripts/released --programs

long-timings: build $(TARGET_DIR)/etcd/benchmark
	cargo test $(FULL) --bench timings $(ONE_AT_A_TIME)
	go=$$(scripts/go "$(abspath $(TARGET_DIR))/etcd"); CGO_ENABLED=0 "$$go" test -C tests/bench/kubebench -mod=readonly .

# Catch the planted bugs, simulate SEEDS (200) clusters from FIRST_SEED (1), and model-check small
# ones.
sim: simulator
	cargo test $(SIMULATOR) --test planted
	$(SIM) run --first-seed $(FIRST_SEED) --seeds $(SEEDS)
	$(SIM) run --first-seed $(FIRST_SEED) --seeds $(SHORT_SEEDS) --short --min-limits
	@# A seed has one history: the simulator that `make test` builds must print the same bytes.
	cargo build --locked --bin sim
	for args in "run --seeds 20 --first-seed" "run --min-limits --seeds 20 --first-seed" replay; do \
		$(SIM) $$args $(FIRST_SEED) --short >$(TARGET_DIR)/sim-release.txt; \
		$(TARGET_DIR)/debug/sim $$args $(FIRST_SEED) --short | cmp - $(TARGET_DIR)/sim-release.txt; \
	done
	$(SIM) explore
	$(TARGET_DIR)/debug/sim nodes run --first-seed $(FIRST_SEED) --seeds $(QUICK_NODE_SEEDS)

# Catch the bugs planted in whole nodes, and simulate NODE_SEEDS (2000) of their clusters from
# FIRST_SEED (1), on an optimized build.
sim-nodes:
	cargo test --locked --release --package balsa-sim --features planted-bugs --test it --test planted_nodes
	cargo run --locked --release --package balsa-sim --features planted-bugs -- \
		nodes run --first-seed $(FIRST_SEED) --seeds $(NODE_SEEDS) --keep-going

# Count the instructions of a put and of a get; fail if they have grown by over 10 %.
instructions: $(TARGET_DIR)/etcd/benchmark
	@scripts/deps instructions
	cargo build $(FULL) --example instructions
	cargo build $(FULL)
	$(WITH_ROCKSDB) scripts/instructions $(TARGET_DIR)/release $(TARGET_DIR)/etcd/benchmark

# Fuzz each target for FUZZ_SECONDS (60), with cargo-fuzz and a nightly toolchain.
fuzz:
	@for target in $(FUZZ_TARGETS); do \
		mkdir -p "$(TARGET_DIR)/fuzz-corpus/$$target"; \
		cargo +nightly fuzz run --fuzz-dir tests/fuzz "$$target" \
			"$(TARGET_DIR)/fuzz-corpus/$$target" "tests/fuzz/corpus/$$target" \
			-- -max_total_time=$(FUZZ_SECONDS) -max_len=4096 -print_final_stats=1; \
	done

# Run people's clients and programs against Balsa and etcd; SUITES=go runs one of them, TARGET=etcd
# one side, SECURITY=mtls only mutual TLS.
compat: $(if $(filter balsa,$(TARGET)),build) $(TARGET_DIR)/etcd/etcd
	@scripts/deps compat
	tests/compat/run --build "$(TARGET_DIR)/compat" --etcdctl "$(TARGET_DIR)/etcd/etcdctl" \
		$(foreach name,$(TARGET),--program "$(name)=$(PROGRAM_$(name))") \
		$(addprefix --security=,$(SECURITY)) $(SUITES)

# Move Kubernetes from etcd to a standby and back, measure the recorder, and rebuild a cluster from
# its bucket; needs an idle machine.
long-move: build $(addprefix $(TARGET_DIR)/etcd/,etcd kubebench)
	tests/compat/move/kubernetes $(MOVE_FLAGS)
	tests/compat/move/recorder $(MOVE_FLAGS) --source balsa
	tests/compat/move/recorder $(MOVE_FLAGS) --source etcd
	tests/compat/move/rebuild $(MOVE_FLAGS)
	tests/compat/move/undelete $(MOVE_FLAGS)

# Follow docs/deploy/ with Docker, systemd and Kubernetes, as root. Packages and releases contain
# RocksDB, so these two parts compile it even if there is a prebuilt one.
long-deploy:
	env -u ROCKSDB_LIB_DIR $(MAKE) --no-print-directory build
	deploy/test "$(TARGET_DIR)/release" $(DEPLOYMENTS)

long-dist:
	env -u ROCKSDB_LIB_DIR $(MAKE) --no-print-directory dist

long-sim: sim sim-nodes

long-instructions long-fuzz long-compat: long-%: %

long-faults:
	$(MAKE) --no-print-directory faults TARGET=balsa

# One test at a time, because some of them measure latencies.
long-console: build simulator
	@scripts/deps console
	@scripts/deps firefox
	CONSOLE_LONG=1 CONSOLE_KEYS=2000000 BALSA_SIM="$(abspath $(SIM))" \
		BALSA_BINARIES="$(abspath $(TARGET_DIR))/release" npm --prefix console test -- --workers=1

long-packages:
	scripts/check-packages

long-platforms:
	scripts/cross-check

# Cross-compile the server for arm64, and run it under qemu-user in a cluster with x86-64 members.
# Then run the tests of the storage crate there. Both cargo commands select the same packages and a
# test, so that the dependencies are compiled only once.
ARM64 := aarch64-unknown-linux-gnu
ARM64_DIR := $(abspath $(TARGET_DIR))/arm64
ARM64_BUILD := --locked --target $(ARM64) --target-dir $(ARM64_DIR) --package balsa-node \
	--package balsa-raft-storage --features balsa-node/rocksdb,balsa-node/jemalloc --test stores
# jemalloc is built for pages of 64 KiB, as in a release for arm64.
FOR_ARM64 := env -u CXX ROCKSDB_LIB_DIR=$(ARM64_DIR)/rocksdb ROCKSDB_STATIC=1 JEMALLOC_SYS_WITH_LG_PAGE=16 \
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=$(CURDIR)/tests/arm64/emulate \
	QEMU_LD_PREFIX=/usr/aarch64-linux-gnu

long-arm64: build
	@scripts/deps arm64
	rustup target add $(ARM64)
	tests/arm64/rocksdb $(ARM64_DIR)/rocksdb
	$(FOR_ARM64) cargo build $(ARM64_BUILD) --bin balsa
	$(FOR_ARM64) tests/arm64/cluster --build $(ARM64_DIR) --x86-64 $(TARGET_DIR)/release/balsa \
		--arm64 $(ARM64_DIR)/$(ARM64)/debug/balsa
	$(FOR_ARM64) cargo test $(ARM64_BUILD) --lib --no-fail-fast
