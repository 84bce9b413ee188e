#!/usr/bin/env bash
# Prunes the target directory that .ci/run keeps between clones.
#   scripts/build-cache.sh DIRECTORY
#
# Cargo judges our sources by their timestamps, and never removes the program of a deleted target. So nothing that it built
# from our sources may stay. What stays is identified by its contents: dependencies (by their locked version) and the compiler's
# incremental state (by hashes).
set -euo pipefail
shopt -s nullglob

cache=${1:?the first argument must be the cache directory}
max_gib=${SYNOD_CACHE_GIB:-24}
if [[ ! $max_gib =~ ^(0|[1-9][0-9]{0,5})$ ]]; then
    echo "SYNOD_CACHE_GIB is '$max_gib'; set it to a whole number of GiB, or to 0 to keep nothing" >&2
    exit 2
fi

# Cargo doesn't notice a new C compiler, and keeps the output of earlier Rust compilers forever.
compilers=$(rustc -vV 2>&1 || true; "${CC:-cc}" --version 2>&1 || true)

# Our own packages are those without a source in the lock file.
own=$(awk -v RS= -F '"' '/^\[\[package/ && !/\nsource = / { print $2 }' "$(dirname "${BASH_SOURCE[0]}")/../Cargo.lock")

mkdir -p "$cache"
cd "$cache"
if [[ ! -f synod-cache-compilers && -n $(ls -A) ]]; then
    echo "$cache isn't a build cache of Synod, so it is left alone; move or remove it" >&2
    exit 1
fi

# Removes everything in the directory $1, except for the entries that match the other arguments.
keep_only() {
    local kept=() name
    for name in "${@:2}"; do
        kept+=(! -name "$name")
    done
    [ ! -d "$1" ] || find "$1" -mindepth 1 -maxdepth 1 "${kept[@]}" -exec rm -rf {} +
}

keep_only . synod-cache-compilers CACHEDIR.TAG debug first old-tokio bugs
keep_only bugs '*.times'
keep_only old-tokio target
for profile in debug first old-tokio/target/debug; do
    keep_only "$profile" .fingerprint build deps incremental
    keep_only "$profile/deps" '*.rlib' '*.rmeta' '*.so' '*.dylib' '*.d'
    for package in $own old-tokio; do
        rm -rf "$profile"/{.fingerprint,build}/"$package"-* "$profile"/deps/{lib,}"${package//-/_}"-*
    done
done

if [[ $(cat synod-cache-compilers 2>/dev/null) != "$compilers" ]] || (($(du -sk . | cut -f1) > max_gib << 20)); then
    keep_only . synod-cache-compilers
    echo "$compilers" >synod-cache-compilers
fi
