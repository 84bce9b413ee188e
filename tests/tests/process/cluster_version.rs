//! S7: the cluster version of real daemons, and two learners whose states differ.
//!
//! An older release is played by its greeting. `scripts/torture-upgrade.sh` runs the real one.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::json;
use synod_client::{CallError, Failure, Refusal};
use synod_engine::checkpoint_files::{CheckpointFiles, Options};
use synod_engine::{CheckpointStep, CheckpointWriter};
use synod_journal::Directory;
use synod_protocol::command::{AdminCommand, BatchBuilder, Call, Command, Operation, SessionId};
use synod_protocol::transport::handshake::{Greeting, Hello};
use synod_protocol::{AcceptorId, ClientId, ClusterVersion, LearnerId, NodeId, wire};
use synod_tests::{DEADLINE, Daemons, command};

use crate::gateway::program::Gateway;

const L1: LearnerId = LearnerId(1);
const L2: LearnerId = LearnerId(2);
/// The newest protocol version of each release.
const PROTOCOLS: [u32; 3] = [18, 19, 20];

/// The exit code of `synod`, and all that it prints.
fn synod(daemons: &Daemons, arguments: &[&str]) -> (Option<i32>, String) {
    let output = command("synod").args(arguments).env("SYNOD_CLUSTER", &daemons.file).output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

#[track_caller]
fn expect(daemons: &Daemons, arguments: &[&str], code: i32, texts: &[&str]) {
    let (ended, printed) = synod(daemons, arguments);
    assert!(ended == Some(code) && texts.iter().all(|text| printed.contains(text)), "{ended:?}: {printed}");
}

/// Whether `to` would talk to `from` of a release with this version of the protocol.
fn serves(daemons: &Daemons, from: NodeId, to: NodeId, protocol: u32) -> bool {
    let mut frame = Vec::new();
    wire::encode_greeting(&Greeting::Hello(Hello::new(from, to, &daemons.cluster)), &mut frame);
    frame[12..16].copy_from_slice(&protocol.to_le_bytes());
    let mut stream = TcpStream::connect(daemons.cluster.address(to).unwrap()).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(&frame).unwrap();
    let mut reply = [0; 20];
    stream.read_exact(&mut reply).unwrap();
    u32::from_le_bytes(reply[16..].try_into().unwrap()) <= protocol
}

/// Checks the oldest protocol that each daemon serves to an observer, and that it serves the
/// clients of the last release.
fn expect_min_protocol(daemons: &Daemons, min: u32) {
    for node in daemons.nodes() {
        let served = PROTOCOLS
            .map(|protocol| serves(daemons, LearnerId(100 + protocol as u16).into(), node, protocol));
        assert_eq!(served, PROTOCOLS.map(|protocol| protocol >= min), "{node}");
        assert!(serves(daemons, ClientId(rand::random()).into(), node, 19), "{node} refuses an older client");
        assert!(
            !serves(daemons, ClientId(rand::random()).into(), node, 18),
            "{node} serves a client of 0.1.4"
        );
    }
}

/// Whether the data of a1, l1 (memory engine) and l2 (disk engine) has a format that older releases
/// refuse.
fn new_formats(daemons: &Daemons) -> [bool; 3] {
    let has = |node: NodeId, name: &str, is_new: fn(&[u8]) -> bool| {
        let files = std::fs::read_dir(daemons.data_dir(node)).unwrap().flatten();
        let mut files = files.filter(|file| file.file_name().to_string_lossy().starts_with(name));
        files.any(|file| std::fs::read(file.path()).is_ok_and(|bytes| is_new(&bytes)))
    };
    [
        has(AcceptorId(1).into(), "segment-", |bytes| bytes[8] == 2),
        has(L1.into(), "checkpoint-0", |bytes| bytes[8] == 2),
        has(L2.into(), "owner", |bytes| bytes.starts_with(b"format 2") || bytes.starts_with(b"format 3")),
    ]
}

async fn restart_all(daemons: &mut Daemons, kills: bool) {
    for node in daemons.nodes() {
        if kills { daemons.kill(node) } else { daemons.stop(node).await }
    }
    daemons.start_with(L2, &["--engine", "disk"]);
    daemons.start_all();
    daemons.wait_until_serving().await;
}

#[tokio::test]
async fn s7_a_cluster_keeps_its_version_until_it_is_upgraded_and_then_refuses_older_releases() {
    let mut daemons = Daemons::prepare("upgrade", (3, 1, 2), "[settings]\ninitial_cluster_version = 2");
    daemons.start_with(L2, &["--engine", "disk"]);
    daemons.start_all();
    expect(&daemons, &["admin", "form"], 0, &[]);
    daemons.wait_until_serving().await;
    let client = daemons.client();
    client.put("key", "before").await.unwrap();
    restart_all(&mut daemons, false).await;
    let confirm = AdminCommand::ConfirmVersion(ClusterVersion::NEWEST);
    assert_eq!(client.administer(&confirm).await, Err(CallError::Failed(Failure::Refused(Refusal::Unsound))));
    assert_eq!(new_formats(&daemons), [false; 3]);
    expect_min_protocol(&daemons, 19);

    daemons.kill(AcceptorId(3));
    expect(
        &daemons,
        &["status"],
        0,
        &["cluster version 2", "it waits for a3 (no answer)", concat!(env!("CARGO_PKG_VERSION"), " (")],
    );
    expect(&daemons, &["admin", "upgrade"], 1, &["a3 (no answer)", "nothing was changed"]);
    expect(&daemons, &["status", "--output", "json"], 0, &["\"cluster_version\":2"]);
    daemons.start(AcceptorId(3));
    daemons.wait_until_serving().await;
    for _ in 0..2 {
        expect(&daemons, &["admin", "upgrade"], 0, &["done: cluster version 7"]);
    }
    assert_eq!(new_formats(&daemons), [true; 3]);
    expect_min_protocol(&daemons, 20);
    daemons.kill(AcceptorId(3));
    expect(&daemons, &["admin", "upgrade"], 0, &["already", "a3 doesn't answer"]);
    daemons.start(AcceptorId(3));
    daemons.wait_until_serving().await;

    // The data itself has the version, also without the file for it.
    for node in daemons.nodes() {
        let _ = std::fs::remove_file(daemons.data_dir(node).join("cluster-version"));
    }
    restart_all(&mut daemons, true).await;
    client.administer(&confirm).await.unwrap();
    assert_eq!(client.get("key").await.unwrap().value.unwrap(), "before");
    expect_min_protocol(&daemons, 20);
}

#[tokio::test]
async fn s7_a_cluster_at_version_3_admits_its_release_until_it_is_upgraded() {
    admits_its_release_until_it_is_upgraded(3).await;
}

#[tokio::test]
async fn s7_a_cluster_at_version_4_admits_its_release_until_it_is_upgraded() {
    admits_its_release_until_it_is_upgraded(4).await;
}

#[tokio::test]
async fn s7_a_cluster_at_version_5_admits_its_release_until_it_is_upgraded() {
    admits_its_release_until_it_is_upgraded(5).await;
}

#[tokio::test]
async fn s7_a_cluster_at_version_6_admits_its_release_until_it_is_upgraded() {
    admits_its_release_until_it_is_upgraded(6).await;
}

async fn admits_its_release_until_it_is_upgraded(version: u32) {
    let settings = format!("[settings]\ninitial_cluster_version = {version}");
    let mut daemons = Daemons::prepare("upgrade-from", (1, 1, 2), &settings);
    daemons.start_with(L2, &["--engine", "disk"]);
    daemons.start_all();
    expect(&daemons, &["admin", "form"], 0, &[]);
    expect(&daemons, &["put", "key", "before"], 0, &[]);
    restart_all(&mut daemons, true).await;
    expect_min_protocol(&daemons, 19);
    expect(
        &daemons,
        &["status"],
        0,
        &[&format!("cluster version {version}"), "raises the version to 7, which adds: "],
    );

    expect(&daemons, &["admin", "upgrade"], 0, &["done: cluster version 7"]);
    daemons.kill_all();
    // This file makes earlier releases refuse the directory.
    for node in [AcceptorId(1).into(), NodeId::from(L1), L2.into()] {
        let recorded = std::fs::read_to_string(daemons.data_dir(node).join("cluster-version")).unwrap();
        assert!(recorded.starts_with("7 "), "{node}: {recorded}");
    }
    daemons.start_with(L2, &["--engine", "disk"]);
    daemons.start_all();
    daemons.wait_until_serving().await;
    expect(&daemons, &["get", "key"], 0, &["before"]);
    expect_min_protocol(&daemons, 20);
}

#[tokio::test]
async fn s7_each_role_keeps_the_version_alone_and_a_leftover_file_upgrades_nothing() {
    let file = |daemons: &Daemons, node: NodeId| daemons.data_dir(node).join("cluster-version");
    let roles = [AcceptorId(1).into(), NodeId::from(L1)];
    let mut leftover = None;
    for version in [6, 5, 4] {
        let mut daemons =
            Daemons::prepare("alone", (1, 1, 1), &format!("[settings]\ninitial_cluster_version = {version}"));
        if let Some(newer) = &leftover {
            for node in roles {
                std::fs::create_dir_all(daemons.data_dir(node)).unwrap();
                std::fs::write(file(&daemons, node), newer).unwrap();
            }
        }
        daemons.start_all();
        expect(&daemons, &["admin", "form"], 0, &[]);
        daemons.wait_until_serving().await;
        expect(&daemons, &["put", "key", "value"], 0, &[]);
        daemons.kill_all();

        for node in roles {
            daemons.start(node);
            let shown = async |daemons: &Daemons| {
                synod_admin::overview(&daemons.cluster).await.versions.cluster_version
            };
            assert_eq!(daemons.wait_for("a version", shown).await.number(), version, "S7: {node}");
            daemons.kill(node);
        }
        leftover = std::fs::read(file(&daemons, roles[0])).ok();
    }
}

/// Waits until `synod admin divergence` says this of so many learners.
async fn wait_for_learners(daemons: &Daemons, count: usize, text: &str) {
    let says = |daemons: &Daemons| synod(daemons, &["admin", "divergence"]).1.matches(text).count() == count;
    daemons
        .wait_for(&format!("`{text}` of {count} learners"), async |daemons| says(daemons).then_some(()))
        .await;
}

/// Gives a stopped learner a checkpoint one slot further, with a put that the log never had.
fn plant_a_key(daemons: &Daemons, learner: LearnerId) {
    let directory = Directory::open(daemons.data_dir(learner)).unwrap();
    let (mut files, mut recovered) =
        CheckpointFiles::open(directory, Options::new(learner, daemons.cluster.limits, 0)).unwrap();
    let (slot, mut batch) = (recovered.machine.applied().next(), BatchBuilder::default());
    let operation = Operation::Put { key: &b"planted"[..], value: b"wrong" };
    batch.push(&Command::Open { nonce: 1 });
    batch.push(&Command::Call(Call {
        session: SessionId { slot, position: 0 },
        sequence: 1,
        lowest: 1,
        operation,
    }));
    recovered.machine.apply(slot, &batch.finish().0);
    let mut step = files.begin(recovered.machine.checkpoint(), recovered.cluster.unwrap(), true).unwrap();
    while let CheckpointStep::Wrote(_) = step {
        step = files.step().unwrap();
    }
}

#[tokio::test]
async fn s7_of_two_learners_that_differ_neither_serves_until_the_operator_decides() {
    let mut daemons = Daemons::formed("two-differ", (1, 1, 2)).await;
    expect(&daemons, &["put", "first", "1"], 0, &[]);
    expect(&daemons, &["admin", "divergence", "--trust", "l1"], 1, &["nothing was changed"]);
    wait_for_learners(&daemons, 2, "keys 1,").await;
    daemons.stop(L2).await;
    plant_a_key(&daemons, L2);
    expect(&daemons, &["put", "second", "2"], 0, &[]);
    daemons.start(L2);
    wait_for_learners(&daemons, 2, "; serves no client").await;
    expect(&daemons, &["admin", "divergence"], 1, &["  planted\n    l1: absent\n    l2: modified"]);
    expect(&daemons, &["status", "--check"], 1, &["suspected divergence"]);
    let gateway = Gateway::start(&daemons.file);
    for call in ["maintenance/alarm", "maintenance/status"] {
        daemons
            .wait_for("the alarm", async |_| {
                gateway.ask(call, json!({})).await.to_string().contains("CORRUPT").then_some(())
            })
            .await;
    }
    drop(gateway);

    // The wrong one doesn't serve even after a restart, and alone.
    daemons.kill(L1);
    daemons.kill(L2);
    daemons.start(L2);
    wait_for_learners(&daemons, 1, "; serves no client").await;
    assert_ne!(synod(&daemons, &["get", "planted", "--deadline-ms", "500"]).0, Some(0));
    daemons.start(L1);
    wait_for_learners(&daemons, 2, "; serves no client").await;

    // A learner that is still applying the log again can't be declared right.
    let has_replayed = |line: &str| line.starts_with("l1:") && line.contains("keys 2,");
    let has_replayed =
        |daemons: &Daemons| synod(daemons, &["admin", "divergence"]).1.lines().any(has_replayed);
    daemons.wait_for("l1 has applied the log", async |daemons| has_replayed(daemons).then_some(())).await;
    expect(&daemons, &["admin", "divergence", "--trust", "l1"], 0, &[]);
    let (_, log) = daemons.ended(L2).await;
    assert!(log.contains("declared the state of l1 correct"), "{log}");
    expect(&daemons, &["get", "second"], 0, &["2"]);
    daemons.start(L2);
    let (code, log) = daemons.ended(L2).await;
    assert!(code == Some(3) && log.contains("declared-wrong"), "{log}");
    std::fs::remove_dir_all(daemons.data_dir(L2)).unwrap();
    daemons.start(L2);
    wait_for_learners(&daemons, 2, "keys 2,").await;
    expect(&daemons, &["admin", "divergence"], 0, &[]);
}
