# Publishes the binaries, packages, image, chart and crates for a tag such as v0.2.0, once the tests
# have passed. Needs the secret CARGO_REGISTRY_TOKEN. Every job can be repeated, so after a failure,
# "Re-run failed jobs" completes the release (docs/releasing.md).
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

env:
  IMAGE: ghcr.io/balsa-kv/balsa

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  # The workflow `ci` builds no optimized server.
  test-optimized:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
        with: {packages: true, rocksdb: true, namespaces: true}
      - run: make test-long PARTS=release

  # Before anything is published, so that a wrong version or a broken package stops the release.
  check-crates:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - run: cargo install --locked cargo-semver-checks
      - name: Run cargo semver-checks against the latest release
        run: scripts/semver
      - run: cargo publish --dry-run --workspace --locked
      - run: scripts/check-packages

  build:
    needs: [test, test-optimized, check-crates]
    strategy:
      fail-fast: false
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04, optional: false}
          - {architecture: arm64, runner: ubuntu-24.04-arm, optional: true}
    # If an optional architecture fails, the release goes ahead without it.
    continue-on-error: ${{ matrix.optional }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - name: Compare the tag with the versions in the files
        run: |
          test "$GITHUB_REF_NAME" = "v$(deploy/package version)"
          deploy/test versions
      # Build on Debian 12, so that the binaries run with its glibc and all later ones.
      - name: Build the binaries and the packages
        run: |
          mkdir -p target/dist
          docker run --rm --volume "$PWD:/balsa" --workdir /balsa rust:1-bookworm sh -ec \
              'cargo fetch --locked; make dist; for kind in deb etcd-deb tar; do deploy/package $kind target/dist; done'
      - name: Build the image, and write a key to three members
        run: |
          deploy/package image target/dist
          docker compose --file deploy/compose.yaml up --wait --wait-timeout 120 n1 n2 n3
          docker compose --file deploy/compose.yaml exec -T n1 kvctl put colour green
      - name: Build the image with etcd's names, and save both
        run: |
          deploy/package etcd-image target/dist
          docker run --rm --user 1234 "$IMAGE:${GITHUB_REF_NAME#v}-etcd" etcd --version
          docker save --output image.tar "$IMAGE:${GITHUB_REF_NAME#v}"{,-etcd}
      # One artifact, so that an architecture is published either completely or not at all.
      - run: mkdir built && cp image.tar target/dist/balsa*_* built
      - uses: actions/upload-artifact@v4
        with: {name: "${{ matrix.architecture }}", path: built, overwrite: true}

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/download-artifact@v5
        with: {name: amd64, path: artifacts/amd64}
      - uses: actions/download-artifact@v5
        with: {name: arm64, path: artifacts/arm64}
        continue-on-error: true
      - name: Publish each image for the architectures that were built, and the chart
        run: |
          version=${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          architectures=()
          for images in artifacts/*/image.tar; do
              architecture=$(basename "${images%/*}")
              architectures+=("$architecture")
              docker load --input "$images"
              for tag in "$IMAGE:$version"{,-etcd}; do
                  docker tag "$tag" "$tag-$architecture"
                  docker push "$tag-$architecture"
              done
          done
          for tag in "$IMAGE:$version"{,-etcd}; do
              docker buildx imagetools create --tag "$tag" "${architectures[@]/#/$tag-}"
          done
          helm package deploy/chart
          helm push "balsa-$version.tgz" oci://ghcr.io/balsa-kv/charts
      - name: Publish the binaries and the packages
        run: |
          mkdir files && mv artifacts/*/balsa*_* files && cd files
          sha256sum balsa*_* >SHA256SUMS
          gh release view "$GITHUB_REF_NAME" ||
              gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md."
          gh release upload "$GITHUB_REF_NAME" --clobber ./*
          gh release edit "$GITHUB_REF_NAME" --draft=false

  # Last, because publishing a crate cannot be undone.
  crates:
    needs: publish
    runs-on: ubuntu-24.04
    # The first release waits for hours for the rate limit on new crates.
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - run: scripts/publish
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
