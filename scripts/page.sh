#!/usr/bin/env bash
# Builds the roles for browsers, where `synod-view site` looks for them, and prints the file's path.
#   scripts/page.sh            builds it
#   scripts/page.sh --check    first checks that lessons and judge also build for macOS and Windows
# Rust's library for these targets comes through rustup, or else with a compiler from conda-forge.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
mkdir -p "${CARGO_TARGET_DIR:-target}"
target=$(cd "${CARGO_TARGET_DIR:-target}" && pwd)

wasm=wasm32-unknown-unknown
case ${1:-} in
"") others= ;;
--check) others="aarch64-apple-darwin x86_64-pc-windows-msvc" ;;
*) echo "usage: scripts/page.sh [--check]" >&2 && exit 2 ;;
esac

has_all() {
    for each in $wasm $others; do
        [ -d "$("$1" --print target-libdir --target "$each" 2>/dev/null)" ] || return 1
    done
}

tools=$target/tools-page
if ! has_all "${RUSTC:-rustc}"; then
    if has_all "$tools/bin/rustc"; then
        export RUSTC=$tools/bin/rustc
    elif ! rustup target add $wasm $others >&2; then
        micromamba create -qy -p "$tools" -c conda-forge rust $(printf 'rust-std-%s ' $wasm $others) >&2 || {
            echo "page.sh: install Rust's library for $wasm $others, then run this again" >&2
            exit 1
        }
        export RUSTC=$tools/bin/rustc
    fi
fi

view=(--locked --package synod-view --no-default-features --profile page)
for each in $others; do
    cargo check "${view[@]}" --target "$each"
done
cargo rustc "${view[@]}" --target $wasm --lib --crate-type cdylib
echo "$target/$wasm/page/synod_view.wasm"
