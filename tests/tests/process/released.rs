//! What releases promise each other: programs go on working, and data opens whole.
//!
//! Each directory of `tests/released` has what one release left behind, and is never changed: the
//! data of three acceptors and two learners, a backup, and what must be found in them.
//! `log.tar.xz` is a lone acceptor's whole log; `chain.txt` has its last slot, and the hash chain
//! that the release's learner had there. A release with `at-20.json`, its keys at revision 20, has
//! the history and an archive in its data. `like-etcd.tar.xz` is a directory of `--like-etcd`.

mod json_keys;

use std::fs::read_to_string;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;
use synod_protocol::message::Status;
use synod_protocol::{Cluster, LearnerId};
use synod_tests::{Block, Daemons, compile, new_folder};

use crate::command::synod;
use crate::gateway::program::Gateway;

const LIST: &[&str] = &["list", "--output", "json"];

fn releases() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("released");
    let entries = folder.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let releases: Vec<_> = entries.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty());
    releases
}

fn unpack(archive: &Path, daemons: &Daemons) {
    assert!(
        Command::new("tar").arg("xJf").arg(archive).current_dir(&daemons.folder).status().unwrap().success()
    );
}

/// What `synod` prints, without the JSON field `lease`, which these releases lack. It must succeed.
async fn said(daemons: &Daemons, arguments: &[&str]) -> String {
    let output = synod(&daemons.file, arguments, b"").await;
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let mut parts = text.split(r#""lease":"#);
    let first = parts.next().unwrap().to_string();
    parts.fold(first, |kept, part| kept + part.split_once(',').unwrap().1)
}

/// What the release printed. The one value that isn't text has a further field beside it.
fn expected(release: &Path, file: &str) -> String {
    let text = read_to_string(release.join(file)).unwrap();
    text.replace(r#"\\xff","version""#, r#"\\xff","value_base64":"YQBi/w==","version""#)
}

/// The keys at revision 20, if the release has kept its history.
fn at_revision_20(release: &Path) -> Option<String> {
    release.join("at-20.json").exists().then(|| expected(release, "at-20.json"))
}

/// What a program prints that has only these dependencies. It runs far from the cluster file.
fn printed(daemons: &Daemons, source: &str, dependencies: &[&str]) -> String {
    let mut program = Command::new(compile(source, dependencies, &daemons.folder));
    let output = program.arg(&daemons.file).env("SYNOD_CLUSTER", &daemons.file).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn the_program_with_every_documented_name_compiles_and_works() {
    let daemons = Daemons::formed("released-program", (1, 1, 1)).await;
    let source = include_str!("../../released/documented.rs");
    assert_eq!(printed(&daemons, source, &["synod_client", "synod_test_cluster"]), "right\n");
}

#[tokio::test]
async fn the_manuals_program_needs_one_dependency_and_finds_certificates_beside_the_cluster_file() {
    let mut daemons = Daemons::prepare("one-dependency", (1, 1, 1), "");
    daemons.encrypt();
    daemons.bring_up().await;
    let pages =
        [include_str!("../../../deploy/docs/client.md"), include_str!("../../../deploy/docs/locks.md")];
    let pages = pages.concat();
    let blocks = pages
        .split(
            "```rust
",
        )
        .skip(1);
    let mut blocks = blocks.map(|rest| rest.split_once("```").unwrap().0);
    // The first block is a program. The others are only compiled.
    let mut source = blocks.next().unwrap().to_string();
    source.extend(blocks.enumerate().map(|(number, block)| format!("mod block{number} {{ {block} }}")));
    assert!(printed(&daemons, &source, &["synod_client", "synod_test_cluster"]).contains("hello"));
}

#[tokio::test]
async fn the_readmes_program_puts_gets_and_deletes() {
    let daemons = Daemons::formed("readme-program", (1, 1, 1)).await;
    let (_, rest) = crate::readmes::README.split_once("```rust\n").unwrap();
    let (source, _) = rest.split_once("```").unwrap();
    assert_eq!(printed(&daemons, source, &["synod_client"]), "Some(b\"hello\")\n");
    assert_eq!(daemons.client().get("words/greeting").await.unwrap().value, None);
}

/// Each learner answers alone, so that it can't take the other one's state. That of l1 is in
/// checkpoints, which the disk engine converts.
#[tokio::test]
async fn data_of_earlier_releases_opens_whole_with_each_engine() {
    for release in releases() {
        for (learner, other, engine) in [(1, 2, "memory"), (2, 1, "disk"), (1, 2, "disk")] {
            let mut daemons = Daemons::prepare("released-data", (3, 1, 2), "[tuning]");
            let text = read_to_string(&daemons.file).unwrap().replace("process-test", "released");
            std::fs::write(&daemons.file, &text).unwrap();
            daemons.cluster = Cluster::parse(&text, &[]).unwrap();
            unpack(&release.join("data.tar.xz"), &daemons);
            for node in daemons.nodes().into_iter().filter(|node| *node != LearnerId(other).into()) {
                let flags: &[&str] =
                    if node == LearnerId(learner).into() { &["--engine", engine] } else { &[] };
                daemons.start_with(node, flags);
            }
            daemons.wait_until_serving().await;
            for (file, arguments) in
                [("list.json", LIST), ("users.txt", &["user", "list"]), ("roles.txt", &["role", "list"])]
            {
                assert_eq!(said(&daemons, arguments).await, expected(&release, file));
            }
            if let Some(keys) = at_revision_20(&release) {
                assert_eq!(said(&daemons, &[LIST, &["--at", "20"]].concat()).await, keys);
            }
            assert!(said(&daemons, &["lease", "list"]).await.contains("1 keys"));
            said(&daemons, &["put", "after", "it"]).await;
            assert_eq!(said(&daemons, &["get", "after"]).await, "it");
        }
    }
}

#[tokio::test]
async fn s7_logs_of_earlier_releases_lead_to_the_same_hash_chain() {
    for release in releases() {
        let mut daemons = Daemons::prepare("released-log", (1, 1, 1), "");
        unpack(&release.join("log.tar.xz"), &daemons);
        daemons.start_all();
        let wanted = read_to_string(release.join("chain.txt")).unwrap();
        let last: u64 = wanted.split(' ').next().unwrap().parse().unwrap();
        let at_end = async |daemons: &Daemons| match daemons.status(LearnerId(1)).await? {
            Status::Learner(status) => Some(status).filter(|status| status.applied.0 >= last),
            Status::Acceptor(_) | Status::Proposer(_) => None,
        };
        let status = daemons.wait_for("the end of the log", at_end).await;
        assert_eq!(format!("{} {:016x}\n", status.applied.0, status.chain), wanted);
    }
}

#[tokio::test]
async fn backups_of_earlier_releases_are_restored() {
    for release in releases() {
        let daemons = Daemons::formed("released-backup", (3, 1, 1)).await;
        said(&daemons, &["restore", release.join("backup").to_str().unwrap()]).await;
        assert_eq!(said(&daemons, LIST).await, expected(&release, "list.json"));
        assert!(said(&daemons, &["lease", "list"]).await.contains("1 keys"));
    }
}

#[tokio::test]
async fn archives_of_earlier_releases_are_restored_to_their_end_and_to_a_revision() {
    let mut archives = 0;
    for release in releases() {
        let Some(earlier) = at_revision_20(&release) else { continue };
        let folder = new_folder("released-archive");
        let mut tar = Command::new("tar");
        tar.arg("xJf").arg(release.join("data.tar.xz")).arg("archive").current_dir(&folder);
        assert!(tar.status().unwrap().success());
        let archive = folder.join("archive");
        for (flags, keys) in [(&[][..], expected(&release, "list.json")), (&["--at", "20"], earlier)] {
            let daemons = Daemons::formed("released-restored", (1, 1, 1)).await;
            said(&daemons, &[&["restore", archive.to_str().unwrap()], flags].concat()).await;
            assert_eq!(said(&daemons, LIST).await, keys);
        }
        std::fs::remove_dir_all(folder).unwrap();
        archives += 1;
    }
    assert!(archives > 0);
}

#[tokio::test]
async fn directories_of_like_etcd_of_earlier_releases_keep_their_keys() {
    let archives = releases().into_iter().map(|release| release.join("like-etcd.tar.xz"));
    let archives: Vec<_> = archives.filter(|archive| archive.exists()).collect();
    assert!(!archives.is_empty());
    for archive in archives {
        let folder = new_folder("released-like-etcd");
        assert!(Command::new("tar").arg("xJf").arg(archive).current_dir(&folder).status().unwrap().success());
        let ports = Block::claim();
        let urls: Vec<String> = ports.addresses().map(|address| format!("http://{address}")).collect();
        let data = folder.join("like-etcd");
        let data = data.to_str().unwrap();
        let flags = ["--data-dir", data, "--listen-client-urls", &urls[0], "--listen-peer-urls", &urls[1]];
        let member = Gateway::like_etcd(&flags);
        assert_eq!(member.ask("kv/range", json!({"key": "a"})).await["kvs"][0]["value"], "kept");
        member.ask("kv/put", json!({"key": "after", "value": "it"})).await;
        assert_eq!(member.ask("kv/range", json!({"key": "after"})).await["kvs"][0]["value"], "it");
        drop(member);
        // Its processes may still be writing there as they end.
        let _removed = std::fs::remove_dir_all(folder);
    }
}
