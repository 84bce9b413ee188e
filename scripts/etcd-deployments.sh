#!/usr/bin/env bash
# Puts Synod in etcd's place on three hosts, which are network namespaces. It changes nothing but one file named `etcd`.
#   scripts/etcd-deployments.sh                       all of the following cases
#   scripts/etcd-deployments.sh kubeadm kubespray     settings as these write them; the leader's host is lost under a checked load
#   scripts/etcd-deployments.sh debian                the same, with host names and without TLS
#   scripts/etcd-deployments.sh replace               a real etcd with keys, leases, users and TLS: snapshot, restore, start
#   scripts/etcd-deployments.sh phases                the real kubeadm's init, two joins and a reset, under an API server
#   SERVER=target/debug/synod-server scripts/etcd-deployments.sh     with a program that is built already
# Needs Linux, no root, and in PATH: ip, openssl, jq, curl, and etcd, etcdctl and etcdutl 3.5. `phases` needs kubeadm, kubectl and
# kube-apiserver 1.34, which conda-forge has as `kubernetes`. Data and logs are in target/etcd-deployments until the next start.
set -euo pipefail

fail() {
    echo "etcd-deployments.sh: $*" >&2
    exit 1
}

if [ "${1:-}" != --inside ]; then
    root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
    [ $# -gt 0 ] || set -- kubeadm kubespray debian replace phases
    tools=(ip openssl jq curl etcdctl)
    for name; do
        case $name in
        kubeadm | kubespray | debian) ;;
        replace) tools+=(etcd etcdutl) ;;
        phases) tools+=(kubeadm kubectl kube-apiserver) ;;
        *) fail "no case called $name; there are kubeadm, kubespray, debian, replace and phases" ;;
        esac
    done
    for tool in "${tools[@]}"; do command -v "$tool" >/dev/null || fail "$tool isn't in PATH"; done
    own=(unshare --mount --net --pid --fork --kill-child --mount-proc)
    [ "$(id -u)" = 0 ] || own+=(--user --map-root-user)
    "${own[@]}" true 2>/dev/null || fail "cannot create a network namespace with unshare; run this in a virtual machine"
    server=${SERVER:-$("$root/scripts/build.sh" release synod-server)/synod-server}
    status=0
    for name; do
        work=${CARGO_TARGET_DIR:-$root/target}/etcd-deployments/$name
        rm -rf "$work"
        install -D "$server" "$work/bin/etcd"
        # All that a case starts ends with its PID namespace.
        if env -i PATH="$PATH" "${own[@]}" "$0" --inside "$name" "$work" >"$work/case.log" 2>&1; then
            echo "$name: passed; $(tail -n 1 "$work/case.log")"
        else
            echo "$name: FAILED; the logs are in $work" && tail -n 5 "$work/case.log"
            status=1
        fi
        rm "$work/bin/etcd"
    done
    exit $status
fi

### The hosts

set -E
trap 'echo "line $LINENO has failed: $BASH_COMMAND" >&2' ERR
net=10.77.0
site=/run/site
# The hosts hide /etc and /var/lib, under which the working directory may lie.
mount -t tmpfs tmpfs /run
mkdir $site
mount --bind "$3" $site
cd $site
export HOME=$site ETCDCTL_DIAL_TIMEOUT=30s ETCDCTL_COMMAND_TIMEOUT=30s

ip link add switch type bridge
ip address add $net.254/24 dev switch
ip link set switch up
ip link set lo up
printf '%s\n' '127.0.0.1 localhost' "$net.1 node1" "$net.2 node2" "$net.3 node3" >names
mount --bind names /etc/hosts
for n in 1 2 3; do
    ip netns add node$n
    ip link add to-$n type veth peer name eth0 netns node$n
    ip link set to-$n master switch up
    ip -n node$n address add $net.$n/24 dev eth0
    ip -n node$n link set eth0 up
    ip -n node$n link set lo up
    ip -n node$n route add default via $net.254
    mkdir -p node$n/{etc,var/lib}
    cp names node$n/etc/hosts
    echo 'hosts: files' >node$n/etc/nsswitch.conf
done

