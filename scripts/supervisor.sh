#!/usr/bin/env bash
# Builds Synod's programs, then runs synod-supervisor with the arguments given:
#   scripts/supervisor.sh up        start the cluster of deploy/local.toml (5 acceptors, 3 proposers, 3 learners) on this host
#   scripts/supervisor.sh chaos     the same, and kill and restart acceptors at random
#   scripts/supervisor.sh demo      30 s of chaos under a workload, every answer checked, and a verdict (not optimized)
#   scripts/supervisor.sh torture   every kind of fault, again and again, every call checked, and a report (--minutes N, --seed S)
#   scripts/supervisor.sh --help    everything else
# Works from any directory; CARGO_TARGET_DIR is respected.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

programs=(synod-acceptor synod-proposer synod-learner synod synod-supervisor)
profile=release
case ${1:-} in
# The demo is the first thing that people wait for, so it builds only what it runs, without optimization.
demo) profile=quick programs=(synod-{acceptor,proposer,learner,supervisor}) ;;
# The torture wants programs with their debug assertions, whose disks forget what isn't synced.
torture) profile=dev ;;
# A cluster that stays lets etcd's clients in.
up | chaos) programs+=(synod-gateway) ;;
esac
[[ " $*" != *" --servers"* ]] || programs+=(synod-server)
bin=$("$root/scripts/build.sh" "$profile" "${programs[@]}")
[[ $profile != quick ]] || echo "these programs aren't optimized, and several times slower than a release; scripts/bench.sh measures speed" >&2

# The default cluster file, wherever this is called from; --cluster and SYNOD_CLUSTER go before it.
[[ " $* " == *" --dev "* ]] || export SYNOD_CLUSTER=${SYNOD_CLUSTER:-$root/deploy/local.toml}
exec "$bin/synod-supervisor" "$@"
