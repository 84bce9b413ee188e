# The cases of scripts/guest.sh that need no Kubernetes.
# shellcheck shell=bash disable=SC2016,SC2154 # The guest expands the quoted commands, and guest.sh sets the variables.

unpack_release() { gzip -dc "$release"/synod-*-linux.tar.gz | guest tar x -C /usr/local --strip-components 1; }

case_systemd() {
    step "a server, separate daemons and a gateway form one cluster with TLS"
    unpack_release
    guest 'systemd-sysusers; mkdir /etc/synod; cat >/etc/synod/cluster.toml' <<'END'
name = "units"
tls = "keys"
gateways = ["127.0.0.1:2379"]
acceptors = [{ id = 1, address = "127.0.0.1:7101" }, { id = 2, address = "127.0.0.1:7102" }, { id = 3, address = "127.0.0.1:7103" }]
proposers = [{ id = 1, address = "127.0.0.1:7101" }, { id = 2, address = "127.0.0.1:7202" }]
learners = [{ id = 1, address = "127.0.0.1:7101" }, { id = 2, address = "127.0.0.1:7302" }]
END
    printf '[Service]\nEnvironment=SYNOD_ID=1 SYNOD_GATEWAY=none\n' | guest systemctl edit --stdin synod-server
    local synod='synod --cluster /etc/synod/cluster.toml --deadline-ms 1m'
    guest "$synod admin certificates /etc/synod/keys; chown -R synod /etc/synod/keys"
    guest systemctl enable --now synod-{server,acceptor@2,acceptor@3,proposer@2,learner@2,gateway,archive,backup.timer}
    guest "$synod admin form; $synod put greeting hello; $synod status --check --wait 5m"

    step "a killed process returns"
    guest "systemctl kill -s KILL synod-server; $synod status --check --wait 5m"
    prints 1 guest systemctl show --value -p NRestarts synod-server

    step "the cluster, the archiver and the timer survive a reboot"
    guest 'touch /run/first-boot; systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl reboot'
    eventually guest test ! -e /run/first-boot
    guest "$synod status --check --wait 5m"
    eventually prints hello guest 'cd /etc/synod/keys
        etcdctl --endpoints https://127.0.0.1:2379 --cacert ca.pem --cert client.pem --key client.pem get greeting --print-value-only'
    guest 'systemctl is-active synod-backup.timer; systemctl start synod-backup'
    prints hello guest synod get --backup /var/lib/synod-backups/latest.backup greeting
    guest "$synod put rebooted yes"
    eventually prints yes guest synod get --backup /var/lib/synod-archive rebooted
}

# The guest can't pull Rust's image, and would compile for many hours. In this stand-in, cargo copies the release's programs.
make_builder() {
    guest 'mkdir -p builder/{tmp,usr/bin,root/.cargo/registry/src/any/crate-1}; cat >builder/usr/bin/cargo' <<'END'
#!/bin/bash
case $1 in
build) mkdir -p target/host/release && cp /usr/local/bin/* target/host/release ;;
tree) echo crate v1 ;;
*) echo host ;;
esac
END
    guest 'cd builder; chmod +x usr/bin/cargo; ln usr/bin/{cargo,rustc}; ln -s usr/bin bin
        echo text >root/.cargo/registry/src/any/crate-1/LICENSE; mkdir etc; cp /etc/passwd etc
        tools=$(which bash chmod chown cp dirname find ln mkdir realpath sed sh sort strip)
        cp -L --parents $tools $(ldd $tools | grep -o "/lib[^ ]*" | sort -u) /usr/local/bin/* .
        tar c . | docker import - "$(sed -n "s/^ARG BUILDER=//p" ../clone/deploy/Dockerfile)"'
}

image_layout() {
    guest "docker export \$(docker create $image) | tar tv --numeric-owner" | awk '$6 !~ /licenses\/./ { print $1, $2, $6 }'
    guest "docker image inspect -f '{{with .Config}}{{.User}} {{.Env}} {{.WorkingDir}} {{.Cmd}}{{end}}' $image"
}

case_compose() {
    local compose='docker compose -f clone/deploy/compose/compose.yaml'
    step "Compose builds the image from a clone"
    unpack_release
    git -C "$root" ls-files -z | tar c -C "$root" --null -T - | guest 'mkdir clone; tar x -C clone'
    make_builder
    guest "$compose up --wait; $compose exec s1 synod --deadline-ms 1m put greeting hello"
    image_layout >built.layout

    step "the release's image has the same layout, and replaces it"
    cat "$release"/synod-*-image.tar | guest docker load
    image_layout | diff built.layout -
    guest "$compose up --wait"

    step "a killed container returns"
    guest 'kill -KILL $(docker inspect -f "{{.State.Pid}}" synod-s1-1)'
    guest "$compose exec s2 synod status --check --wait 5m"

    step "a server without its volume is unhealthy until it has healed"
    guest "$compose rm --stop --force s2; docker volume rm synod_s2; $compose up --detach s2"
    eventually refuses "isn't ready" guest "$compose exec s2 synod ready"
    guest "$compose exec s3 synod ready"
    eventually guest "$compose up --wait"
    guest "$compose stop s1"
    eventually prints hello guest etcdctl --endpoints 127.0.0.1:22379 get greeting --print-value-only

    step "the image runs the supervisor's demo"
    guest "$compose down; docker run --rm $image synod-supervisor demo --seconds 5 --clients 1"
}

case_memory() {
    local synod='synod --endpoints 127.0.0.1:7101 --deadline-ms 10m' events='/sys/fs/cgroup/system.slice/docker-*/memory.events'
    step "1 GB that can't be compressed goes into a container with 256 MiB"
    unpack_release
    cat "$release"/synod-*-image.tar | guest docker load
    guest "docker run --detach --name small --network host --memory 256m --memory-swap 256m --volume data:/home/synod $image"
    eventually guest synod ready
    head -c 750000000 /dev/urandom | base64 -w 10000 |
        awk '{ printf "{\"key\": \"k%06d\", \"value\": \"%s\"}\n", NR * 7919 % 100000, $0 }' | guest "$synod import -"
    guest "grep -x 'oom_kill 0' $events"

    step "all of it can be read after a restart"
    guest docker restart --time 120 small
    eventually guest synod ready
    prints 100000 guest "set -o pipefail; $synod backup - | synod list --backup - --count"
    guest "cat $events; grep -x 'oom_kill 0' $events"
}
