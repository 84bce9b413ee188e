# shellcheck shell=bash
words() { "$@" | xargs; }
printf 'put %s %s\n' a/1 x a/2 y a..b z b -w | synod

# Results for programs.
synod backup saved --output json >made
grep '"keys":4' made
prints "$(cat made)" synod verify-backup saved -w json
prints '' ends 2 synod backup - --output json
synod admin members --output json | grep '"members":\[{.*"id":"a1"'
ends 2 synod admin members --output json --toml
synod admin place p1 --priority 3 -o json | grep '"id":"p1","priority":3'
synod admin limit --total-bytes 1MB -o json | grep '"limit_bytes":1000000'
prints '{"revision":5}' synod put c 1 --write-out=json
prints '{"revision":null}' ends 1 synod put c 2 --if-absent --output json
prints '{"sum":-1}' synod incr c -2 -w json
prints '{"deleted":0}' ends 1 synod del c --if-value 7 -w json
prints '{"deleted":1}' synod del c -w json
synod lease grant 1h -w json | grep '"ttl_s":3600'

# The spellings of etcdctl.
for from in '' --backup=saved; do
    prints 'a/1 x a/2 y' words synod get --prefix a/ $from
    prints a/1 synod get a/ --prefix --keys-only --limit 1 $from
    prints 1 synod get --prefix a..b --count-only $from
    prints "$(synod ls -o json)" synod get --prefix '' -w json $from
done
prints -w synod get b
prints '{"deleted":2}' synod <<<'del --prefix a/ -w json'
printf '%s\n' 'role add r' 'user add u' 'user grant-role u r' 'user revoke-role u r' 'user delete u' 'role delete r' | synod

# What would mean something else here is refused, with a tip.
tip() { ends 2 synod "${@:2}"; grep -e "$1" said; }
tip --prefix get b --keys-only
tip --wait get --prefix b --wait 1
tip FROM..TO get a b
tip 'list --from' get a --from-key
tip "'--revision'" get b --rev 4
tip "'--after'" watch b --rev 4
tip "'--output'" put b v -w json
tip "'admin members'" member list

# The live page watches the cluster that `synod` would use.
address=$(synod admin members | awk '$1 == "l1" { print $2 }')
file=$(find ~/.local -name cluster.toml)
watches() {
    : >page
    synod-view live --port 0 "${@:2}" >page 2>&1 &
    soon grep -q ^Open page
    kill $!
    grep -F "$1)" page
}
SYNOD_ENDPOINTS=$address SYNOD_CLUSTER=nowhere watches "$address"
SYNOD_ENDPOINTS=, watches "$address" --endpoints "$address"
SYNOD_ENDPOINTS=, watches "$file" --cluster "$file"
SYNOD_ENDPOINTS='' watches dev/cluster.toml
SYNOD_ENDPOINTS=, ends 1 synod-view live --port 0
ends 2 synod-view live --port 0 --cluster "$file" --endpoints "$address"
