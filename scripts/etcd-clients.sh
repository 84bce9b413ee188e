#!/usr/bin/env bash
# Runs test suites of etcd's clients against Synod. They come from their registries. etcd-excused.txt names the tests that may fail.
#   scripts/etcd-clients.sh                 all suites
#   scripts/etcd-clients.sh aetcd clientv3  only these (etcd-client etcd3gw aetcd etcd3 clientv3 integration e2e
#                                           storage proxies moving patroni kubernetes)
#   scripts/etcd-clients.sh speed [FLAGS]   etcd's own client measures Synod and etcd in turns; -help lists cases and flags
#   scripts/etcd-clients.sh floor [FLAGS]   gets, pages and fan-out, also beside a server that gives canned answers
#   scripts/etcd-clients.sh sites [FLAGS]   the same client measures both across three sites, under faults; needs root
#   BIN=target/debug scripts/etcd-clients.sh   with programs that are built already
#   ONLY=Lease scripts/etcd-clients.sh e2e     of the suites in Go, only the tests whose names match
# Needs Debian, its packages etcd-client, protobuf-compiler, libprotobuf-dev, python3-venv, npm, nginx, haproxy and postgresql, and
# for Kubernetes its server's programs, which conda-forge has as kubernetes-server.
# What is fetched, and what the suites print, is kept in cargo's target directory.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}
work=$target/etcd-clients
# etcd3 comes with code that newer versions of protobuf take only so.
export ETCDCTL_API=3 PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=python
# The suites enable authentication in clusters without TLS.
export SYNOD_ALLOW_OPEN_PORT=1

fail() {
    echo "etcd-clients.sh: $*" >&2
    exit 1
}

command -v etcdctl >/dev/null || fail "etcdctl not found; install Debian's package etcd-client, then run this again"

bin=$(realpath "${BIN:-$("$root/scripts/build.sh" release synod synod-{acceptor,proposer,learner,supervisor,gateway})}")
mkdir -p "$work"

# Starts a new cluster with this command, since some suites count all keys. Its clients connect at port 2379.
server=
start() {
    rm -rf "$work/data"
    "$bin/$@" --data-dir "$work/data" >"$work/server.log" 2>&1 &
    server=$!
    until grep -q "^ready to serve" "$work/server.log"; do
        kill -0 "$server" 2>/dev/null || fail "the cluster failed to start; see $work/server.log"
        sleep 0.05
    done
}

clients=()
stop() {
    local end=$((SECONDS + 10))
    kill -TERM "${clients[@]}" 2>/dev/null || true
    while [ $SECONDS -lt $end ] && kill -0 "${clients[@]}" 2>/dev/null; do sleep 0.1; done
    kill -KILL "${clients[@]}" 2>/dev/null || true
    [ -z "$server" ] || kill -INT "$server" 2>/dev/null || true
    wait
    server= clients=()
}
trap stop EXIT

# Tells a suite's result, and those of its failed tests that have no excuse. Then this script fails.
status=0
judge() {
    local result=$1
    shift
    echo "$result"
    [[ $result =~ [1-9][0-9]*\ passed ]] || status=1
    if printf '%s\n' "$@" | grep -vE -f <(grep '^[^#]' "$root/scripts/etcd-excused.txt") | sed -n 's/^./  FAILED: &/p' | grep .; then
        status=1
    fi
}

# Programs in Python, from their registry. Debian's own Python can be run by every user.
python_packages() {
    [ -x "$work/venv/bin/pip" ] || /usr/bin/python3 -m venv "$work/venv" ||
        fail "Python's venv is missing; install Debian's package python3-venv"
    "$work/venv/bin/pip" install -q "$@"
}

