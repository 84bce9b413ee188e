#!/usr/bin/env bash
# Builds Synod's programs in release mode, then measures clusters of them on this host: speed, latency, and what a call costs.
#   scripts/bench.sh                     puts of 256 bytes with 5 acceptors at 1, 64, 256 and 1,024 calls in flight
#   scripts/bench.sh --count             instructions and allocations for a put and a get, by role; needs valgrind
#   scripts/bench.sh --against etcd      the same, with etcd (from PATH) in the same rounds, and ratios
#   scripts/bench.sh --against etcd --gateway     Synod's callers speak etcd's protocol too
#   scripts/bench.sh --against tls        what encrypted connections cost
#   scripts/bench.sh --case puts --in-flight 1024 --value-bytes 256 --acceptors 5 --json     one case, one JSON object
#   scripts/bench.sh --costs [SHAPES]    the server's CPU time for 30 shapes of requests at two sizes, beside etcd (from PATH)
#   scripts/bench.sh --help              everything else
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

programs=(synod-acceptor synod-proposer synod-learner synod-bench)
if [[ " $* " == *" --count "* ]]; then programs+=(synod-rounds); else programs+=(synod-gateway); fi
if [[ " $* " == *" --costs"* ]]; then programs=(synod-bench synod-server); fi
bin=$("$root/scripts/build.sh" release "${programs[@]}")
exec "$bin/synod-bench" "$@"
