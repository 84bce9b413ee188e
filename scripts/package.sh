#!/usr/bin/env bash
# Packages the libraries and programs into target/packages, and compiles each from its package. Then a program outside the
# checkout puts and gets with the packaged client and test cluster. Nothing is published.
#   scripts/package.sh [FLAG]...    the flags are for `cargo package`, such as --no-verify
# Works from any directory; CARGO_TARGET_DIR is respected.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
out=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}/packages")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Cargo takes a package for unchanged if its version and place are. So each run has a new place, and keeps only what is compiled.
mkdir -p "$out/debug" "$work"/{target,unpacked,user/src}
ln -s "$out/debug" "$work/target"
export CARGO_TARGET_DIR=$work/target CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0

# No registry has our crates, so one call must name them all.
packages=()
for manifest in "$root"/crates/*/Cargo.toml; do
    grep -q '^publish' "$manifest" || packages+=("$(grep -m 1 '^name = ' "$manifest" | cut -d'"' -f2)")
done
cargo package --manifest-path "$root/Cargo.toml" --locked --allow-dirty --no-metadata "${packages[@]/#/--package=}" "$@"
rm -f "$out"/*.crate
cp "$work"/target/package/*.crate "$out"

cd "$work/user"
cp "$root/Cargo.lock" .
cat >Cargo.toml <<'TOML'
[package]
name = "user"
edition = "2024"
[workspace]
[dependencies]
synod-client = "0.1"
synod-test-cluster = "0.1"
[patch.crates-io]
TOML
for package in "${packages[@]}"; do
    mkdir "../unpacked/$package"
    tar -xzf "$out/$package"-[0-9]*.crate -C "../unpacked/$package" --strip-components 1
    echo "$package = { path = '../unpacked/$package' }" >>Cargo.toml
done
cat >src/main.rs <<'RUST'
use synod_client::{Client, tokio};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = synod_test_cluster::TestCluster::new();
    let client = Client::connect_to(&cluster.endpoints()).await?;
    let words = client.with_deadline(std::time::Duration::from_secs(60)).namespace("words/");
    words.put("greeting", "hello").await?;
    assert_eq!(words.get("greeting").await?.ok_or("not found")?, "hello");
    Ok(())
}
RUST
cargo run --quiet
echo "${#packages[@]} packages are in $out, and a client built from them passed a put and a get"
