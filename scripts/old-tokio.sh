#!/usr/bin/env bash
# Compiles a program that pins an old tokio and uses the client and the test cluster. Without their default features it has
# no cryptography, so it also checks what such a program is told about TLS.
# Works from any directory; CARGO_TARGET_DIR is respected.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
work=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}/old-tokio")
mkdir -p "$work/src"
cp "$root/Cargo.lock" "$work"
cat >"$work/Cargo.toml" <<TOML
[package]
name = "old-tokio"
edition = "2024"
[workspace]
[dependencies]
synod-client = { path = "$root/crates/client", default-features = false }
synod-test-cluster = { path = "$root/crates/test-cluster", default-features = false }
tokio = "~1.47"
[profile.dev]
debug = false
TOML
cat >"$work/src/main.rs" <<'RUST'
use synod_client::{Client, Endpoints, Protection};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let endpoints = Endpoints::new(["127.0.0.1:0"]).protection(Protection::Tls("keys".into()));
    let error = Client::connect_to(endpoints).await.unwrap_err().to_string();
    assert!(error.contains("feature `aws-lc-rs`") && !error.contains("certificate") && !error.contains(".pem"), "{error}");
}
RUST
cargo run --quiet --manifest-path "$work/Cargo.toml" --target-dir "$work/target"
