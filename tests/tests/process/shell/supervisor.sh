# shellcheck shell=bash
# A second cluster has the same name as the first, and a directory of its own.
synod-supervisor up --dev --detach --data-dir second | grep ^ready
second=$PWD/second
synod --cluster second/cluster.toml put kept yes
ends 1 synod-supervisor up --dev --detach --data-dir second
SYNOD_THRIFTY_MS=soon ends 1 synod-supervisor up --dev --detach --data-dir broken | grep "doesn't start"
tail -n 1 broken/timeline.jsonl | grep "why.*doesn't start"

# A flag wins over the addresses, these over the file, and that over the local cluster.
cd deploy || exit
address=$(grep -m 1 ^address "$second/cluster.toml" | cut -d '"' -f 2)
first=~/.local/share/synod/dev/cluster.toml
synod-supervisor heal | grep 'cluster "dev" in .*synod/dev'
SYNOD_CLUSTER=$first SYNOD_ENDPOINTS=$address synod-supervisor heal | grep -F "$second"
SYNOD_ENDPOINTS=$address synod-supervisor heal --cluster "$first" | grep synod/dev
SYNOD_ENDPOINTS=$address ends 1 synod-supervisor up --cluster "$first"
grep "lists no address of SYNOD_ENDPOINTS" said
SYNOD_ENDPOINTS=$address ends 1 synod-supervisor up --cluster "$second/cluster.toml"
[ "$(grep -c SYNOD_ENDPOINTS said)" = 0 ]
cp "$second/cluster.toml" copy.toml
SYNOD_CLUSTER=copy.toml synod-supervisor heal | grep -F "$second"

export SYNOD_CLUSTER=$second/cluster.toml
synod-supervisor logs -f a1 >followed & follower=$!
soon grep -q listening followed
synod-supervisor kill a1 l1
synod-supervisor ps --output json | grep '^{"id":"a1","pid":null,"state":"killed"'
synod-supervisor start all | grep 'a1 and l1 are started; p1 is up already'
ends 7 synod-supervisor exec a1 -- sh -c 'exit 7'
ends 1 synod-supervisor logs a9

synod-supervisor down | grep -F "$second"
tail -n 1 "$second/timeline.jsonl" | grep 'why.*down'
wait $follower
diff <(cut -c 6- followed) "$second/logs/a1.log"
ends 0 synod-supervisor logs >merged; grep -F "$second/logs" said
[ "$(wc -l <merged)" = "$(cat "$second"/logs/?1.log | wc -l)" ]
[ "$(cut -c 1-2 merged | uniq | wc -l)" -gt 3 ]

# The cluster that still runs doesn't stand in for the stopped one.
ends 1 synod-supervisor kill a1; grep -- '--data-dir .*synod/dev' said

# A detached cluster keeps none of its caller's locks or pipes.
flock lock synod-supervisor up --detach --dev --data-dir "$second"
flock --nonblock lock true
prints yes synod get kept
