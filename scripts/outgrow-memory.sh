#!/usr/bin/env bash
# Gives three servers more data than they have memory, beside a checked workload, a watcher and a lock's holder. It exits with 0
# only if no process has died, no call has failed, all learners have moved to the disk engine, and sampled values read back.
#   scripts/outgrow-memory.sh               3,000 MB of values, and 1,024 MiB for each server; about 15 GB of disk under target/
#   scripts/outgrow-memory.sh 300 400       300 MB, and 400 MiB
# It builds nothing. BIN is the programs' directory (target/release), SERVER another synod-server, SERVERS their number, and
# PORT the first of their ports on loopback. A limit on each server's data stands in for a container's.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 2
megabytes=${1:-3000} mebibytes=${2:-1024} count=${SERVERS:-3} port=${PORT:-27101}
bin=${BIN:-target/release}
synod=$bin/synod server=${SERVER:-$bin/synod-server}
[[ -x $synod && -x $server ]] || { echo "no $synod or $server: run cargo build --release" >&2; exit 2; }

mkdir -p target
dir=$(mktemp -d target/outgrow-memory.XXXXXX) || exit 2
unset "${!SYNOD_@}"
export SYNOD_CLUSTER=$dir/cluster.toml
ulimit -c 0
trap 'exec 2> /dev/null; jobs -pr | xargs -r kill -KILL; wait; rm -rf "$dir"/data*' EXIT

fail() { echo "failed: $*; the logs are in $dir"; exit 1; }
within_a_minute() {
    local end=$((SECONDS + 60))
    until "$@" &> /dev/null; do ((SECONDS < end)) || fail "timed out waiting for: $*"; sleep 0.5; done
}
all_on_disk() { (($("$synod" status --output json | grep -Eo '"engine": ?"disk"' | wc -l) == count)); }
all_watched() { (($(grep -c loaded/ "$dir/watch") == megabytes / 10)); }
value() { echo "$1"; cat "$dir/value"; }

# The only setting saves disk space: ten minutes of history would hold all values once more.
printf 'name = "outgrow"\n[tuning]\nhistory_bytes = 268435456\n' > "$SYNOD_CLUSTER"
for table in acceptors proposers learners; do
    for ((id = 1; id <= count; id++)); do
        printf '[[%s]]\nid = %d\naddress = "127.0.0.1:%d"\n' "$table" "$id" $((port + id - 1))
    done
done >> "$SYNOD_CLUSTER"

servers=()
for ((id = 1; id <= count; id++)); do
    prlimit --data=$((mebibytes << 20)) "$server" --id "$id" --data-dir "$dir/data$id" --new-cluster &> "$dir/server$id.log" &
    servers+=($!)
done
within_a_minute "$synod" put first key

"$synod" watch loaded/ --after 1 &> "$dir/watch" &
watcher=$!
"$synod" lock held -- sh -c "touch $dir/locked; until [ -e $dir/over ]; do sleep 1; done" &> "$dir/lock" &
holder=$!
within_a_minute test -e "$dir/locked"
"$synod" workload --clients 1 --sessions 1 --keys 100 --seconds 86400 > "$dir/workload" 2> "$dir/workload.log" &
workload=$!

head -c 1000000 /dev/urandom > "$dir/value"
for ((n = 1; n <= megabytes; n++)); do
    value "$n" | "$synod" put "big/$n" &> "$dir/put" || fail "put $n: $(< "$dir/put")"
    ((n % 10)) || "$synod" put "loaded/$n" yes &> "$dir/put" || fail "after put $n: $(< "$dir/put")"
    ((n % 100)) || echo "$SECONDS s, $n MB: $("$synod" status | sed -n 's/^memory *//p')"
done
within_a_minute all_on_disk

kill "$workload"
wait "$workload" || fail "the workload: $(< "$dir/workload")"
cat "$dir/workload"
grep -q ' ok, 0 failed, 0 unknown' "$dir/workload" || fail "some requests of the workload failed"

touch "$dir/over"
wait "$holder" || fail "the lock was lost: $(< "$dir/lock")"
within_a_minute all_watched
for ((n = 1; n <= megabytes; n += megabytes / 30 + 1)); do
    "$synod" get --output raw "big/$n" | cmp -s -n 1000000 - <(value "$n") || fail "big/$n is missing or has the wrong value"
done
within_a_minute "$synod" status --check
for pid in "${servers[@]}" "$watcher"; do kill -0 "$pid" || fail "a process has died"; done

grep -hE 'switching to the disk engine,|started applying the log.*disk' "$dir"/server*.log | sort
echo "$count servers with $mebibytes MiB each hold $megabytes MB: no process has died, and no request has failed; the logs are in $dir"
