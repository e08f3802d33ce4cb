# The steps of .ci/run. The Makefile includes this file.

# The process tests that .ci/run repeats on RocksDB, since they depend on the store. The part
# `release` of `make test-long` repeats all.
ON_ROCKSDB := basics:: compaction:: crashes:: durability:: linearizable:: live_copies:: lost_tails:: \
	offline:: reads:: revision_bump:: wal_dir::

.PHONY: deps check-console test-extras extended test-extended test-console test-docs test-full fmt-check clippy deny lint

# Install the system packages for the full build with apt, or list them when not root.
deps:
	@scripts/deps

# Check that the bundle of the web console, which is checked in, matches its sources.
check-console:
	@scripts/console check

# Run the doctests, the tests of the examples and benchmarks, and the checks of the repository.
test-extras:
	@scripts/test --extras

# Build the server with RocksDB and the simulator with its planted bugs. They are copied, since the
# next quick build replaces them. Compiling their tests in the same command keeps the cores busy.
extended: quick-rocksdb viewer
	cargo build $(EXTENDED) --bin balsa --bin sim --test embedded --test stores --test planted \
		--example rocksdb_store --test large_state
	mkdir -p $(EXTENDED_DIR)
	install $(TARGET_DIR)/debug/balsa $(EXTENDED_DIR)
	install $(TARGET_DIR)/debug/sim $(EXTENDED_DIR)/sim.bin
	@# The simulator links RocksDB too, and a browser must not inherit that library path.
	printf '#!/bin/sh\n%s exec "$$0.bin" "$$@"\n' '$(WITH_ROCKSDB)' >$(EXTENDED_DIR)/sim
	chmod +x $(EXTENDED_DIR)/sim

# Test the stores, the embedded node and a user's state on RocksDB, the course, and the model checker
# with planted bugs. The simulations that catch planted bugs need the optimized build of `make sim`.
test-extended: extended
	$(WITH_ROCKSDB) cargo test $(EXTENDED) --test stores rocksdb
	$(WITH_ROCKSDB) cargo test $(EXTENDED) --test large_state
	$(WITH_ROCKSDB) cargo test $(EXTENDED) --test embedded --test planted -- --test-threads=6 --skip mutations::

# Check the web console's sources, and test it in Chromium against the quick build.
test-console: $(SIM_BUILD)
	@scripts/deps console
	@scripts/console bundle viewer
	npm --prefix console run --silent check
	$(BUILD_QUICK)
	BALSA_SIM="$(abspath $(SIM))" BALSA_BINARIES="$(abspath $(TARGET_DIR))/debug" npm --prefix console test

# Build the site, check the generated references, and run the commands of the tutorials.
test-docs: docs
	cargo build --locked --bins --examples
	scripts/references --check $(TARGET_DIR)/debug
	scripts/tutorial $(TARGET_DIR)/debug README.md 'balsa dev >dev.log &' \
		'until grep -q "is ready" dev.log; do sleep 1; done'
	scripts/tutorial $(TARGET_DIR)/debug docs/install.md
	scripts/tutorial $(TARGET_DIR)/debug docs/start.md
	scripts/tutorial $(TARGET_DIR)/debug docs/tutorials/cluster.md
	scripts/tutorial $(TARGET_DIR)/debug docs/operations/backups.md 'balsa 2>source.log &' \
		'until kvctl endpoint health; do sleep 1; done'
	scripts/tutorial $(TARGET_DIR)/debug docs/operations/deleted-keys.md 'balsa 2>source.log &' \
		'kvctl backup record archive 2>record.log &' 'until kvctl backup verify archive; do sleep 1; done' \
		'kvctl put /app/orders/1 apple && kvctl put /app/orders/2 pear && kvctl del --prefix /app/orders/' \
		'until kvctl backup verify archive | grep "restored is 4"; do sleep 1; done'
	scripts/tutorial $(TARGET_DIR)/debug docs/operations/standby.md
	scripts/tutorial $(TARGET_DIR)/debug docs/operations/encryption.md 'balsa 2>source.log &' \
		'until kvctl endpoint health; do sleep 1; done'
	scripts/tutorial $(TARGET_DIR)/debug docs/tutorials/client.md 'balsa dev >dev.log &' \
		'until grep -q "is ready" dev.log; do sleep 1; done' remote
	scripts/tutorial $(TARGET_DIR)/debug docs/tutorials/embedding.md embed \
		'$(abspath $(TARGET_DIR))/debug/examples/serve &' 'until kvctl endpoint health; do sleep 1; done'

# Runs the tests that need RocksDB or etcd on the server $(1), and the process tests that $(2) selects.
define test-server
PROCESS_TESTS_ON="$(abspath $(1))" cargo test --locked --no-fail-fast --test etcd --test storage --test etcdctl -- --test-threads=6
PROCESS_TESTS_ON="$(abspath $(1))" cargo test --locked --test process -- --test-threads=6 $(2)
PROCESS_TESTS_ON="$(abspath $(1))" cargo test --locked --test process -- --ignored live_copies::
endef

# Run the tests whose outcome depends on RocksDB or etcd.
# The tests would build kvctl by itself, which compiles its dependencies once more.
test-full: export CARGO_BIN_EXE_kvctl := $(abspath $(TARGET_DIR))/debug/kvctl
test-full: extended $(TARGET_DIR)/etcd/etcd
	$(BUILD_QUICK)
	$(call test-server,$(EXTENDED_DIR)/balsa,$(ON_ROCKSDB))
	PROCESS_TESTS_ON="$(EXTENDED_DIR)/balsa" PROCESS_TESTS_FLAGS=--log-store=rocksdb \
		cargo test --locked --test process -- --test-threads=6 crashes:: durability::

# The parts of `check`; it only looks, `make fmt` is what changes files.

fmt-check:
	cargo fmt --all -- --check
	cd tools && cargo fmt -- --check

# --all-targets leaves out the tests that run only when they are named, and overrides --test.
# --benches includes the unit tests.
clippy: deps
	cargo clippy $(EVERYTHING) --lib --bins --examples --benches --test '*' -- -D warnings

# Lint the shell, Python and Go files. `make test-console` lints the TypeScript files.
lint:
	scripts/lint $(TARGET_DIR)/etcd

deny:
	@if command -v cargo-deny >/dev/null; then \
		cargo deny check --allow duplicate bans licenses sources; \
		cargo deny --locked --manifest-path tools/Cargo.toml check --allow license-not-encountered licenses sources; \
	else \
		echo "cargo-deny is not installed: licences and sources go unchecked (cargo install --locked cargo-deny)"; \
	fi
