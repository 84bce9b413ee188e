//! What a container without a shell needs: probes, pipes for backups, and backup rotation.

use std::process::Stdio;

use synod_protocol::cluster::tables;
use synod_tests::command;

use super::scene::Scene;
use super::{Process, until};

fn synod(scene: &Scene, line: &str) -> (bool, String) {
    scene.run("synod", &format!("--cluster c.toml --deadline-ms 60s {line}"))
}

fn start(scene: &Scene, program: &str, flags: &str) -> Process {
    if !scene.folder.join("c.toml").exists() {
        scene.write("c.toml", &format!("name = 'c'\ntls = 'keys'\n{}", tables((1, 1, 1), |_| "@0".into())));
        assert!(synod(scene, "admin certificates keys").0);
    }

    let mut process = command(program);
    process.args(scene.expand(&format!("--cluster c.toml {flags}")).split(' ')).current_dir(&scene.folder);
    Process::start(&mut process, scene.folder.join(program))
}

fn restore_from_pipe(scene: &Scene, backup: &[u8]) -> bool {
    let mut restore = command("synod");
    restore.args("--cluster c.toml --deadline-ms 60s restore -".split(' ')).current_dir(&scene.folder);
    let mut restore = restore.stdin(Stdio::piped()).spawn().unwrap();
    std::io::Write::write_all(&mut restore.stdin.take().unwrap(), backup).unwrap();
    restore.wait().unwrap().success()
}

