//! `--check-config`, beside an etcd that still has the ports and the data directory.

use std::fs;
use std::net::TcpListener;

use super::scene::{HOST, HTTPS, LEAF, Scene};
use super::until;

const PEERS: &str = "--name a --initial-cluster a=https://@1,b=https://@2 --peer-cert-file host.crt \
                     --peer-key-file host.key --peer-trusted-ca-file ca.crt";

#[test]
fn the_check_reports_errors_and_warnings_and_changes_nothing() {
    let Some(scene) = Scene::new("check-config", &[]) else { return };
    scene.issue("nameless", "ca", "/CN=nameless", LEAF);
    scene.issue("expired", "ca", "/CN=expired", &format!("{HOST} -days=-1"));
    scene.issue("dialer", "ca", "/CN=dialer", &format!("{HOST} extendedKeyUsage=clientAuth"));
    fs::create_dir_all(scene.folder.join("used/member/wal")).unwrap();
    scene.write("used/member/wal/1.wal", "");
    scene
        .write("etcd.yml", "listen-client-urls: http://@0\nlisten-peer-urls: http://@1\ncheck-config: false");
    let tables = synod_protocol::cluster::tables((1, 1, 1), |_| "@1".into());
    scene.write("cluster.toml", &format!("name = 'x'\n{tables}"));

    let _taken = ["@0", "@1"].map(|address| TcpListener::bind(scene.expand(address)).unwrap());
    let files = || scene.run("ls", "-lR --full-time").1;
    let before = files();
    let expect = |arguments: &str, is_valid, words: &str| {
        let (has_passed, output) = scene.run("synod-server", arguments);
        assert!(has_passed == is_valid && output.contains(words), "{arguments}: {output}");
    };

    for (more, is_valid, words) in [
        ("--log-outputs etcd.log", true, "is valid"),
        ("--data-dir used", true, "snapshot"),
        ("--peer-ca-file ca.crt --log-level error", true, "same protection"),
        ("--max-txn-ops 100000", true, "32768"),
        ("--max-request-bytes 10485760", true, "4194304"),
        ("--max-concurrent-streams 2000000", true, "capped"),
        ("--election-timeout 20000", true, "10000"),
        ("--listen-peer-urls https://@3", true, "lacks the advertised port"),
        ("--cert-file dialer.crt --key-file dialer.key", false, "lacks serverAuth"),
        ("--data-dir ca.crt/data", false, "not a directory"),
        ("--name c", false, "no member called"),
        ("--listen-metrics-urls https://@1", false, "same port"),
        ("--key-file ca.key", false, "ca.key"),
        ("--peer-key-file ca.key", false, "ca.key"),
        ("--peer-trusted-ca-file host.key", false, "no certificate"),
        ("--peer-crl-file ca.crt", false, "revocation list"),
        ("--cert-file expired.crt --key-file expired.key", false, "has expired"),
        ("--peer-cert-file nameless.crt --peer-key-file nameless.key", false, "name the host"),
    ] {
        expect(&format!("--like-etcd --check-config {HTTPS} {PEERS} {more}"), is_valid, words);
    }
    expect("--like-etcd --config-file etcd.yml -check-config=true", true, "is valid");
    expect("--check-config --cluster cluster.toml --data-dir new --id 1", true, "is valid");
    expect("--check-config --cluster cluster.toml --data-dir new --id 2", false, "no a2");
    assert_eq!(files(), before);
}

#[test]
fn the_check_takes_the_members_from_the_data_of_a_running_etcd() {
    let Some(scene) = Scene::new("check-config-members", &["etcd"]) else { return };
    let _etcd = scene.start_etcd(HTTPS);

    // Only the sole member of a cluster starts with a peer certificate that has no key.
    let check = |more: &str| {
        let flags = format!("{HTTPS} --initial-cluster default=http://@2 --peer-cert-file host.crt {more}");
        scene.run("synod-server", &format!("--like-etcd --check-config {flags}"))
    };
    let add = "-d {\"peerURLs\":[\"http://@3\"],\"isLearner\":true} https://@1/v3/cluster/member/add";

    until("the check of a sole member", || {
        let (is_valid, output) = check("--initial-cluster gone=http://@4,other=http://@5");
        is_valid && output.contains("with the members in /")
    });
    until("a second member", || scene.curl(add).0);
    until("the check of the grown cluster", || {
        let (is_valid, output) = check("");
        !is_valid && output.contains("with the members in /") && output.contains("--peer-key-file")
    });

    // Unknown members count as several. Without data, the flags are right.
    fs::create_dir_all(scene.folder.join("unreadable/member/wal")).unwrap();
    scene.write("unreadable/member/wal/1.wal", "");
    let (is_valid, output) = check("--data-dir unreadable");
    assert!(!is_valid && output.contains("one of several"), "{output}");
    assert!(check("--data-dir unreadable --peer-key-file host.key --peer-trusted-ca-file ca.crt").0);
    assert!(check("--data-dir new").0);
}

#[test]
fn a_directory_whose_name_was_converted_from_a_number_is_not_left_behind() {
    let Some(scene) = Scene::new("check-config-number", &[]) else { return };
    let check = |file: &str| {
        scene.write("etcd.yml", file);
        scene.run("synod-server", "--like-etcd --check-config --config-file etcd.yml")
    };
    assert!(check("name: 1.10").0);

    fs::create_dir_all(scene.folder.join("1.1.etcd/member")).unwrap();
    let (is_valid, output) = check("name: 1.10");
    assert!(!is_valid && output.contains("1.1.etcd contains data"), "{output}");
    assert!(check("name: '1.10'").0 && check("name: 1.1").0);
}
