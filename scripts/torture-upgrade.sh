#!/usr/bin/env bash
# Tortures a cluster whose processes go back and forth between an earlier release and this one, and which is then upgraded.
# CI doesn't run this. Arguments go to `synod-supervisor torture`.
#   scripts/torture-upgrade.sh --minutes 20        builds release 0d484502 from the git history, under target/
#   OLD=COMMIT scripts/torture-upgrade.sh          builds another release
#   OLD=DIRECTORY scripts/torture-upgrade.sh       takes programs that are built already
# Only programs of the dev profile lose unsynced writes when they are killed, and have disks that become full or slow.
# Works from any directory; CARGO_TARGET_DIR is respected.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
old=${OLD:-0d484502}

if [ ! -d "$old" ]; then
    if ! commit=$(git -C "$root" rev-parse --quiet --verify "$old^{commit}"); then
        echo "$old is neither a directory nor a commit; in a shallow clone, run: git fetch --unshallow" >&2
        exit 1
    fi
    release=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}/releases/$commit")
    if [ ! -d "$release/source" ]; then
        # Renamed in the end, so that an interrupted run leaves no partial copy under that name.
        mkdir -p "$release/unpacking"
        git -C "$root" archive "$commit" | tar -x -C "$release/unpacking"
        mv "$release/unpacking" "$release/source"
    fi
    echo "building release $old (dev) into $release; the first time takes a few minutes" >&2
    cargo build --locked --manifest-path "$release/source/Cargo.toml" --target-dir "$release" --workspace \
        --bin=synod --bin=synod-{acceptor,proposer,learner}
    old=$release/debug
fi

exec "$root/scripts/supervisor.sh" torture --earlier-bin-dir "$old" "$@"
