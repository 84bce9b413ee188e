#!/usr/bin/env bash
# Checks that the workspace compiles with the Rust in PATH: with Cargo.lock, and with the newest dependencies.
# `scripts/check.sh msrv` runs this with the oldest Rust that Synod supports.
# Works from any directory; CARGO_TARGET_DIR is respected.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
work=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}/msrv")
check=(cargo check --workspace --profile quick --target-dir "$work")
rustc --version

cd "$root"
"${check[@]}" --locked --all-targets

# The same sources without the lock file. Unlike our workspace, `cargo install` and projects of an edition before 2024
# take a dependency's newest version whichever Rust that needs.
rm -rf "$work/unlocked"
mkdir "$work/unlocked"
cp -a Cargo.toml LICENSE-* README.md crates deploy tests "$work/unlocked"
cd "$work/unlocked"
CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS=allow "${check[@]}"
