#!/usr/bin/env bash
# Plays several hosts on this machine. Each host of a cluster file gets a network of its own, with its name and its own address; there run
# its processes. Then you are on another host, in the same network. Needs Linux, and no root.
#   scripts/hosts.sh deploy/five-servers.toml                     a shell there; `exit` ends everything
#   scripts/hosts.sh deploy/five-servers.toml synod status        only this command
# Synod's programs must be in PATH, or built (cargo build --release). Data and logs are in target/hosts until the next start.
set -euo pipefail

fail() {
    echo "hosts.sh: $*" >&2
    exit 1
}

if [ "${1:-}" != --inside ]; then
    [ $# -gt 0 ] || fail "name a cluster file, such as deploy/five-servers.toml"
    [ -r "$1" ] || fail "cannot read the cluster file $1"
    own=(unshare --mount --net --pid --fork --kill-child --mount-proc)
    [ "$(id -u)" = 0 ] || own+=(--user --map-root-user)
    "${own[@]}" true 2>/dev/null || fail "cannot create a network namespace with unshare; run this in a virtual machine"
    exec "${own[@]}" "$0" --inside "$@"
fi

shift
file=$(realpath "$1")
shift
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}
data=$target/hosts
export PATH="$PATH:$target/release" SYNOD_CLUSTER="$file"
command -v synod synod-supervisor >/dev/null || fail "Synod's programs were not found; build them with: cargo build --release"
rm -rf "$data"
mkdir -p "$data"

# One switch; this shell and all hosts are connected to it.
mount -t tmpfs tmpfs /run
ip link add switch type bridge
ip address add 10.77.0.254/24 dev switch
ip link set switch up
ip link set lo up
cp /etc/hosts "$data/names"

# Id and host of each acceptor.
hosts=$(awk -F'"' '/^\[/ { table = $0 } table != "[[acceptors]]" { next }
    /^id *=/ { split($0, parts, "="); id = parts[2] + 0 } /^address *=/ { sub(/:[0-9]*$/, "", $2); print id, $2 }' "$file")
while read -r id host; do
    ip netns add "$host"
    ip link add "to-$id" type veth peer name eth0 netns "$host"
    ip link set "to-$id" master switch up
    ip -n "$host" address add "10.77.0.$id/24" dev eth0
    ip -n "$host" link set eth0 up
    ip -n "$host" link set lo up
    echo "10.77.0.$id $host" >>"$data/names"
done <<<"$hosts"
mount --bind "$data/names" /etc/hosts

while read -r id host; do
    nsenter --net="/run/netns/$host" synod-supervisor up --cluster "$file" --only "$id" --data-dir "$data/$host" \
        >"$data/$host.log" 2>&1 </dev/null &
done <<<"$hosts"
until synod status >"$data/status" 2>&1 && ! grep -q 'none answers' "$data/status" && synod list --limit 1 >/dev/null 2>&1; do
    [ $SECONDS -lt 60 ] || fail "the cluster isn't ready after a minute. $(cat "$data/status")
The hosts say: $(tail -n 3 "$data"/*.log)"
    sleep 0.2
done

if [ $# = 0 ]; then
    cat "$data/status"
    echo "You are on another host of this network. Try: synod put greeting hello. \`exit\` stops the cluster."
    set -- "${SHELL:-bash}"
fi
# Not exec: when this script ends, so does everything that it has started.
"$@"
