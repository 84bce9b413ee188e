//! How processes report transient I/O errors, and what they refuse meanwhile.

use std::path::Path;

use rustix::io::Errno;
use synod_protocol::{AcceptorId, LearnerId, NodeId};
use synod_tests::{Daemons, command, connect};

use super::switch::Switch;
use super::units::TUNING;
use crate::http::get;
use crate::learners::{put, wait_until_synced};

const A1: NodeId = NodeId::Acceptor(AcceptorId(1));
const L1: NodeId = NodeId::Learner(LearnerId(1));

/// Starts a node whose calls can be made to fail. A learner has the disk engine.
fn start(daemons: &mut Daemons, node: NodeId, calls: &str, error: Errno, is_on: bool) -> Switch {
    let (data, mut switch) = (daemons.data_dir(node), None);
    daemons.start_as(node, |command| {
        command.env("SYNOD_ENGINE", "disk");
        switch.insert(Switch::new(command, calls, error.raw_os_error(), &data)).set(is_on);
    });
    switch.unwrap()
}

async fn formed(node: NodeId, calls: &str, error: Errno) -> (Daemons, Switch) {
    let mut daemons = Daemons::prepare("told", (1, 1, 1), TUNING);
    let switch = start(&mut daemons, node, calls, error, false);
    daemons.start_all();
    daemons.form().await;
    put(&daemons, 1, 10).await.close().await.unwrap();
    wait_until_synced(&daemons, LearnerId(1), 4).await;
    (daemons, switch)
}

async fn logs(daemons: &Daemons, node: NodeId, text: &str) {
    daemons.wait_for(text, async |daemons| daemons.log(node).contains(text).then_some(())).await;
}

