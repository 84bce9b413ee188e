# shellcheck shell=bash
keys() { synod list --keys "$@" | xargs; }
created() { synod get "$1" --output json | grep -oP '"created":\K\d+'; }

# Deleting every key needs --all, however the range is written.
synod put a 1
ends 2 synod delete --prefix ''
grep -e --all said
ends 2 synod <<<"del --prefix ''"
ends 2 synod delete --all a
for all in '""' .. '\x00..' '..\xff'; do
    ends 2 synod txn "then delete-all $all"
    ends 2 synod txn 'if absent a' "else delete-all $all"
done
synod txn 'then delete-all b..'
prints a keys
prints '{"deleted":1}' synod delete --all --output json
synod put a 1
synod txn --all 'then delete-all ..'
prints '' keys

# A large prefix goes at one revision. It comes back in the order of its creation.
seq 10001 | awk '{ printf "{\"key\":\"q/%05d\",\"value\":\"\",\"created\":%d}\n", $1, 20000 - $1 }' | synod import
synod list q/ --output json >q.json
grep -oP '"created":\K\d+' q.json | sort -cnru
prints '{"deleted":10001}' synod delete --prefix q/ --output json
prints "$(synod log q/00001 -n 1 | cut -f 1)" eval 'synod log q/10001 -n 1 | cut -f 1'
echo '{"kvs":[{"key":"YQ==","create_revision":9,"value":"MQ=="},{"key":"Yg==","create_revision":8}]}' | synod import
(($(created b) < $(created a)))

# An incomplete input changes nothing.
synod list --limit 1 --output json >first.json
synod list --limit 1 --reverse --output json >last.json
synod list --limit 2 --output json >both.json
synod list --keys --output json >names.json
synod list --count --output json >count.json
synod delete --all
: >empty.json
head -c -2 both.json >cut.json
echo '{"kvs":[{"key":"YQ==","value":"MQ=="}],"count":2}' >etcd.json
echo '{"kvs":[{"key":"YQ=="}],"count":1}' >etcd-names.json
for file in first last names count empty cut etcd etcd-names; do ends 2 synod import $file.json; done
prints '' keys
synod import empty.json --allow-empty
echo '{"header":{}} []' | synod import
synod import first.json --allow-incomplete
synod import both.json
prints 'a b' keys

# A list that is killed leaves an unfinished line, although all its writes are whole.
seq -f '{"key":"k/%g","value":"v"}' 3000 | synod import
mkfifo pipe
synod list k/ --output json >pipe &
exec 3<pipe
read -r <&3
kill -KILL $!
ends 2 synod import <&3
grep incomplete said

# No key outlives its lease.
lives=$(synod lease grant 1h)
ends=$(synod lease grant 1h)
other=$(synod lease grant 1h)
synod put l/lives old --lease "$lives"
synod put l/moves old --lease "$lives"
synod put l/ends old --lease "$ends"
synod put l/gains old
synod put l/plain old
synod compact "$(created l/plain)"
synod list l/ --output json >l.json
synod backup l.backup
synod list l/ --backup l.backup --output json | cmp - l.json
sed -E 's/"lease":[^,]*,//' l.json >earlier.json
for file in l.json earlier.json; do
    synod delete --prefix l/
    synod lease revoke "$ends" || true
    synod put l/gains new --lease "$other"
    synod put l/moves new --lease "$other"
    ends 0 synod import $file
    grep '^2 keys, such as l/ends, are left out' said
    prints 'l/gains old l/lives old l/moves new l/plain old' eval 'synod list l/ | xargs'
done
# In another cluster, the lease's ID may mean something else.
echo "{\"key\":\"l/foreign\",\"value\":\"\",\"created\":1,\"modified\":1,\"lease\":\"$lives\"}" | synod import
ends 1 synod get l/foreign
synod lease revoke "$lives"
synod lease revoke "$other"
prints l/plain keys l/

# Without the history, nothing shows the leases of an earlier release's export.
synod compact "$(synod log l/gains -n 1 | cut -f 1)"
ends 2 synod import earlier.json
grep -e --without-leases said
synod import earlier.json --without-leases
prints 5 synod list l/ --count