# A suite in Python: its name, its tests, what etcd reaches, and variables.
python() {
    local name=$1 tests=$2 etcd=$3 result
    shift 3
    if [ ! -x "$work/venv/bin/pytest" ]; then
        python_packages pytest pytest-cov pytest-timeout pytest-asyncio pytest-mock oslotest 'hypothesis<6' mock 'tenacity<7' six \
            testtools etcd3gw aetcd grpcio
    fi
    if ! ls -d "$work/$name"-*/ >/dev/null 2>&1; then
        (cd "$work" && venv/bin/pip download -q --no-binary "$name" --no-deps "$name" && tar xf "$name"-*.tar.gz)
    fi
    start synod-gateway --like-etcd
    result=$(cd "$work/$name"-*/ && env "$@" "$work/venv/bin/pytest" -q --timeout 30 -p no:cacheprovider "$tests" 2>&1 |
        tee "$work/$name.log" | tail -1) || true
    stop
    judge "$name: $result; etcd itself: $etcd ($work/$name.log)" $(sed -nE 's/^(FAILED|ERROR) [^ ]*::([^ ]*).*/\2/p' "$work/$name.log")
}

# The tests of the client library in Rust, which come with its package.
rust() {
    local package result
    mkdir -p "$work/rust"
    printf '%s\n' '[package]' 'name = "fetch"' '[lib]' 'path = "lib.rs"' '[dependencies]' 'etcd-client = "*"' '[workspace]' >"$work/rust/Cargo.toml"
    touch "$work/rust/lib.rs"
    package=$(cargo metadata --quiet --format-version 1 --manifest-path "$work/rust/Cargo.toml" | grep -o '[^"]*/etcd-client-[^"]*/Cargo.toml' | head -1)
    start synod-gateway --like-etcd --auth-token-ttl 2
    # Its tests log in as this user, and let nobody else in meanwhile.
    etcdctl user add root:rootpwd >/dev/null && etcdctl user grant-role root root >/dev/null
    result=$(CARGO_TARGET_DIR=$work/rust/target cargo test --no-fail-fast --manifest-path "$package" --tests -- --test-threads 1 2>&1 |
        tee "$work/rust.log" | awk '/^test result/ { passed += $4; failed += $6 } END { print passed " passed, " failed " failed" }') || true
    stop
    judge "etcd-client: $result ($work/rust.log)" $(sed -nE 's/^---- (.*::)?(.*) stdout.*/\2/p' "$work/rust.log")
}

# Unpacks Go, etcd and Kubernetes' sources from Debian's unstable branch, which has the newest. Nothing is installed.
debian=$work/debian
sources=$debian/usr/share/gocode/src
fetch_go() (
    mkdir -p "$work/apt/lists/partial" && cd "$work/apt" && touch status
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]" \
        "$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p) sid main" >sources.list
    apt=(apt-get -qq --no-install-recommends -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=-
        -o "Dir::State::Lists=$PWD/lists" -o "Dir::State::Status=$PWD/status" -o "Dir::Cache=$PWD")
    "${apt[@]}" update || fail "Debian's packages can't be listed; run apt-get update, then this again"
    "${apt[@]}" download etcd-{server,client} \
        $("${apt[@]}" --simulate install golang-{go,etcd-server-dev,k8s-apiserver-dev} | awk '/^Inst golang/ { print $2 }')
    for package in *.deb; do dpkg -x "$package" all; done
    mv all "$debian" && rm -r "$work/apt"
)

