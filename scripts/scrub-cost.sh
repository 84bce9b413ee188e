#!/usr/bin/env bash
# Measures what a scrub adds to the latency of puts. It fills one server, and then runs the same load with and without a scrub,
# in turns. Needs jq. CARGO_TARGET_DIR is respected.
#   scripts/scrub-cost.sh [MEGABYTES [DIR]]     3,000 MB by default; DIR has built programs, instead of a release build
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
megabytes=${1:-3000}
bin=${2:-$("$root/scripts/build.sh" release synod synod-server)}
work=$(mktemp -d "${CARGO_TARGET_DIR:-$root/target}/scrub-cost-XXXX")
unset "${!SYNOD_@}"
export SYNOD_CLUSTER=$work/cluster.toml SYNOD_DEADLINE_MS=5m

{
    printf 'name = "scrub-cost"\n[settings]\nscrub_interval_s = 0\n'
    printf '[[%s]]\nid = 1\naddress = "127.0.0.1:7491"\n' acceptors proposers learners
} >"$SYNOD_CLUSTER"

# A restart is the only way to end a scrub early, so every round begins with one.
server=
stop() { [ -z "$server" ] || { kill "$server" && wait "$server"; }; }
restart() {
    stop
    "$bin/synod-server" --id 1 --data-dir "$work/data" --engine disk --new-cluster >>"$work/log" 2>&1 &
    server=$!
    "$bin/synod" put started yes 2>>"$work/log"
}
trap 'stop || true; rm -rf "$work"' EXIT

puts() { "$bin/synod" workload --put 100 --seconds "$1" --no-verify --output json 2>>"$work/log"; }

restart
for key in $(seq "$megabytes"); do
    head -c 1000000 /dev/urandom | "$bin/synod" put "large/$key" 2>>"$work/log"
done

for scrubs in false true true false false true true false false true true false false true; do
    restart
    [ $scrubs = false ] || timeout 1 "$bin/synod" admin scrub >>"$work/log" 2>&1 || true
    puts 3 >/dev/null
    puts 8 | jq -c "{scrub: $scrubs, p50_us, p99_us, ops_per_s}" | tee -a "$work/results"
    "$bin/synod" status --output json | jq -e "(.scrubs.l1.running != null) == $scrubs" >/dev/null ||
        { echo "the scrub has ended before the load; use more megabytes" >&2 && exit 1; }
done
jq -sc 'group_by(.scrub)[] | {scrub: .[0].scrub, median_p99_us: (map(.p99_us) | sort | .[3])}' "$work/results"