#[test]
fn probes_need_no_certificate_and_fail_without_a_cluster() {
    let Some(scene) = &Scene::new("container-probes", &["curl"]) else { return };
    let server = start(scene, "synod-server", "--data-dir data");
    let _gateway = start(scene, "synod-gateway", "--listen @1 --listen-metrics @2");
    until("a refusal", || scene.run("synod", "ready @0").1.contains("isn't ready"));

    assert!(synod(scene, "admin form").0);
    until("both probes", || scene.run("synod", "ready @0").0 && scene.run("synod", "ready @2").0);
    let put = scene.curl(r#"-i http://@2/v3/kv/put -d {"key":"YQ=="}"#).1;
    assert!(put.contains("404"), "{put}");

    server.terminate();
    assert!(!scene.run("synod", "ready @0").0);
    until("a cut-off gateway", || scene.run("synod", "ready @2").1.contains("isn't ready"));
}

#[test]
fn only_a_gateway_with_an_http_address_serves_clients_without_tls() {
    let Some(scene) = &Scene::new("container-plaintext", &["curl"]) else { return };
    let put = || scene.curl(r#"http://@1/v3/kv/put -d {"key":"YQ=="}"#).0;

    let server = start(scene, "synod-server", "--data-dir data --new-cluster --gateway http://@1");
    until("a write without TLS", put);
    assert!(!scene.run("synod", "--endpoints @0 --deadline-ms 500 get a").0, "the peer port has no TLS");
    server.terminate();

    let _server = start(scene, "synod-server", "--data-dir data --gateway @1");
    until("readiness", || scene.run("synod", "ready @0").0);
    assert!(!put());
}

#[test]
fn the_initial_quota_applies_only_to_a_new_cluster() {
    let Some(scene) = &Scene::new("container-quota", &[]) else { return };
    let flags = "--data-dir data --new-cluster --initial-quota-bytes 5000";
    let server = start(scene, "synod-server", flags);
    server.wait_for("set the initial storage quota");
    let large_put = format!("put key {}", "x".repeat(6_000));
    assert!(synod(scene, &large_put).1.contains("full"));

    assert!(synod(scene, "admin limit --total-bytes off").0);
    server.terminate();
    let _server = start(scene, "synod-server", flags);
    until("readiness", || scene.run("synod", "ready @0").0);
    assert!(synod(scene, &large_put).0);
}

#[test]
fn rotation_deletes_only_superseded_backups_and_a_pipe_restores_the_latest() {
    let Some(scene) = &Scene::new("container-backups", &[]) else { return };
    let server = start(scene, "synod-server", "--data-dir data --new-cluster");
    std::fs::create_dir(scene.folder.join("b")).unwrap();
    for name in ["synod-20200101T000000Z-r99.backup", "synod-mine-r0.backup", ".synod-unverified.1.partial"] {
        scene.write(&format!("b/{name}"), "");
    }

    for value in 1..=3 {
        assert!(synod(scene, &format!("put key v{value}")).0);
        let (is_done, output) = synod(scene, "backup --keep 2 b");
        assert!(is_done, "{output}");
    }
    server.terminate();
    assert!(!scene.run("synod", "--cluster c.toml --deadline-ms 100 backup --keep 1 b").0);

    let files = std::fs::read_dir(scene.folder.join("b")).unwrap().map(|file| file.unwrap().file_name());
    let mut ends =
        Vec::from_iter(files.map(|name| name.to_str().unwrap().rsplit('-').next().unwrap().to_string()));
    ends.sort();
    assert_eq!(ends, ["latest.backup", "lock", "r0.backup", "r2.backup", "r3.backup", "r99.backup"]);

    let _server = start(scene, "synod-server", "--data-dir new");
    let backup = std::fs::read(scene.folder.join("b/latest.backup")).unwrap();
    for length in [backup.len() - 1, backup.len()] {
        assert_eq!(restore_from_pipe(scene, &backup[..length]), length == backup.len());
    }
    assert!(synod(scene, "get key").1.contains("v3"));
}

#[test]
fn a_backup_fails_while_an_outdated_file_has_the_name_of_the_link() {
    let Some(scene) = &Scene::new("container-copied", &[]) else { return };
    let _server = start(scene, "synod-server", "--data-dir data --new-cluster");
    std::fs::create_dir(scene.folder.join("b")).unwrap();
    scene.write("b/latest.backup", "a copy");

    let (is_done, output) = synod(scene, "backup --keep 1 b");
    assert!(!is_done && output.contains("b/latest.backup is outdated"), "{output}");
    assert_eq!(std::fs::read_to_string(scene.folder.join("b/latest.backup")).unwrap(), "a copy");

    std::fs::remove_file(scene.folder.join("b/latest.backup")).unwrap();
    assert!(synod(scene, "backup --keep 1 b").0);
    assert!(synod(scene, "verify-backup b/latest.backup").0);
}

#[test]
fn the_latest_backup_of_a_wiped_cluster_is_restored_only_by_name() {
    let Some(scene) = &Scene::new("container-wiped", &[]) else { return };
    let server = start(scene, "synod-server", "--data-dir data --new-cluster");
    assert!(synod(scene, "put key precious").0);
    assert!(synod(scene, "backup --keep 7 b").0);
    let good = std::fs::read_link(scene.folder.join("b/latest.backup")).unwrap().display().to_string();
    server.terminate();

    let server = start(scene, "synod-server", "--data-dir wiped --new-cluster");
    let (is_done, output) = synod(scene, "backup --keep 7 b");
    assert!(is_done && output.contains("comes from another cluster"), "{output}");

    // The empty cluster overtakes the old one's revision, and still displaces none of its backups.
    assert!(synod(scene, "put beat 1").0 && synod(scene, "put beat 2").0);
    assert!(synod(scene, "backup --keep 1 b").0);
    server.terminate();
    let server = start(scene, "synod-server", "--data-dir empty --new-cluster");
    for command in ["restore b/latest.backup", "restore b", "verify-backup b"] {
        let (is_done, output) = synod(scene, command);
        assert!(!is_done && output.contains(&good), "{command}: {output}");
    }
    assert!(synod(scene, &format!("restore b/{good}")).0);

    // The link works again once the restored cluster has been backed up. It descends from the
    // first cluster, but not from the wiped one.
    assert!(synod(scene, "backup --keep 1 b").0);
    let (is_done, output) = synod(scene, "verify-backup b");
    assert!(is_done && output.matches("sound").count() == 2 && !output.contains(&good), "{output}");
    server.terminate();
    let _server = start(scene, "synod-server", "--data-dir new");
    assert!(synod(scene, "restore b").0);
    assert!(synod(scene, "get key").1.contains("precious"));
}

#[test]
fn a_recovery_leaves_and_enters_through_pipes() {
    let Some(scene) = &Scene::new("container-recovery", &[]) else { return };
    let server = start(scene, "synod-server", "--data-dir data --new-cluster");
    assert!(synod(scene, "put key precious").0);
    server.terminate();

    let mut recover = command("synod");
    recover.args("--cluster c.toml admin recover --save - data".split(' ')).current_dir(&scene.folder);
    let saved = recover.stdout(Stdio::piped()).stderr(Stdio::piped()).output().unwrap();
    let report = String::from_utf8_lossy(&saved.stderr);
    assert!(saved.status.success() && report.contains("certain"), "{report}");
    assert!(!scene.folder.join("-").exists());

    let _server = start(scene, "synod-server", "--data-dir new --new-cluster");
    assert!(restore_from_pipe(scene, &saved.stdout));
    assert!(synod(scene, "get key").1.contains("precious"));

    // Fencing tokens keep increasing, although the restore had no --bump-revision.
    let receipt = synod(scene, "put --output json key later").1;
    let receipt: serde_json::Value = serde_json::from_str(receipt.lines().next().unwrap()).unwrap();
    assert!(receipt["revision"].as_u64().unwrap() > 1_000_000_000_000, "{receipt}");
}