# Runs Go, with the files of etcd-go among those sources. The functions that they replace get other names.
go() {
    [ -d "$debian" ] || fetch_go
    local ours=$root/scripts/etcd-go etcd=$sources/go.etcd.io/etcd/tests/integration kube=$sources/k8s.io/apiserver/pkg/storage/etcd3/testserver
    sed -i -E 's/^func (RunEtcd|\((c \*cluster|m \*member)\) (Launch|waitLeader|WaitOK))\(/func \1Inside(/' "$etcd/cluster.go" "$kube/test_server.go"
    # Debian switches off tests that its own builders can't run.
    sed -i '/t.Skip("Debian-disabled.*")$/d' $(find "${etcd%/*}" -name '*.go')
    rm -rf "$sources/outside/speed" && mkdir -p "$sources/outside/speed" "$work/bin" "$work/tmp"
    cp "$ours/outside.go" "$sources/outside" && cp "$ours"/speed/*.go "$sources/outside/speed"
    rm -rf "$sources/outside"/{bench,sites,moving} && cp -r "$ours"/{bench,sites,moving} "$sources/outside"
    mkdir "$sources/outside/sites/main" && mv "$sources/outside/sites/main.go" "$sources/outside/sites/main"
    cp "$ours/integration.go" "$etcd" && cp "$ours/storage.go" "$kube"
    # With this file, Go finds packages whose names have a version.
    echo 'module outside' >"$sources/outside/go.mod"
    ln -sf "$debian"/usr/bin/etcd{ctl,utl} "$work/bin" && ln -sf "$bin/synod-gateway" "$work/bin/etcd"
    GO111MODULE=off CGO_ENABLED=0 GOPATH=${sources%/src} GOCACHE=$work/go "$debian"/usr/lib/go-1.*/bin/go "$1" -ldflags '-s -w' \
        -gcflags all=-dwarf=false -gcflags={k8s.io,go.etcd.io/etcd/{server,tests}}'/...=-dwarf=false -N -l' "${@:2}"
}