# Replaces this shell with a command on host $1.
exec_on() {
    exec nsenter --net="/run/netns/node$1" unshare --mount --uts sh -ec \
        "hostname node$1; mount --bind node$1/var/lib /var/lib; mount --bind node$1/etc /etc; PATH=$site/bin:\$PATH; exec \"\$@\"" - "${@:2}"
}

on() { (exec_on "$@"); }

# Starts the member on host $1. Its file `command` has one variable or argument a line.
pids=()
start() {
    local words
    mapfile -t words <"node$1/command"
    exec_on "$1" env "${words[@]}" >>"node$1/etcd.log" 2>&1 &
    pids[$1]=$!
}

# Waits until a command succeeds.
soon() {
    local end=$((SECONDS + 120))
    until "$@"; do
        [ $SECONDS -lt $end ] || fail "this didn't succeed in two minutes: $*"
        sleep 1
    done
}

expect() { [ "$2" = "$3" ] || fail "$1: expected $2, but found $3"; }

# Runs etcdctl against host $1.
scheme=https
ctl() { etcdctl --endpoints "$scheme://$net.$1:2379" "${@:2}"; }

start_all() {
    for n in 1 2 3; do start $n; done
    for n in 1 2 3; do soon ctl $n endpoint health; done
}

voters() { ctl "$1" member list -w json | jq -r '[.members[] | select(.isLearner | not) | .name] | sort | join(" ")'; }

# Makes the authority, with this certificate and key.
authority() {
    ca=$1 ca_key=$2
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=etcd-ca -out "$ca" -keyout "$ca_key" 2>/dev/null
}

# Issues a certificate: its file, its key's, its common name, its uses, and perhaps its other names.
issue() {
    openssl req -x509 -CA "$ca" -CAkey "$ca_key" -newkey rsa:2048 -nodes -out "$1" -keyout "$2" -subj "/CN=$3" \
        -addext basicConstraints=CA:FALSE -addext keyUsage=digitalSignature,keyEncipherment -addext "extendedKeyUsage=$4" \
        ${5:+-addext "subjectAltName=$5"} 2>/dev/null
}

### The checked load

# Writes new keys through host $1, and reads each acknowledged one through the next host. A call may fail, but never be stale.
writer() {
    local count=0 key value
    until [ -e load.stop ]; do
        count=$((count + 1)) key=load/$1/$count
        if ETCDCTL_COMMAND_TIMEOUT=5s ctl "$1" put "$key" $count >/dev/null; then
            echo "$key $count" >>"acknowledged.$1"
            if value=$(ETCDCTL_COMMAND_TIMEOUT=2s ctl $(($1 % 3 + 1)) get "$key" --print-value-only); then
                expect "a read of $key" $count "$value"
            fi
        fi
        sleep 0.3
    done
}

writers=()
start_load() {
    touch acknowledged.{1,2,3}
    for n in 1 2 3; do
        writer $n 2>>load.log &
        writers+=($!)
    done
}

has_lines() { [ "$(wc -l <"$1")" -ge "$2" ]; }

# Waits until each of these hosts has acknowledged five more writes.
serves() {
    local n
    for n; do soon has_lines "acknowledged.$n" $(($(wc -l <"acknowledged.$n") + 5)); done
}

# Ends the load. Each of these hosts must have every acknowledged write.
check_load() {
    local n pid
    touch load.stop
    for pid in "${writers[@]}"; do wait "$pid" || fail "$(grep 'a read of' load.log)"; done
    for n; do
        ctl "$n" get load/ --prefix | paste -d ' ' - - | sort >"found.$n"
        expect "writes that node$n lacks" '' "$(sort acknowledged.* | comm -23 - "found.$n")"
    done
    echo "all $(cat acknowledged.* | wc -l) acknowledged writes are at each of $# members"
}

find_leader() {
    for leader in 1 2 3; do
        if [ "$(ctl $leader endpoint status | cut -d, -f5)" = ' true' ]; then return; fi
    done
    return 1
}

# The leader's host vanishes without closing a connection, and comes back later.
survives_a_host() {
    local members next
    start_load
    serves 1 2 3
    expect 'the voters' "$1" "$(voters 1)"
    members=$(ctl 1 member list)
    soon find_leader
    next=$((leader % 3 + 1))
    ip link set "to-$leader" down
    kill -KILL "${pids[leader]}"
    serves $next $((next % 3 + 1))
    expect 'the members while one is down' "$members" "$(ctl $next member list)"
    ip link set "to-$leader" up
    start "$leader"
    serves 1 2 3
    expect 'the members after a restart' "$members" "$(ctl "$leader" member list)"
    ctl "$leader" endpoint health --cluster
    check_load 1 2 3
}

