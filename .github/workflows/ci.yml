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
  # Installs nothing but Rust: `make test` must work for anybody. The job `full` covers x86-64.
  # Nobody has run Balsa on such machines, so a failure here blocks neither a change nor a release.
  test:
    continue-on-error: true
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
      - run: make test

  # All checks and tests, except the long ones.
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
        with: {packages: true, namespaces: true}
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
      - run: cargo check --locked --workspace --features balsa-node/production,balsa-cli/production

  # `make check` leaves these out, because they need the network.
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
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          manifest-path: tools/Cargo.toml
          arguments: --locked
          command: check advisories
