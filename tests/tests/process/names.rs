//! Names whose addresses change, and members that move to where nobody answers.

use std::process::Command;

use synod_tests::{Daemons, bin_dir, command};

/// Runs in a network of its own, with its own `/etc/hosts` and no name server.
const MOVES: &str = r#"
    trap 'kill $(jobs -p)' EXIT
    export SYNOD_CLUSTER=cluster.toml SYNOD_INSECURE=true SYNOD_DEADLINE_MS=30000
    ip link set lo up
    echo '127.0.1.1 own' > hosts
    echo 'hosts: files' > nsswitch
    mount --bind hosts /etc/hosts
    mount --bind nsswitch /etc/nsswitch.conf
    sed -i 's/127.0.0.1/own/' cluster.toml
    synod-acceptor --id 1 --data-dir a1 2> a1.log & acceptor=$!
    synod-proposer --id 1 &
    synod-learner --id 1 --data-dir l1 &
    synod admin form
    synod put k 1
    until grep "other hosts can't reach" a1.log; do sleep 0.1; done

    # The name is gone: the others find the acceptor where it was.
    sed 's/own:/127.0.1.1:/' cluster.toml > numbers.toml
    : > hosts
    kill $acceptor; wait $acceptor
    synod-acceptor --id 1 --data-dir a1 --cluster numbers.toml & acceptor=$!
    synod put k 2 --cluster numbers.toml

    # It has another address: the others listen there, and find the acceptor there.
    echo '127.0.1.2 own' > hosts
    kill $acceptor; wait $acceptor
    synod-acceptor --id 1 --data-dir a1 &
    synod put k 3
"#;

/// Runs on a host of its own, whose name is hidden in `/proc`, as systemd's `ProcSubset` does.
const OWN_HOST: &str = r#"
    trap 'kill $(jobs -p)' EXIT
    export NO_PROXY='*' no_proxy='*'
    ip link set lo up
    ip address add 10.7.0.1/24 dev lo
    hostname own-host
    mount -t tmpfs tmpfs /proc/sys
    code() { curl -so /dev/null -w '%{http_code}' --retry 60 --retry-delay 1 --retry-connrefused "$@"; }

    synod admin certificates keys --cluster cluster.toml
    synod-proposer --id 1 --cluster cluster.toml --tls keys --listen 10.7.0.1:1 &
    [ "$(code 10.7.0.1:1/metrics)" = 200 ]
    [ "$(code 10.7.0.1:1/metrics -H 'Host: own-host')" = 200 ]
    [ "$(code 10.7.0.1:1/metrics -H 'Host: other.example')" = 421 ]
    [ "$(code 10.7.0.1:1/metrics --interface 10.7.0.2)" = 403 ]

    SYNOD_INSECURE=true synod-gateway --like-etcd --listen-client-urls http://0.0.0.0:2 &
    [ "$(code 10.7.0.1:2/version)" = 200 ]
    [ "$(code 127.0.0.1:2/version -H 'Host: own-host')" = 200 ]
    if ip address show lo | grep ::1; then [ "$(code '[::1]:2/version')" = 200 ]; fi
"#;

#[test]
fn processes_follow_their_names() {
    run_alone("names", MOVES);
}

#[test]
fn a_host_reaches_its_own_processes_by_each_of_its_names_and_addresses() {
    run_alone("own-host", OWN_HOST);
}

/// Runs a script in namespaces of its own, beside a cluster file.
fn run_alone(name: &str, script: &str) {
    let alone = ["120", "unshare", "--user", "--map-root-user", "--net", "--mount", "--uts"];
    if !Command::new("timeout")
        .args(alone)
        .args(["ip", "link"])
        .output()
        .is_ok_and(|ended| ended.status.success())
    {
        return synod_tests::skip("this needs `ip`, and a network of its own");
    }
    let daemons = Daemons::prepare(name, (1, 1, 1), "");
    let path = format!("{}:{}", bin_dir().display(), std::env::var("PATH").unwrap());
    let mut shell = Command::new("timeout");
    shell.args(alone).args(["bash", "-eux", "-c", script]).env("PATH", path).current_dir(&daemons.folder);
    let ended = shell.output().unwrap();
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
}

#[tokio::test]
async fn a_move_says_what_it_waits_for_and_keeps_its_deadline() {
    let mut daemons = Daemons::formed("move", (1, 1, 1)).await;
    let (leader, _) = daemons.wait_for_leader().await;
    daemons.kill(leader);
    let near = daemons.move_to(leader).address;
    for (address, words) in [
        (&*near, ["waiting for a leader", "no leader for 3s"]),
        ("far.invalid:1", ["would be unreachable"; 2]),
    ] {
        let mut synod = command("synod");
        synod.args(["--deadline-ms", "3000", "admin", "change", "--move", &format!("p1@{address}")]);
        let said =
            String::from_utf8(synod.env("SYNOD_CLUSTER", &daemons.file).output().unwrap().stderr).unwrap();
        assert!(words.iter().all(|word| said.contains(word)), "{said}");
    }
}