### The cases

pki=/etc/kubernetes/pki/etcd
use_kubeadm_client() {
    export ETCDCTL_CACERT=node1$pki/ca.crt ETCDCTL_CERT=node1$pki/healthcheck-client.crt ETCDCTL_KEY=node1$pki/healthcheck-client.key
}

# What the kubelet asks on host $1.
probe() { on "$1" curl -fsS --fail-early --max-time 15 http://127.0.0.1:2381/{livez,readyz}; }

# One authority signs servers, peers and clients, and a client's certificate names no host.
case_kubeadm() {
    authority ca.crt ca.key
    for n in 1 2 3; do
        install -D ca.crt node$n$pki/ca.crt
        for use in server peer; do
            issue node$n$pki/$use.{crt,key} node$n serverAuth,clientAuth "DNS:localhost,DNS:node$n,IP:$net.$n,IP:127.0.0.1,IP:::1"
        done
        cat >node$n/command <<END
etcd
--advertise-client-urls=https://$net.$n:2379
--cert-file=$pki/server.crt
--client-cert-auth=true
--data-dir=/var/lib/etcd
--experimental-initial-corrupt-check=true
--experimental-watch-progress-notify-interval=5s
--initial-advertise-peer-urls=https://$net.$n:2380
--initial-cluster=node1=https://$net.1:2380,node2=https://$net.2:2380,node3=https://$net.3:2380
--initial-cluster-state=new
--key-file=$pki/server.key
--listen-client-urls=https://127.0.0.1:2379,https://$net.$n:2379
--listen-metrics-urls=http://127.0.0.1:2381
--listen-peer-urls=https://$net.$n:2380
--name=node$n
--peer-cert-file=$pki/peer.crt
--peer-client-cert-auth=true
--peer-key-file=$pki/peer.key
--peer-trusted-ca-file=$pki/ca.crt
--snapshot-count=10000
--trusted-ca-file=$pki/ca.crt
END
    done
    issue node1$pki/healthcheck-client.{crt,key} kube-etcd-healthcheck-client clientAuth
    use_kubeadm_client
    start_all
    for n in 1 2 3; do soon probe $n; done
    expect 'the open ports' "$net.1:2379 $net.1:2380 127.0.0.1:2379 127.0.0.1:2381" "$(on 1 ss -Hltn | awk '{ print $4 }' | sort | xargs)"
    survives_a_host 'node1 node2 node3'
}

# Writes Kubespray's etcd.env, for the program $1. Each of its certificates names all members.
kubespray_members=etcd1=https://$net.1:2380,etcd2=https://$net.2:2380,etcd3=https://$net.3:2380
write_kubespray() {
    local ssl=/etc/ssl/etcd/ssl names=DNS:localhost,DNS:node1,DNS:node2,DNS:node3,IP:$net.1,IP:$net.2,IP:$net.3,IP:127.0.0.1
    authority ca.pem ca-key.pem
    issue admin{,-key}.pem etcd-admin-node1 clientAuth,serverAuth $names
    export ETCDCTL_CACERT=ca.pem ETCDCTL_CERT=admin.pem ETCDCTL_KEY=admin-key.pem
    for n in 1 2 3; do
        install -D ca.pem node$n$ssl/ca.pem
        issue node$n$ssl/member-node$n{,-key}.pem etcd-member-node$n clientAuth,serverAuth $names
        cat >node$n/command <<END
ETCD_DATA_DIR=/var/lib/etcd
ETCD_ADVERTISE_CLIENT_URLS=https://$net.$n:2379
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://$net.$n:2380
ETCD_INITIAL_CLUSTER_STATE=new
ETCD_METRICS=basic
ETCD_LISTEN_CLIENT_URLS=https://$net.$n:2379,https://127.0.0.1:2379
ETCD_ELECTION_TIMEOUT=5000
ETCD_HEARTBEAT_INTERVAL=250
ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd
ETCD_LISTEN_PEER_URLS=https://$net.$n:2380
ETCD_NAME=etcd$n
ETCD_PROXY=off
ETCD_INITIAL_CLUSTER=$kubespray_members
ETCD_AUTO_COMPACTION_RETENTION=8
ETCD_SNAPSHOT_COUNT=100000
ETCD_QUOTA_BACKEND_BYTES=2147483648
ETCD_MAX_REQUEST_BYTES=1572864
ETCD_LOG_LEVEL=info
ETCD_MAX_SNAPSHOTS=5
ETCD_MAX_WALS=5
ETCD_ENABLE_V2=true
ETCD_TRUSTED_CA_FILE=$ssl/ca.pem
ETCD_CERT_FILE=$ssl/member-node$n.pem
ETCD_KEY_FILE=$ssl/member-node$n-key.pem
ETCD_CLIENT_CERT_AUTH=true
ETCD_PEER_TRUSTED_CA_FILE=$ssl/ca.pem
ETCD_PEER_CERT_FILE=$ssl/member-node$n.pem
ETCD_PEER_KEY_FILE=$ssl/member-node$n-key.pem
ETCD_PEER_CLIENT_CERT_AUTH=True
ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=True
ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL=5s
$1
END
    done
}

case_kubespray() {
    write_kubespray etcd
    start_all
    # Kubespray rewrites this line once the cluster runs.
    sed -i 's/STATE=new/STATE=existing/' node?/command
    survives_a_host 'etcd1 etcd2 etcd3'
}

# Debian's unit sets the first two variables, and /etc/default/etcd the others. A host's own name is 127.0.1.1 there.
case_debian() {
    scheme=http
    for n in 1 2 3; do
        sed -i "s/.* node$n/127.0.1.1 node$n/" node$n/etc/hosts
        cat >node$n/command <<END
ETCD_NAME=node$n
ETCD_DATA_DIR=/var/lib/etcd/default
ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380
ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379
ETCD_INITIAL_ADVERTISE_PEER_URLS=http://node$n:2380
ETCD_ADVERTISE_CLIENT_URLS=http://node$n:2379
ETCD_INITIAL_CLUSTER=node1=http://node1:2380,node2=http://node2:2380,node3=http://node3:2380
ETCD_INITIAL_CLUSTER_STATE=new
ETCD_INITIAL_CLUSTER_TOKEN=etcd-cluster
etcd
END
    done
    start_all
    survives_a_host 'node1 node2 node3'
}

# All that clients can see of the state at host $1.
state() {
    ctl "$1" get '' --prefix -w fields | grep -vE '^"(ClusterID|MemberID|RaftTerm)"'
    ctl "$1" lease list
    ctl "$1" user list
    ctl "$1" user get app --detail
}

case_replace() {
    local lease before refusal
    write_kubespray "$(command -v etcd)"
    start_all
    for key in {1..30}; do ctl 1 put app/$((key % 20)) "value $key"; done
    ctl 1 del app/7
    lease=$(ctl 1 lease grant 3600 | cut -d' ' -f2)
    ctl 1 put app/leased held --lease "$lease"
    ctl 1 role add app
    ctl 1 role grant-permission app readwrite app/ --prefix
    for user in root app etcd-admin-node1; do
        ctl 1 user add $user:secret
        ctl 1 user grant-role $user ${user/etcd-*/root}
    done
    ctl 1 auth enable
    # This client runs throughout.
    ctl 2 watch app/watched --rev 1 >watched 2>&1 &
    ctl 1 put app/watched before
    soon grep -q before watched
    before=$(state 1)

    ctl 1 snapshot save snapshot.db
    kill "${pids[@]}"
    wait "${pids[@]}" || true
    for n in 1 2 3; do
        on $n mv /var/lib/etcd{,.old}
        on $n etcdutl snapshot restore snapshot.db --data-dir /var/lib/etcd --name etcd$n --initial-cluster $kubespray_members \
            --initial-cluster-token k8s_etcd --initial-advertise-peer-urls https://$net.$n:2380
        sed -i '$c etcd' node$n/command
    done
    start_all

    for n in 1 2 3; do expect "the state at node$n" "$before" "$(state $n)"; done
    ctl 3 --user app:secret put app/watched after
    soon grep -q after watched
    expect 'the watched changes' 'PUT app/watched before PUT app/watched after' "$(xargs <watched)"
    refusal=$(ctl 3 --user app:secret put other value 2>&1 || true)
    [[ $refusal == *'permission denied'* ]] || fail "a write beyond a user's role got: $refusal"
    refusal=$(ctl 3 --user app:mistyped get app/1 2>&1 || true)
    [[ $refusal == *'authentication failed'* ]] || fail "a wrong password got: $refusal"
    ctl 2 lease keep-alive --once "$lease"
    ctl 2 lease revoke "$lease"
    expect 'the key of a revoked lease' '' "$(ctl 1 get app/leased)"
    survives_a_host 'etcd1 etcd2 etcd3'
}

kube() { kubectl --kubeconfig node1/etc/kubernetes/super-admin.conf "$@"; }

# No kubelet runs, so the next functions do its work. They take a host, and the name of a static pod.
manifest() { kube patch --local -f "node$1/etc/kubernetes/manifests/$2.yaml" --type merge -p '{}' -o json; }

command_of() { manifest "$@" | jq -r '.spec.containers[0].command[]'; }

# kubeadm finds the endpoints in the annotations of the mirror pods.
mirror() {
    manifest "$@" | jq --arg node "node$1" \
        '.metadata.name += "-" + $node | .metadata.annotations["kubernetes.io/config.mirror"] = "1" | .spec.nodeName = $node' | kube create -f -
}

register() {
    install -D /dev/stdin "node$1/var/lib/kubelet/instance-config.yaml" <<<'containerRuntimeEndpoint: unix:///run/none.sock'
    kube create -f - <<<"{\"apiVersion\": \"v1\", \"kind\": \"Node\", \"metadata\": {\"name\": \"node$1\"}}"
    mirror "$1" etcd
    mirror "$1" kube-apiserver
}

start_api_server() {
    local words
    mapfile -t words < <(command_of "$1" kube-apiserver)
    exec_on "$1" "${words[@]}" >"node$1/api.log" 2>&1 &
    soon curl -fsS --cacert node1/etc/kubernetes/pki/ca.crt "https://$net.$1:6443/readyz"
}

case_phases() {
    local need_a_kubelet=preflight,kubelet-start,kubelet-wait-bootstrap,control-plane-join,wait-control-plane joining
    cat >init.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $net.1}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short | grep -o '^v[0-9.]*')
