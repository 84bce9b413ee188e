#!/usr/bin/env bash
# Builds all of Synod's programs and copies them to a directory.
#   scripts/install.sh        to ~/.cargo/bin (CARGO_INSTALL_ROOT and CARGO_HOME are respected)
#   scripts/install.sh DIR    to DIR
# `cargo install` builds the dependencies anew for each package. This is one build, which compiles each crate once.
set -euo pipefail

if [[ $# -gt 1 || ${1:-} == -* ]]; then
    echo "usage: install.sh [DIR]    builds Synod's programs, and copies them to DIR or ~/.cargo/bin" >&2
    exit 2
fi
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
to=${1:-${CARGO_INSTALL_ROOT:-${CARGO_HOME:-$HOME/.cargo}}/bin}
if ! mkdir -p "$to" || [ ! -w "$to" ]; then
    echo "install.sh: cannot write to $to; nothing was built; name another directory" >&2
    exit 1
fi

programs=(synod synod-{acceptor,proposer,learner,gateway,server,supervisor,view})
bin=$("$root/scripts/build.sh" release "${programs[@]}")
install -m 755 -t "$to" "${programs[@]/#/"$bin"/}"
echo "installed in $to: ${programs[*]}"
[[ :$PATH: == *":$to:"* ]] || echo "install.sh: $to is not in your PATH" >&2
