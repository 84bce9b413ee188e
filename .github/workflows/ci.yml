# The scripts hold all checks and install their own tools, so each step runs the same in a clone.
name: CI

on:
  push:
    branches: [main]
    tags: ["v[0-9]*"]
  pull_request:
  # Advisories and new versions of dependencies appear without a commit.
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        steps: [fmt lint clippy doc, deny advisories, client, msrv, package, chart]
    steps:
      - uses: actions/checkout@v5
        with:
          # The linters and the chart's tests compare with earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt,clippy
      - uses: actions/cache@v4
        with:
          path: ~/.cache/synod/tools
          key: tools-${{ matrix.steps }}-${{ hashFiles('scripts/check.sh') }}
      - run: scripts/check.sh ${{ matrix.steps }}

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt,clippy
      - run: scripts/test.sh
      # In CI no test may skip, and those of full disks need root.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/check.sh test count
        env:
          SYNOD_VIRTUAL_TIMES: 2

  images:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker compose -f deploy/compose/compose.yaml up --wait
      - run: docker tag "$(docker compose -f deploy/compose/compose.yaml config --images s1)" from-dockerfile
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target wasm32-unknown-unknown
      - run: scripts/release.sh
      - run: docker load -i target/release-files/synod-*-image.tar
      - name: Compare the layouts of both images
        shell: bash
        run: |
          layout() { docker export "$(docker create "$1")" | tar tv | awk '$6 !~ /licenses\/./ { print $1, $2, $6 }'; }
          layout from-dockerfile >target/layout
          layout "$(docker compose -f deploy/compose/compose.yaml config --images s1)" | diff target/layout -

  publish:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [check, test, images]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Derive the addresses from the repository
        run: |
          host=${GITHUB_SERVER_URL#https://}
          if [ "$host" = github.com ]; then registry=ghcr.io; else registry=containers.$host; fi
          printf '%s\n' "REGISTRY=$registry" "IMAGE=$registry/${GITHUB_REPOSITORY,,}" "VERSION=${GITHUB_REF_NAME#v}" >>"$GITHUB_ENV"
      # This comes first, because it fails quickly if the tag isn't the release's version.
      - run: scripts/package-chart.sh "$IMAGE" "$VERSION" target/chart
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target wasm32-unknown-unknown
      - run: scripts/release.sh
      - name: Push the image, and then the chart that names it
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker load -i "target/release-files/synod-$VERSION-image.tar"
          docker tag "synod:$VERSION" "$IMAGE:$VERSION"
          docker push "$IMAGE:$VERSION"
          helm push "target/chart/synod-$VERSION.tgz" "oci://$IMAGE/charts"
      - name: Attach the archives to the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release view "$GITHUB_REF_NAME" >/dev/null || gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes
          gh release upload "$GITHUB_REF_NAME" --clobber target/release-files/*
