#!/usr/bin/env bash
# Measures how well healing, joins and a backup use a narrow link. It prints the share of the link
# that carried values, and the bytes in both directions as a multiple of those values.
#   scripts/narrow-link.sh 10 8                     a link of 10 Mbit/s, and 8 MB of values
#   scripts/narrow-link.sh 10 8 70                  the same with a round trip of 70 ms, which needs Python
#   BIN=target/debug scripts/narrow-link.sh 2 4     with programs that are built already
# Needs Linux, `ip`, `tc` and curl, but no root: both ends of the link are networks of its own.
set -euo pipefail

fail() {
    echo "narrow-link.sh: $*" >&2
    exit 1
}

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
if [ "${1:-}" != --inside ]; then
    [[ $* =~ ^[1-9][0-9]*(\ [1-9][0-9]*){1,2}$ && $# -gt 1 ]] ||
        fail "give the link's Mbit/s, the values' MB, and optionally a round trip in ms, such as: 10 8 70"
    bin=$(realpath "${BIN:-$("$root/scripts/build.sh" release synod synod-{acceptor,proposer,learner})}")
    own=(unshare --net --pid --fork --kill-child --mount-proc)
    [ "$(id -u)" = 0 ] || own+=(--user --map-root-user)
    "${own[@]}" true 2>/dev/null || fail "this system allows no network namespaces (unshare); use a virtual machine"
    PATH=$bin:$PATH exec "${own[@]}" bash "$0" --inside "$@"
fi

mbit=$2 keys=$(($3 * 1000)) near=10.77.0.1 far=10.77.0.2
data=${CARGO_TARGET_DIR:-$root/target}/narrow-link
rm -rf "$data" && mkdir -p "$data" && cd "$data"
export SYNOD_CLUSTER=$data/cluster.toml SYNOD_INSECURE=true

# Repeats a command until it succeeds, for up to five times as long as a transfer should take.
await() {
    local end=$((SECONDS + 30 + keys / 25 / mbit))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $end ] || fail "timed out waiting for: $*; the logs are in $data"
        sleep 0.05
    done
}

unshare --net sleep infinity &
holder=$!
await test ! "/proc/$holder/ns/net" -ef /proc/self/ns/net
there=(nsenter "--net=/proc/$holder/ns/net")
if [ $# = 4 ]; then
    "$root/scripts/delay-link.py" near far "$4" &
    await ip link set far netns $holder
else
    ip link add near type veth peer name far netns $holder
fi
connect="ip link set lo up && ip address add \$1/24 dev \$0 && ip link set \$0 up &&
    tc qdisc add dev \$0 root tbf rate ${mbit}mbit burst 32k latency 50ms"
sh -c "$connect" near $near
"${there[@]}" sh -c "$connect" far $far

printf 'name = "narrow"\n' >cluster.toml
printf '[[%s]]\nid = %d\naddress = "%s"\n' acceptors 1 $near:7101 acceptors 2 $near:7102 acceptors 3 $far:7103 \
    proposers 1 $near:7201 learners 1 $near:7301 >>cluster.toml

# Starts a process with a data directory of this name. `started` is its process id.
start() {
    "${@:2}" --data-dir "$1" 2>>"$1.log" &
    started=$!
}

stop() {
    kill "$1" && wait "$1"
}

# Prints a process's metric. The request doesn't cross the link.
metric() {
    local side=()
    [[ $1 == "$near":* ]] || side=("${there[@]}")
    "${side[@]}" curl -sf "http://$1/metrics" | sed -n "s/^synod_$2 //p"
}

reaches() {
    [ "$(metric "$1" "$2")" -ge "$3" ]
}

link_bytes() {
    { tc -s qdisc show dev near && "${there[@]}" tc -s qdisc show dev far; } | awk '$1 == "Sent" { sum += $2 } END { print sum }'
}

# Runs a command, and prints its row.
measure() {
    local bytes began
    bytes=$(link_bytes) began=$(date +%s%N)
    "${@:2}"
    awk -v title="$1" -v ns=$(($(date +%s%N) - began)) -v sent=$(($(link_bytes) - bytes)) -v values=$((keys * 1000)) -v mbit="$mbit" \
        'BEGIN { printf "| %s | %.0f %%, %.2f |\n", title, 100 * values * 8000 / ns / mbit, sent / values }'
}

heal() {
    start a3 "${there[@]}" synod-acceptor --id 3
    await reaches $far:7103 acceptor_held_slot "$1"
}

join() {
    start "l$1" "${there[@]}" synod-learner --observer "$1" --listen $far:7309
    await reaches $far:7309 learner_keys $keys
}

back_up() {
    "${there[@]}" synod backup keys.backup >backup.log 2>&1 || fail "$(cat backup.log)"
}

start a1 synod-acceptor --id 1
start a2 synod-acceptor --id 2
synod-proposer --id 1 2>p1.log &
start l1 synod-learner --id 1
learner=$started
start a3 "${there[@]}" synod-acceptor --id 3
synod admin form >form.log 2>&1 || fail "$(cat form.log)"
stop $started
head -c $((keys * 750)) /dev/urandom | base64 -w 1000 | awk '{ printf "{\"key\":\"k%d\",\"value\":\"%s\"}\n", NR, $0 }' |
    synod import >import.log 2>&1 || fail "$(cat import.log)"

printf '| transfer | %d Mbit/s, %d MB |\n|---|---|\n' "$mbit" "$3"
slots=$(metric $near:7201 proposer_chosen_slot)
measure "an acceptor is healed" heal "$slots"
# Otherwise a learner could fetch the log on its own side of the link.
stop $started
measure "a learner joins from the log" join 8
stop $started
# A learner that stops writes a checkpoint, after which the acceptors drop the log.
stop $learner
start l1 synod-learner --id 1
for acceptor in $near:7101 $near:7102; do
    await reaches "$acceptor" acceptor_floor_slot "$slots"
done
measure "a learner joins from a snapshot" join 9
stop $started
measure "a backup" back_up
