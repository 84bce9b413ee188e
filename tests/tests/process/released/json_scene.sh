# shellcheck shell=bash
# Runs every command that has `--output json`, in states that show its optional keys. Each output
# follows a line with its title. SYNOD_CLUSTER has three acceptors, a proposer and two learners.
set -eEx
export SYNOD_DEADLINE_MS=30s SYNOD_BATCH_COMMANDS=1
trap 'kill $(jobs -p) 2>/dev/null; wait' EXIT

soon() { for _ in {1..600}; do "$@" && return; sleep 0.05; done >&2; false; }
# json TITLE ARGUMENTS..: the exit code doesn't matter, since a missing output fails the test.
json() { echo "# $1"; synod "${@:2}" --output json || true; }
# status TITLE PATTERN..: prints the first status that matches every pattern.
status() { soon matches "${@:2}"; echo "# $1"; cat status.json; }
matches() {
    synod status --output json >status.json || true
    for pattern; do grep -q "$pattern" status.json || return; done
}
supervisor() { synod-supervisor "$@" --data-dir data >&2; }

sed -i '1i tls = "keys"' "$SYNOD_CLUSTER"
synod admin certificates keys
synod-supervisor up --relays --data-dir data >up.log &
soon grep -qs ^ready up.log
synod archive archive &
archiver=$!
soon synod verify-backup archive

# Keys. A value that isn't text has further fields.
json put put a/text one --if-absent
json put put a/text two
printf '\377' | synod put a/bytes
printf '\376' | synod put a/bytes
json get get a/bytes
json list list a/
json list-keys list a/ --keys
json get-prefix get --prefix a/
json log log a/bytes
json watch watch a/ --after 1 --count 3
json du du
json du-keys du --largest-keys
json incr incr n
json txn txn 'then put b 1' 'then get a/bytes' 'then delete n'
json delete delete b
json delete-if delete a/text --if-value two
json delete-prefix delete --prefix a/text
json lease-grant lease grant 10m
json lease-list lease list

# Users and administration.
synod role add reader
synod role grant reader read a/
synod user add ann
synod user give ann reader
json user-list user list
json role-list role list
json admin-members admin members
json admin-limit admin limit --total-bytes 1GB
synod admin place a1,a2,p1,l1 --site east >&2
synod admin place a3 --site west >&2
json admin-place admin place
json admin-scrub admin scrub
json explain explain "$(synod put traced value 2>&1 | grep -oP 'slot \K\d+')"
json explain-control explain --control
json workload workload --calls 20 --clients 2 --keys 2
echo '# ps'
synod-supervisor ps --data-dir data --output json
status status '"reads":true,"writes":true' '"is_counted":true' '"last":{'

# Backups.
json backup backup backup
json verify-backup verify-backup backup
json list-backup list a/ --backup backup
kill $archiver
wait $archiver || true
json verify-archive verify-backup archive

# A partition leaves an acceptor behind.
supervisor cut a3
synod workload --calls 1100 --clients 32 --put 100 --keys 32 --seconds 600 >&2
status status-partition '"behind":\[{' '"problems":\[{' '"unhealthy":{"a3"' '"between":'
supervisor down

echo '# journal'
synod-acceptor journal inspect data/a1 --json
synod-acceptor journal verify data/a1 --json

for id in 1 2 3; do synod-acceptor --id $id --data-dir new/a$id --log error & done
synod-proposer --id 1 --log error &
for id in 1 2; do synod-learner --id $id --data-dir new/l$id --log error & done
json restore restore backup