fn status(daemons: &Daemons) -> String {
    let output = command("synod").arg("--cluster").arg(&daemons.file).arg("status").output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn a_read_only_disk_is_reported_and_waited_for() {
    let (mut daemons, switch) = formed(A1, "open-to-write", Errno::ROFS).await;
    switch.set(true);
    assert_eq!(get(&daemons, A1, "/readyz").await, (503, "a1 isn't ready: its disk is read-only\n".into()));
    assert!(status(&daemons).contains("its disk is read-only"));
    switch.set(false);
    assert!(!status(&daemons).contains("read-only"));
    daemons.kill(A1);
    start(&mut daemons, A1, "open-to-write", Errno::ROFS, true);
    logs(&daemons, A1, "a disk operation failed; retrying").await;
    let is_reported =
        async |daemons: &Daemons| status(daemons).contains("its disk is read-only").then_some(());
    daemons.wait_for("status to show it", is_reported).await;
    assert_eq!(
        get(&daemons, A1, "/readyz").await,
        (503, "a1 can't open its data directory: its disk is read-only\n".into())
    );
    daemons.stop(A1).await;
}

#[tokio::test]
async fn s3_a_failed_write_or_sync_of_the_history_ends_the_learner() {
    for (calls, error) in [("sync", Errno::IO), ("sync", Errno::NOSPC), ("write", Errno::IO)] {
        let mut daemons = Daemons::prepare("history-sync", (1, 1, 1), TUNING);
        let (history, mut switch) = (daemons.data_dir(L1).join("past"), None);
        std::fs::create_dir_all(&history).unwrap();
        daemons.start_as(L1, |command| {
            switch = Some(Switch::new(command, calls, error.raw_os_error(), &history))
        });
        daemons.start_all();
        daemons.form().await;
        put(&daemons, 1, 10).await.close().await.unwrap();
        wait_until_synced(&daemons, LearnerId(1), 4).await;

        // Enough slots for another checkpoint.
        switch.unwrap().set(true);
        let client = daemons.client();
        let writes = async {
            loop {
                let _ = client.put("key", "value").await;
            }
        };
        let (code, log) = tokio::select! {
            ended = daemons.ended(L1) => ended,
            () = writes => unreachable!(),
        };
        assert_eq!(code, Some(1), "S3: {calls} failed with {error}: {log}");
        synod_tests::says(&log, &["can't write the history to disk", "Check the disk"]);
    }
}

/// Without checkpoints, the disk engine takes 16 MiB of changes. The leader takes writes only as
/// long as some learner can, so there is a second one.
#[tokio::test]
async fn status_shows_why_a_learner_is_stalled() {
    let mut daemons = Daemons::prepare("stall", (1, 1, 2), "[tuning]\nengine_cache_bytes = 1\n");
    let switch = start(&mut daemons, L1, "open-to-write", Errno::ROFS, false);
    daemons.start_all();
    daemons.form().await;
    let client = put(&daemons, 1, 1).await;
    assert!(!status(&daemons).contains("stalled"));
    switch.set(true);
    for number in 0..20 {
        // The client's learner may be the one that stalls, and then the outcome is unknown.
        let _outcome = client.put(format!("large-{number}"), vec![b'x'; 1 << 20]).await;
    }
    let line = "stalled    l1: too many changes are waiting for a checkpoint\n";
    daemons.wait_for("the stall", async |daemons| status(daemons).contains(line).then_some(())).await;
}

#[tokio::test]
async fn a_failed_read_of_a_certificate_is_no_wrong_start() {
    let mut daemons = Daemons::prepare("unread-keys", (1, 1, 1), "");
    daemons.encrypt();
    let keys = daemons.folder.join("keys");
    daemons.start_as(A1, |command| Switch::new(command, "read", Errno::IO.raw_os_error(), &keys).set(true));
    let (code, log) = daemons.ended(A1).await;
    assert!(code == Some(1) && log.contains("Input/output error"), "{code:?}: {log}");
}

#[tokio::test]
async fn data_in_memory_is_reported() {
    let mut daemons = Daemons::prepare("synod-in-memory", (1, 1, 1), "");
    let memory = Path::new("/dev/shm").join(daemons.folder.file_name().unwrap());
    if let Err(error) = std::fs::create_dir(&memory) {
        return synod_tests::skip(format!("no /dev/shm: {error}"));
    }
    std::os::unix::fs::symlink(&memory, daemons.data_dir(L1)).unwrap();
    daemons.start(L1);
    daemons.wait_for("l1", async |daemons| daemons.status(L1).await).await;
    let status = status(&daemons);
    daemons.stop(L1).await;
    std::fs::remove_dir_all(memory).unwrap();
    assert!(
        status.contains("in memory (tmpfs)") && daemons.log(L1).contains("in memory (tmpfs)"),
        "{status}"
    );
}

#[tokio::test]
async fn a_failed_read_of_a_table_is_tried_again() {
    let (mut daemons, _) = formed(L1, "read", Errno::IO).await;
    daemons.stop(L1).await;
    let (mut verify, data) = (command("synod-learner"), daemons.data_dir(L1));
    Switch::new(&mut verify, "read", Errno::IO.raw_os_error(), &data.join("store-1/tables")).set(true);
    let verified = verify.args(["store", "verify"]).arg(data).output().unwrap();
    assert_eq!(verified.status.code(), Some(2), "unread isn't damaged: {verified:?}");
    let switch = start(&mut daemons, L1, "read", Errno::IO, true);
    logs(&daemons, L1, "a disk operation failed").await;
    switch.set(false);
    let client = daemons.client();
    client.get("key-0").await.unwrap();
    switch.set(true);
    let passes = async {
        let again =
            async |daemons: &Daemons| daemons.log(L1).matches("a disk operation failed").nth(1).map(drop);
        daemons.wait_for("a read to fail", again).await;
        switch.set(false);
    };
    let (found, ()) = tokio::join!(client.get("key-1"), passes);
    assert_eq!(found.unwrap().value.as_deref(), Some(&b"value-1"[..]));
}

#[tokio::test]
async fn clients_leave_files_for_segments_checkpoints_and_members() {
    for node in [A1, L1] {
        let (mut daemons, _) = formed(node, "few-files", Errno::MFILE).await;
        let (client, mut flood) = (put(&daemons, 2, 1).await, Vec::new());
        for _ in 0..100 {
            flood.extend(connect(&daemons.cluster, node).await);
        }
        assert!((10..100).contains(&flood.len()), "{} were let in", flood.len());
        daemons.kill(synod_protocol::ProposerId(1));
        daemons.start_all();
        for _ in 0..40 {
            client.put("key", "value").await.unwrap();
        }
        assert!(!daemons.log(node).contains("Too many open files"), "{}", daemons.log(node));
    }
}

#[tokio::test]
async fn a_log_that_works_again_reports_its_gap() {
    let mut daemons = Daemons::prepare("log-gap", (1, 1, 1), "");
    let switch = start(&mut daemons, A1, "log", Errno::NOSPC, true);
    daemons.wait_for("a line to be lost", async |_| switch.has_struck().then_some(())).await;
    switch.set(false);
    daemons.start_all();
    daemons.form().await;
    logs(&daemons, A1, "dropped log lines").await;
}

#[test]
fn units_give_up_only_after_codes_2_and_3() {
    for unit in ["role@", "gateway", "archive"] {
        let path = format!("{}/../deploy/systemd/{unit}.service", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(path).unwrap();
        let (unit, service) = text.split_once("[Service]").unwrap();
        assert!(unit.contains("\nStartLimitIntervalSec=0\n") && service.contains("\nRestart=always\n"));
    }
}
