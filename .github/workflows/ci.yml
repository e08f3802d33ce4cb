# The checks that every change must pass. The release workflow runs them too.
name: ci

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

# A new push to a pull request cancels the previous run.
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_TERM_COLOR: always
  RUST_BACKTRACE: "1"

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
        with: {packages: true, rocksdb: true}
      - run: make check

  # Installs nothing but Rust: `make test` must work for anybody.
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
      - run: make test

  # Adds the tests that need RocksDB, etcd or namespaces, the instruction counts and the simulator.
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
        with: {packages: true, namespaces: true}
      - run: sudo scripts/deps instructions
      - run: cargo install --locked mdbook@0.5.2
      - run: .ci/run

  msrv:
    name: minimum Rust version
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - name: Read rust-version from Cargo.toml
        id: msrv
        run: |
          version=$(grep -oP '^rust-version = "\K[^"]+' Cargo.toml)
          echo "version=$version" >>"$GITHUB_OUTPUT"
      - uses: ./.github/actions/setup
        with: {toolchain: "${{ steps.msrv.outputs.version }}", packages: true, rocksdb: true}
      - run: cargo check --locked --workspace --features balsa-node/rocksdb

  # Unlike `make check`, this includes security advisories, which need the network.
  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          arguments: --locked --all-features
          command: check advisories bans licenses sources

  # Only a build: the tests use /proc, namespaces and other Linux features.
  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
      - name: Build balsa and kvctl without RocksDB
        run: >-
          cargo build --locked --package balsa-node --package balsa-cli
          --no-default-features --features balsa-node/server
      - run: target/debug/balsa --version && target/debug/kvctl version
