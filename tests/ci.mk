# The steps of .ci/run. The Makefile includes this file.

# The process tests that .ci/run repeats on RocksDB, since they depend on the store. The part
# `release` of `make test-long` repeats all.
ON_ROCKSDB := basics|compaction|crashes|durability|linearizable|live_copies|lost_tails|offline|reads|revision_bump|wal_dir

.PHONY: deps lint test-extras extended test-extended test-console test-docs test-full

# Install the system packages for the full build with apt, or list them when not root.
deps:
	@scripts/deps
	@[[ -n $${ROCKSDB_LIB_DIR:-} ]] || echo "A first build of RocksDB takes up to 20 minutes on 2 cores. docs/install.md shows how to link a prebuilt one."

# Lint the shell, Python, Go and TypeScript files, and check that the bundle of the web console, which
# is checked in, matches its sources.
lint:
	scripts/lint $(TARGET_DIR)/etcd
	@scripts/console check
	npm --prefix console run --silent check

# Run the doctests, the tests of the examples and benchmarks, and the checks of the repository.
test-extras:
	$(NEXTEST) -E '$(foreach name,$(EXTRAS),package($(name)) +) none()'
	$(NEXTEST) --test repository
	cargo test --locked --doc --no-fail-fast --quiet

# Build the server with RocksDB and the simulator with its planted bugs. They are copied, since the
# next quick build replaces them. Compiling their tests in the same command keeps the cores busy.
extended: deps viewer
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
	$(WITH_ROCKSDB) cargo nextest run $(EXTENDED) --test stores --test large_state --test embedded --test planted \
		-E '(not binary(stores) | test(rocksdb) | test(lost_files::)) - test(mutations::)'

# Test the web console in Chromium against the quick build.
test-console: $(SIM_BUILD) quick
	@scripts/deps console
	@scripts/console bundle viewer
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

# Run the tests whose outcome depends on RocksDB or etcd.
test-full: export PROCESS_TESTS_ON := $(EXTENDED_DIR)/balsa
test-full: extended quick $(TARGET_DIR)/etcd/etcd
	$(NEXTEST) --test etcd --test storage --test etcdctl --test process -E 'not binary(process) | test(/($(ON_ROCKSDB))::/)'
	$(NEXTEST) --test process --run-ignored only live_copies::
	PROCESS_TESTS_FLAGS=--log-store=rocksdb $(NEXTEST) --test process crashes:: durability::