controlPlaneEndpoint: $net.1:6443
END
    init() { on 1 kubeadm init phase "$@" --config init.yaml; }
    init certs all
    init kubeconfig all
    init etcd local
    init control-plane apiserver
    use_kubeadm_client
    command_of 1 etcd >node1/command
    start 1
    soon probe 1
    start_api_server 1
    register 1
    init upload-config all
    init bootstrap-token --skip-token-print
    start_load
    serves 1

    for n in 2 3; do
        (cd node1 && cp --parents etc/kubernetes/{admin.conf,pki/{ca,sa,front-proxy-ca,etcd/ca}.*} ../node$n)
        cat >join.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery: {file: {kubeConfigPath: /etc/kubernetes/admin.conf}}
controlPlane: {localAPIEndpoint: {advertiseAddress: $net.$n}}
END
        on $n kubeadm join --config join.yaml --skip-phases $need_a_kubelet -v 2 &
        joining=$!
        soon test -s node$n/etc/kubernetes/manifests/etcd.yaml
        command_of $n etcd >node$n/command
        start $n
        wait $joining
        soon probe $n
        register $n
        serves 1 $n
    done
    expect 'the voters' 'node1 node2 node3' "$(voters 3)"

    # The founder leaves, so all that is read afterwards comes from members that have joined.
    start_api_server 2
    on 1 kubeadm reset phase remove-etcd-member -v 2
    # If the removal fails, kubeadm only warns.
    expect 'the voters after the reset' 'node2 node3' "$(voters 2)"
    soon test ! -e "/proc/${pids[1]}"
    expect "what is left of node1's data, which the next join wants empty" '' "$(ls -A node1/var/lib/etcd)"
    serves 2 3
    kube --server https://$net.2:6443 delete node node1
    expect "Kubernetes' nodes" 'node/node2 node/node3' "$(kube --server https://$net.2:6443 get nodes -o name | xargs)"
    check_load 2 3
}

"case_$2"
