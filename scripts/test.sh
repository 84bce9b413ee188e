#!/usr/bin/env bash
# The first tests: the unit tests of protocol, roles and client, with each safety rule; the model checker; fixed seeds of the
# simulator; and real daemons that are killed under a checked workload. Needs only Rust and a C compiler.
# Works from any directory; CARGO_TARGET_DIR is respected.
set -euo pipefail

if [ $# -gt 0 ]; then
    echo "test.sh takes no arguments; to select tests by name, run: cargo test --workspace NAME" >&2
    exit 2
fi
if ! command -v cargo >/dev/null; then
    echo "cargo not found; install Rust (https://rustup.rs), then run this again" >&2
    exit 1
fi
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")
export CARGO_TARGET_DIR
cd "$root"

# Every call of cargo names the same packages, so that all share one build.
packages=(--locked --profile first --package=synod-{protocol,acceptor,proposer,learner,client,model,simulator,kills})
# check.sh reads the next line, so that CI doesn't repeat these proofs.
proofs=(worlds::s1_to_s6_agreement worlds::s2_ worlds::s10_)
log=$CARGO_TARGET_DIR/first/tests.log
# Variables for a cluster or for other tests would change what is tested. Those that repeat a failure stay.
for name in "${!SYNOD_@}"; do
    [[ $name == *_SEED || $name == SYNOD_TEST_MINUTES || $name == SYNOD_MUTANT ]] || unset "$name"
done
export SYNOD_BUILT=1 SYNOD_SIMULATION_SEEDS=20
cargo test "${packages[@]}" --no-run --lib --test={simulation,process}
cargo build "${packages[@]}" --quiet --test=process --bin=synod-{acceptor,proposer,learner}

# The sum of one column of the tests' results.
total() {
    awk -v column="$1" '/^test result: / { sum += $column } END { print sum + 0 }' "$log"
}

# Announces $1, and runs the tests that the other arguments select. It is a failure if there are none.
run() {
    local before
    before=$(total 4)
    echo "== $1"
    if ! cargo test "${packages[@]}" --quiet --no-fail-fast "${@:2}" --color never | tee -a "$log" |
        sed -E '/^$|^running 0 tests|^test result: ok\. 0 passed/d' || [ "$(total 4)" = "$before" ]; then
        verdict=FAILED
    fi
}

verdict=ok
: >"$log"
run "unit tests of protocol, acceptor, proposer, learner and client" --lib -- --skip worlds:: --skip search::
run "real daemons, killed under load" --test=process --
run "the simulator, with seeds 1 to $SYNOD_SIMULATION_SEEDS" --test=simulation -- s1_to_s12_
run "the model checker: agreement in 2.9 million states, crashes and reads; about a minute" \
    --lib -- --include-ignored "${proofs[@]}"
echo "$verdict: $(total 4) tests passed, $(total 6) failed, $(total 8) skipped, in $SECONDS s; to run the full suite: cargo test --workspace"
[ $verdict = ok ]
