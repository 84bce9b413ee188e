#!/usr/bin/env bash
# Builds some of Synod's programs, and prints their directory. The other scripts call this.
#   scripts/build.sh release synod synod-acceptor     the profile (quick, dev or release), then the programs
# Works from any directory; CARGO_TARGET_DIR is respected.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
profile=${1:?the first argument must be a profile: quick, dev or release}
shift

if ! command -v cargo >/dev/null; then
    echo "cargo not found; install Rust (https://rustup.rs), then run this again" >&2
    exit 1
fi

target=${CARGO_TARGET_DIR:-$root/target}
echo "building $* ($profile) into $target; the first time takes a few minutes" >&2
# With --workspace, a dependency has the same features whichever programs are named. So it is compiled once for all of them.
cargo build --profile "$profile" --manifest-path "$root/Cargo.toml" --workspace "${@/#/--bin=}"
echo "$target/${profile/dev/debug}"
