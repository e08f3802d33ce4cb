# The tests that are too slow for pull requests.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly-${{ github.ref }}

env:
  CARGO_TERM_COLOR: always
  RUST_BACKTRACE: "1"

jobs:
  test-long:
    strategy:
      fail-fast: false
      matrix:
        # `sim`, `compat` and `fuzz` are jobs below. The workflow `ci` covers `platforms`, and
        # `release` covers `packages` and `dist`. `arm64`, `faults`, `move` and `deploy` are run by hand.
        part: [lints, release, libraries, nodes, upgrade, timings, instructions, console]
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        # The part `upgrade` builds the latest release from the history.
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: ./.github/actions/setup
        with: {packages: true, rocksdb: true, namespaces: true}
      - run: sudo scripts/deps instructions
      - run: make test-long PARTS=${{ matrix.part }}

  # Each run simulates new seeds. A failure prints the command that replays it.
  sim:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
      - run: make sim FIRST_SEED=$((GITHUB_RUN_NUMBER * 2000)) SEEDS=2000 SHORT_SEEDS=1000
      - run: make sim-nodes FIRST_SEED=$((GITHUB_RUN_NUMBER * 2000))

  compat:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
        with: {packages: true, rocksdb: true, namespaces: true}
      - run: sudo scripts/deps compat
      - run: make compat

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
        with: {toolchain: nightly}
      - run: cargo install --locked cargo-fuzz
      - run: make fuzz FUZZ_SECONDS=300
      - name: Save the failing inputs
        if: failure()
        uses: actions/upload-artifact@v4
        with: {name: fuzz-artifacts, path: tests/fuzz/artifacts, if-no-files-found: ignore}

  # New advisories appear without any change to the code.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          arguments: --locked --all-features
          command: check advisories
