# shellcheck shell=bash disable=SC2154 # before.sh sets $supervisor.
own=~/.local/share/synod/dev
synod put kept yes

# A suspended supervisor is reported, and doesn't get the command later.
kill -STOP "$supervisor"
ends 1 synod-supervisor down; grep "kill -CONT $supervisor" said
kill -CONT "$supervisor"
prints yes synod get kept

# A timeout names the members that are missing.
synod-supervisor kill a1
ends 3 synod get kept --deadline-ms 3s; grep 'no quorum (1 of 1 acceptors are needed, and 0 can vote; no answer from a1' said
synod-supervisor start a1
synod-supervisor down
wait "$supervisor"

# If this waited for its deadline, the page would time out.
ends 3 synod put lost yes --deadline-ms 1h; grep -F 'synod-supervisor up --dev' said
ends 3 synod status >table; grep 'is stopped' said; grep ^a1 table
[ "$(synod-supervisor logs --tail 3)" = "$(synod-supervisor logs | tail -n 3)" ]

# Without its data beside it, a file's cluster is recognized as stopped by its refused connections.
cp "$own/cluster.toml" copy.toml
ends 3 synod put lost yes --cluster copy.toml --deadline-ms 1s
grep 'nothing is running' said; grep 'with the same data directories' said
ends 3 synod status --cluster copy.toml >table; grep 'nothing is running.*with the same data directories' table
ends 0 synod-supervisor down; [ "$(grep -c 'supervisor up' said)" = 0 ]

# A start in another member's directory leaves that member's name in the lock file.
cp "$own/a1/LOCK" lock
sed 's/^id = 1/id = 2/' "$own/cluster.toml" >renamed.toml
synod-acceptor --cluster renamed.toml --id 2 --data-dir "$own/a1" && exit 1
cmp lock "$own/a1/LOCK"

# Another cluster with the same name and ports gets neither requests nor faults.
mkdir other; cp "$own/cluster.toml" other
synod-supervisor up --dev --detach --data-dir other
ends 3 synod put lost yes; grep 'another program' said
ends 3 synod put lost yes --cluster "$own/cluster.toml"
ends 1 synod-supervisor wipe l1 --force
ends 1 synod get lost --cluster other/cluster.toml
synod-supervisor down --data-dir other

# A file with no data beside it isn't called stopped, because its cluster may have its data elsewhere.
mkdir -p ~/.local/share/synod/server; elsewhere=~/.local/share/synod/server/cluster.toml
cp "$own/cluster.toml" "$elsewhere"
synod-supervisor up --dev --detach --data-dir other
synod put elsewhere yes --cluster "$elsewhere"
synod-supervisor ps --cluster "$elsewhere"
synod-supervisor down --data-dir other
rm "$elsewhere"

# A generated cluster file leads to its own data, even after its addresses were changed.
addresses=$(grep ^address "$own/cluster.toml")
sed -i 's/127\.0\.0\.1:/127.0.0.2:/' "$own/cluster.toml"
[ "$addresses" != "$(grep ^address "$own/cluster.toml")" ]
synod-supervisor up --detach --cluster "$own/cluster.toml"
prints yes synod get kept
synod-supervisor down
