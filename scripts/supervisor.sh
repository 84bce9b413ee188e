#!/usr/bin/env bash
# Builds Synod's programs, then runs synod-supervisor with the arguments given:
#   scripts/supervisor.sh up        start the cluster of deploy/local.toml (5 acceptors, 3 proposers, 3 learners) on this host
#   scripts/supervisor.sh chaos     the same, and kill and restart acceptors at random
#   scripts/supervisor.sh demo      30 s of chaos under a workload, every answer checked, and a verdict (not optimized)
#   scripts/supervisor.sh torture   every kind of fault, again and again, every request checked, and a report (--minutes N, --seed S)
#   scripts/supervisor.sh --help    everything else
# up, chaos and soak build a release; with --quick they use the demo's build. These commands control a running
# cluster, and build nothing:
#   scripts/supervisor.sh ps | kill a1 a2 | start a1 | restart a3 | pause p1 | resume p1 | cut a1,a2,p1 | heal
#   scripts/supervisor.sh logs -f --tail 20 | exec a1 synod get greeting | wipe l1 | corrupt a1 | down
# Works from any directory; CARGO_TARGET_DIR is respected.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}

quick=false arguments=()
for argument; do
    if [[ $argument == --quick ]]; then quick=true; else arguments+=("$argument"); fi
done
set -- "${arguments[@]}"

# Runs the supervisor that was built last, or else an installed one. Returns if there is none.
run_without_build() {
    local built newest=
    for built in "$target"/*/synod-supervisor; do
        if [[ -x $built && $built -nt $newest ]]; then newest=$built; fi
    done
    [[ -n $newest ]] || newest=$(command -v synod-supervisor) || return 0
    exec "$newest" "$@"
}

action=${1:-}
[[ " $* " != *" --help "* && " $* " != *" -h "* ]] || action=help
programs=(synod-{acceptor,proposer,learner,supervisor})
case $action in
# The demo is the first thing that people wait for, so it builds only what it runs, without optimization.
demo) profile=quick ;;
up | chaos | soak)
    if $quick; then
        profile=quick
    else
        profile=release programs+=(synod)
        # A long-running cluster also serves etcd clients.
        [[ $action == soak ]] || programs+=(synod-gateway)
        echo "note: the first optimized build takes many minutes; --quick uses the faster, unoptimized build" >&2
    fi
    ;;
torture)
    if $quick; then
        echo "torture can't use --quick, because only the dev build can inject disk faults; nothing was started" >&2
        echo "hint: leave out --quick" >&2
        exit 2
    fi
    profile=dev programs+=(synod)
    [[ " $*" != *" --servers"* ]] || programs+=(synod-server)
    ;;
ps | status | kill | stop | start | restart | pause | resume | cut | heal | down | logs | exec | wipe | corrupt)
    run_without_build "$@"
    echo "no supervisor is built in $target; nothing was done" >&2
    echo "hint: start a cluster with: $0 up --quick" >&2
    exit 1
    ;;
# Help, or a mistake.
*)
    echo "this script also takes --quick: with it, up, chaos and soak use the unoptimized build, which compiles faster" >&2
    run_without_build "$@"
    profile=quick
    ;;
esac

bin=$("$root/scripts/build.sh" "$profile" "${programs[@]}")
[[ $profile != quick ]] || echo "these programs aren't optimized, and are several times slower than a release; scripts/bench.sh measures speed" >&2
if [[ $action == up || $action == chaos ]] && ! command -v synod >/dev/null; then
    [[ -x $bin/synod ]] || echo "to build the synod command too: scripts/build.sh $profile synod" >&2
    echo "to use the synod command: export PATH=\"$bin:\$PATH\"" >&2
fi

# The default cluster file, wherever this is called from; --cluster and SYNOD_CLUSTER go before it.
[[ " $* " == *" --dev "* || " $*" == *" --acceptors"* ]] || export SYNOD_CLUSTER=${SYNOD_CLUSTER:-$root/deploy/local.toml}
# The demo names this script in its advice.
SUPERVISOR_SCRIPT=$0 exec "$bin/synod-supervisor" "$@"
