#!/usr/bin/env bash
# Collects the licence texts of all that some of our packages link: crates, Rust's library and glibc. scripts/release.sh calls this.
#   scripts/licences.sh DIR FLAG...    the flags tell `cargo tree` the packages and targets
# DIR gets a folder for each, and the list INDEX. It fails for a crate without a text.
set -euo pipefail
shopt -s nullglob

out=$(realpath -m "${1:?the first argument must be the output directory}")
shift
cd "$(dirname "${BASH_SOURCE[0]}")/.."
mkdir -p "$out"

# Copies the texts in and below the folder $1 to $2. Code that a crate bundles has its own, further down.
copy_texts() (
    cd "$1"
    find . -type f -regextype posix-extended -iregex '.*/\.?((un)?licen[cs]e|copying|copyright|notice).*' ! -name '*.rs' \
        -exec cp --parents --no-preserve=mode -t "$2" {} +
)

# Our own crates are listed with their paths. Macros only run in the compiler.
crates=$(cargo tree --locked --edges normal,no-proc-macro --prefix none --color never --format '{p} {l} {r}' "$@" |
    sed '/^$/d; / (\//d; s/ (\*)$//' | LC_ALL=C sort -u)
echo "$crates" >"$out/INDEX"

while read -r name version _; do
    crate=$name-${version#v}
    sources=("${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$crate")
    from=${sources[0]:?the cache of cargo lacks $crate}
    mkdir -p "$out/$crate"
    case $name in
    # It comes without the text of its repository, which tonic has.
    tonic-prost) copy_texts "${from%/*}/tonic-$(awk '$1 == "tonic" { print substr($2, 2) }' "$out/INDEX")" "$out/$crate" ;;
    # Its text stands at the head of each file.
    varint-rs) sed -n '/^#/!q; s/^# \?//p' "$from/Cargo.toml.orig" >"$out/$crate/LICENSE" ;;
    *) copy_texts "$from" "$out/$crate" ;;
    esac
    if [ -z "$(find "$out/$crate" -type f -size +0)" ]; then
        echo "licences.sh: $crate has no licence file; find its text, and add a case for it to this script" >&2
        exit 1
    fi
done <<<"$crates"

# Copies the texts of $1, whose licence is $2, from those of the further paths that this system has.
copy_installed() {
    local path
    for path in "${@:3}"; do
        if [ -e "$path" ]; then
            mkdir -p "$out/$1"
            cp -rL --no-preserve=mode "$path" "$out/$1"
        fi
    done
    [ -d "$out/$1" ] || echo "licences.sh: this system lacks the licence of $1: add it before you distribute the programs" >&2
    echo "$1 $2" >>"$out/INDEX"
}

copy_installed rust 'MIT OR Apache-2.0' "$(rustc --print sysroot)"/share/doc/rust{,c}/{COPYRIGHT-library.html,copyright,licenses/{MIT,Apache,LLVM,Unicode,BSD}*}
copy_installed glibc LGPL-2.1-or-later /usr/share/{doc/libc6/copyright,common-licenses/LGPL-2.1,licenses/glibc/*}
