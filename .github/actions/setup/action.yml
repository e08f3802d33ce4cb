name: Set up
description: Installs Rust and the tools that a job needs, and restores the build cache.

inputs:
  toolchain:
    # Pinned, because clippy's lints and the counts in .ci/instructions-* depend on the compiler.
    description: The Rust toolchain.
    default: "1.95.0"
  packages:
    description: Install the system packages that scripts/deps lists, plus Go and micromamba.
    default: "false"
  rocksdb:
    description: Link a prebuilt RocksDB instead of compiling it. Needs `packages`.
    default: "false"
  namespaces:
    description: Allow unprivileged user namespaces, for the disk and network tests.
    default: "false"

runs:
  using: composite
  steps:
    - name: Install Rust
      shell: bash
      env:
        TOOLCHAIN: ${{ inputs.toolchain }}
      run: |
        rustup toolchain install "$TOOLCHAIN" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$TOOLCHAIN"

    - uses: Swatinem/rust-cache@v2
      with:
        # Pull requests read the cache of main, and do not evict it with their own.
        save-if: ${{ github.ref == 'refs/heads/main' }}
        cache-on-failure: true

    # With CI=true, the Makefile and .ci/run build outside the checkout.
    - name: Point the CI target directory at the cached one
      shell: bash
      run: |
        mkdir -p target ~/.cache
        ln -s "$PWD/target" ~/.cache/balsa-target

    - name: Fail if Cargo.lock is out of date
      shell: bash
      run: cargo fetch --locked

    - if: inputs.packages == 'true'
      uses: actions/setup-go@v6
      with:
        go-version: stable
        cache-dependency-path: "**/go.sum"

    - if: inputs.packages == 'true'
      uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none

    - if: inputs.packages == 'true'
      name: Install system packages
      shell: bash
      run: sudo scripts/deps lints

    - if: inputs.rocksdb == 'true'
      name: Install a prebuilt RocksDB
      shell: bash
      run: |
        prefix=$RUNNER_TEMP/rocksdb
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge rocksdb=11.8.1
        echo "ROCKSDB_LIB_DIR=$prefix/lib" >>"$GITHUB_ENV"

    # Ubuntu 24.04 restricts them through AppArmor.
    - if: inputs.namespaces == 'true'
      name: Allow unprivileged user namespaces
      shell: bash
      run: sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