# A suite in Go: its name, its tests, and its packages. Each test is a process, and has a cluster of its own.
go_suite() {
    local name=$1 tests=$2 passed=0 skipped=0 failed=() package program one flags=()
    [ "$name" != e2e ] || flags=(-bin-dir "$work/bin")
    : >"$work/$name.log"
    for package in "${@:3}"; do
        program=$work/${package##*/}.test
        go test -vet=off -c -o "$program" "$package"
        cd "$sources/$package"
        for one in $("$program" -test.list "$tests" | grep ^Test | grep -E "${ONLY:-.}"); do
            if ! TMPDIR=$work/tmp OUTSIDE=$work/bin/etcd "$program" "${flags[@]}" -test.v -test.timeout 90s -test.run "^$one\$" \
                >>"$work/$name.log" 2>&1; then
                failed+=("$one")
            elif grep -q "^--- PASS: $one " "$work/$name.log"; then
                passed=$((passed + 1))
            else
                skipped=$((skipped + 1))
            fi
        done
    done
    cd "$root"
    judge "$name: $passed passed, ${#failed[@]} failed, $skipped skipped ($work/$name.log)" "${failed[@]}"
}

# etcd's own client lives through both ways of moving from a real etcd.
moving() {
    go build -tags etcd_client -o "$work/moving" outside/moving
    TMPDIR=$work/tmp "$work/moving" "$bin" "$debian/usr/bin/etcd" || status=1
}

# Waits until a command succeeds.
soon() {
    local end=$((SECONDS + 90))
    until "$@"; do
        [ $SECONDS -lt $end ] || { stop; fail "timed out after 90 s waiting for: $*; $work has the logs"; }
        sleep 0.2
    done
}

# Python's and Node's clients, directly and behind nginx and HAProxy, whose TCP route closes a connection after 3 silent seconds.
proxies() {
    local ours=$root/scripts/etcd-proxies folder=$work/proxies program step route json grpc passed=0 failed=()
    for program in nginx haproxy npm; do
        command -v $program >/dev/null || fail "$program not found; install Debian's package of that name"
    done
    python_packages etcd3gw aetcd
    mkdir -p "$folder"
    [ -d "$folder/node_modules" ] || npm install --silent --ignore-scripts --prefix "$folder" etcd3
    nginx -p "$folder" -e stderr -c "$ours/nginx.conf" 2>"$folder/nginx.log" &
    clients+=($!)
    haproxy -f "$ours/haproxy.cfg" 2>"$folder/haproxy.log" &
    clients+=($!)
    start synod-gateway --like-etcd --grpc-keepalive-interval 1s --auth-token-ttl 2
    soon curl -sf --fail-early -o /dev/null -o /dev/null http://127.0.0.1:{23791,23793}/health
    : >"$work/proxies.log"
    for step in open logins; do
        while read -r route json grpc; do
            for program in "$work/venv/bin/python $ours/clients.py $json" "node $ours/client.js"; do
                if NODE_PATH=$folder/node_modules timeout 60 $program "$grpc" $step >>"$work/proxies.log" 2>&1; then
                    passed=$((passed + 1))
                else
                    failed+=("$route, $step: $program")
                fi
            done
        done <<<$'direct 2379 2379\nnginx 23791 23792\nhaproxy 23793 23794\nhaproxy-tcp 23795 23795'
        [ $step != open ] || { etcdctl user add root:word && etcdctl user grant-role root root && etcdctl auth enable; } >/dev/null
    done
    stop
    judge "proxies: $passed passed, ${#failed[@]} failed ($work/proxies.log)" "${failed[@]}"
}

# Kills one of Synod's proposers, another one each time, but not the last one that runs. The supervisor starts it again.
killed=0
kill_proposer() {
    local proposers
    mapfile -t proposers < <(pgrep -P "$server" synod-proposer)
    [ ${#proposers[@]} -gt 1 ] || return 0
    kill -KILL "${proposers[killed % ${#proposers[@]}]}"
    killed=$((killed + 1))
}

# Two PostgreSQL servers under Patroni, with a whole cluster of Synod's. That one's leaders may be killed, and nothing
# happens to PostgreSQL; its own leader may be killed, and the other one takes over.
patroni() {
    local pg as=() number folder=$work/patroni
    pg=$(ls -d /usr/lib/postgresql/*/bin 2>/dev/null | tail -1)
    [ -n "$pg" ] || fail "PostgreSQL not found; install Debian's package postgresql"
    # PostgreSQL refuses to run as root.
    [ "$(id -u)" != 0 ] || as=(setpriv --reuid postgres --regid postgres --clear-groups)
    python_packages 'patroni[etcd3]' 'psycopg2-binary'
    start synod-supervisor up --cluster "$root/deploy/local.toml"
    rm -rf "$folder"
    mkdir -p "$folder"
    [ ${#as[@]} = 0 ] || chown postgres "$folder"
    for number in 1 2; do
        cat >"$folder/$number.yml" <<END
scope: synod
name: postgres$number
restapi: {listen: "127.0.0.1:800$number", connect_address: "127.0.0.1:800$number"}
etcd3: {host: "127.0.0.1:2379"}
bootstrap:
  dcs: {ttl: 20, loop_wait: 2, retry_timeout: 4}
  initdb: [{encoding: UTF8}, {auth: trust}]
postgresql:
  listen: "127.0.0.1:544$number"
  connect_address: "127.0.0.1:544$number"
  data_dir: $folder/data$number
  bin_dir: $pg
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
  parameters: {unix_socket_directories: "$folder"}
  pg_hba: ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust", "local all all trust"]
END
        (cd "$folder" && HOME=$folder exec "${as[@]}" "$work/venv/bin/patroni" "$folder/$number.yml") >"$folder/$number.log" 2>&1 &
        clients[number]=$!
    done
    ask() { PGCONNECT_TIMEOUT=2 "$pg/psql" -qAt -h 127.0.0.1 -p "544$1" -U postgres -c "$2" 2>/dev/null; }
    leads() { [ "$(ask "$1" 'select pg_is_in_recovery()')" = f ]; }
    follows() { [ "$(ask "$1" 'select count(*) from pg_stat_replication where replay_lsn = pg_current_wal_lsn()')" = 1 ]; }
    one_leads() { leads 1 || leads 2; }
    soon one_leads
    local leader=1 other=2 rows=0 end=$((SECONDS + 30))
    leads 1 || leader=2 other=1
    soon follows "$leader"
    ask "$leader" 'create table t (id int)'
    # Longer than Patroni's own lease.
    while [ $SECONDS -lt $end ]; do
        [ $((rows % 40)) != 0 ] || kill_proposer
        ask "$leader" "insert into t values ($rows)" || { stop; fail "patroni: a write to PostgreSQL failed; $folder has its logs"; }
        rows=$((rows + 1))
        sleep 0.05
    done
    soon follows "$leader"
    kill -KILL "${clients[leader]}" "$(head -1 "$folder/data$leader/postmaster.pid")"
    wait "${clients[leader]}" 2>/dev/null || true
    soon leads "$other"
    [ "$(ask "$other" 'select count(*) from t')" = "$rows" ] || { stop; fail "patroni: rows are missing"; }
    stop
    echo "patroni: $rows rows were written while Synod's proposers were killed; then PostgreSQL's leader was killed, and the other took over"
}

# Kubernetes' API server, controllers and scheduler begin on a real etcd, and move to Synod with a restart of the API server alone.
# They work under load, while Synod's processes are killed in turns. Then a new API server, which knows only what Synod tells it,
# must have every object as it was acknowledged.
kubernetes() {
    local folder=$work/kubernetes kinds=(proposer learner acceptor gateway) killed=0 program api load result etcd import
    command -v kube-apiserver >/dev/null || fail "kube-apiserver not found; conda-forge has it in kubernetes-server"
    command -v etcd >/dev/null || fail "etcd not found; install Debian's package etcd-server"
    start synod-supervisor up --cluster "$root/deploy/local.toml"
    rm -rf "$folder"
    mkdir -p "$folder"
    etcd --data-dir "$folder/etcd" --{listen,advertise}-client-urls=http://127.0.0.1:12379 --listen-peer-urls http://127.0.0.1:12380 \
        >"$folder/etcd.log" 2>&1 &
    etcd=$! clients+=($!)
    openssl genrsa -out "$folder/accounts.key" 2>/dev/null
    echo 'admin,admin,admin,system:masters' >"$folder/tokens"
    cat >"$folder/config" <<END
apiVersion: v1
kind: Config
clusters: [{name: synod, cluster: {server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true}}]
users: [{name: admin, user: {token: admin}}]
contexts: [{name: synod, context: {cluster: synod, user: admin}}]
current-context: synod
END
    is_ready() { curl -skf -o /dev/null -H 'Authorization: Bearer admin' https://127.0.0.1:6443/readyz; }
    start_api() {
        # It refuses to advertise loopback. This address is reserved for examples, and nobody calls it.
        kube-apiserver --etcd-servers "http://127.0.0.1:$1" --etcd-compaction-interval 15s --advertise-address 192.0.2.1 \
            --bind-address 127.0.0.1 --secure-port 6443 --cert-dir "$folder" \
            --service-account-issuer https://kubernetes.default.svc --service-account-key-file "$folder/accounts.key" \
            --service-account-signing-key-file "$folder/accounts.key" --service-cluster-ip-range 10.0.0.0/24 \
            --token-auth-file "$folder/tokens" --authorization-mode RBAC >>"$folder/api.log" 2>&1 &
        api=$! clients+=($!)
        soon is_ready
    }
    start_api 12379
    for program in controller-manager scheduler; do
        # They end if the only API server is away for longer than this, and its start may take more than the usual 10 s.
        "kube-$program" --kubeconfig "$folder/config" --secure-port 0 --leader-elect-{lease-duration=60s,renew-deadline=45s} \
            >"$folder/$program.log" 2>&1 &
        clients+=($!)
    done
    python3 "$root/scripts/etcd-kubernetes.py" deploy || fail "kubernetes: no pods on etcd; $folder has the logs"
    "$bin/synod-gateway" --cluster "$root/deploy/local.toml" import 127.0.0.1:12379 >"$folder/import.log" 2>&1 &
    import=$! clients+=($!)
    soon grep -q '^level' "$folder/import.log"
    { kill -KILL "$api" && wait "$api"; } 2>/dev/null || true
    kill -INT "$import" && wait "$import"
    "$bin/synod-gateway" --cluster "$root/deploy/local.toml" compare 127.0.0.1:12379 || fail "kubernetes: $folder has the logs"
    kill -TERM "$etcd"
    start_api 2379
    python3 "$root/scripts/etcd-kubernetes.py" load "$folder/acknowledged" 2>"$folder/load.log" &
    load=$! clients+=($!)
    while sleep 2.5 && kill -0 "$load" 2>/dev/null; do
        program=$(pgrep -o -P "$server" "synod-${kinds[killed % 4]}") && kill -KILL "$program" && killed=$((killed + 1))
    done
    wait "$load" || fail "kubernetes: $(tail -1 "$folder/load.log"); $folder has the logs"
    { kill -KILL "$api" && wait "$api"; } 2>/dev/null || true
    start_api 2379
    result=$(python3 "$root/scripts/etcd-kubernetes.py" check "$folder/acknowledged") || fail "kubernetes: $folder has the logs"
    stop
    echo "kubernetes: after migrating from etcd, $result; Synod's processes were killed $killed times"
}

run() {
    case $1 in
    proxies) proxies ;;
    moving) moving ;;
    patroni) patroni ;;
    kubernetes) kubernetes ;;
    etcd-client) rust ;;
    etcd3gw) python etcd3gw etcd3gw/tests "39 of 39" TOOZ_TEST_HTTP_URL=http://localhost:2379 TOOZ_TEST_ETCD_PORT=2379 ;;
    aetcd) python aetcd tests/integration "61 of 61" TEST_ETCD_HTTP_URL=http://localhost:2379 ;;
    etcd3) python etcd3 tests "79 of 82" PYTHONPATH=etcd3 PYTHON_ETCD_HTTP_URL=http://localhost:2379 ;;
    clientv3) go_suite clientv3 . go.etcd.io/etcd/tests/integration/clientv3{,/lease,/experimental/recipes} ;;
    integration) go_suite integration '^Test(V3|Election|STM|KV|Health|Watch|.*InTXN)' go.etcd.io/etcd/tests/integration ;;
    e2e) go_suite e2e '^Test(CtlV3(Get|Put|Del|Txn|Watch|Lease|Lock|Elect|Auth|User|Role|Compact|Endpoint|MakeMirror|Member|Promoting)|MemberReplace|V3Curl[A-Z]|DeleteEvent|StartWatcher)' \
        go.etcd.io/etcd/tests/e2e ;;
    storage) go_suite storage . k8s.io/apiserver/pkg/storage/etcd3 ;;
    *) fail "no suite called $1; there are etcd-client, etcd3gw, aetcd, etcd3, clientv3, integration, e2e, storage, proxies, moving, patroni and kubernetes" ;;
    esac
}

if [ "${1:-}" = floor ]; then
    [ -n "${BIN:-}" ] || "$root/scripts/build.sh" release synod-floor >/dev/null
    [ -x "$bin/synod-floor" ] || fail "$bin/synod-floor not found; build it, or run this without BIN"
    set -- speed -floor "$bin/synod-floor" -cases gets,kube-lists,fan-out "${@:2}"
fi
if [ "${1:-}" = speed ]; then
    go build -tags etcd_client -o "$work/speed" outside/speed
    "$debian/usr/bin/etcd" --version | sed -n 1p
    TMPDIR=$work/tmp exec "$work/speed" "${@:2}" "Synod=$work/bin/etcd" "etcd=$debian/usr/bin/etcd"
fi
if [ "${1:-}" = sites ]; then
    go build -tags etcd_client -o "$work/sites" outside/sites/main
    "$debian/usr/bin/etcd" --version | sed -n 1p
    TMPDIR=$work/tmp exec "$work/sites" "${@:2}" "$bin" "$debian/usr/bin/etcd"
fi
[ $# -gt 0 ] || set -- etcd-client etcd3gw aetcd etcd3 clientv3 integration e2e storage proxies moving patroni kubernetes
for name in "$@"; do
    run "$name"
done
exit $status
