# The scripts hold all checks and install their own tools, so each step runs the same in a clone.
name: CI

on:
  push:
    branches: [main]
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
  # The API check reads one version of rustdoc's JSON: raise this together with rustdoc-types.
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        steps: [fmt lint clippy doc, deny advisories, api, msrv, package]
    steps:
      - uses: actions/checkout@v5
        with:
          # The linters and the API check compare with earlier releases.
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
      - run: helm lint --strict deploy/helm/synod --set image=synod,backup.enabled=true,serviceMonitor.enabled=true
