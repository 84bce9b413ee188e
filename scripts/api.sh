#!/usr/bin/env bash
# Checks that programs written for a release compile with the libraries under crates/. tests/README.md says what is compared.
#   scripts/api.sh COMMIT      `scripts/check.sh api` installs cargo-semver-checks, and runs this with the last release
# Works from any directory; CARGO_TARGET_DIR is respected.
set -euo pipefail
shopt -s inherit_errexit

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
release=${1:?usage: scripts/api.sh RELEASE_COMMIT}
target=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")
work=$target/api
mkdir -p "$work"

# Only rustdoc may use unstable features. If cargo saw this variable, it would rebuild most dependencies.
printf '#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc "$@"\n' >"$work/rustdoc"
chmod +x "$work/rustdoc"

# Documents the source tree $1, and puts the JSON of its libraries into the new folder $2. Further arguments are for cargo.
# Dependencies are checked once, for both trees and for `cargo doc`: only the output has a directory of its own.
document() {
    local tree=$1 folder=$2 library
    rm -rf "$work/output" "$folder"
    mkdir -p "$work/output/libraries"
    CARGO_BUILD_BUILD_DIR=$target CARGO_TARGET_DIR=$work/output RUSTDOC=$work/rustdoc \
        RUSTDOCFLAGS='-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow' \
        cargo doc --quiet --manifest-path "$tree/Cargo.toml" --workspace --lib --no-deps "${@:3}"
    for library in "$tree"/crates/*/src/lib.rs; do
        library=$(sed -n '/^name = /{s/name = "\(.*\)"/\1/; y/-/_/; p; q}' "${library%/src/lib.rs}/Cargo.toml")
        mv "$work/output/doc/$library.json" "$work/output/libraries"
    done
    mv "$work/output/libraries" "$folder"
}

# The release is documented once for each compiler and each version of this script.
method=$(rustc --version | cat - "$root/scripts/api.sh" | git hash-object --stdin)
released=$work/$(git -C "$root" rev-parse --short "$release^{commit}")-${method:0:12}-json
if [ ! -d "$released" ]; then
    rm -rf "$work/source"
    mkdir "$work/source"
    git -C "$root" archive "$release" | tar -xm -C "$work/source"
    # With the same version, cargo would take the release's packages for those of the working tree.
    sed -i 's/^version = .*/version = "0.0.0"/' "$work/source/Cargo.toml"
    sed -i '/^synod.* path = /s/, version = "[^"]*"//' "$work"/source/{.,crates/*}/Cargo.toml
    document "$work/source" "$released"
    rm -rf "$work/source"
fi
document "$root" "$work/current" --locked

# Prints the report of cargo-semver-checks on the JSON files $1 and $2, and fails if it objects.
compare() {
    cargo semver-checks --release-type minor --baseline-rustdoc "$1" --current-rustdoc "$2" 2>&1
}

# The objections in the report on standard input, without their places.
objections() {
    sed -n '/^Failed in:/,/^$/{ s/,\{0,1\} in [^ ]*:[0-9]*$//; /^  /p; }' | sort
}

failed=0
bin=$("$root/scripts/build.sh" dev synod-api)
"$bin/synod-api" "$released" "$work/current" || failed=1
for json in "$released"/*.json; do
    library=$(basename "$json" .json)
    # The tool confuses methods of one name in several impls of a type. So it objects to them even in the release itself,
    # and such objections don't count. synod-api tells those impls apart.
    if report=$(compare "$json" "$work/current/$library.json") ||
        { found=$(objections <<<"$report") && [ -n "$found" ] && [ "$found" = "$(compare "$json" "$json" | objections)" ]; }; then
        echo "cargo-semver-checks: $library is compatible"
    else
        printf 'cargo-semver-checks: %s is not compatible\n%s\n' "$library" "$report"
        failed=1
    fi
done
exit "$failed"
