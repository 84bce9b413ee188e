//! Backups over a narrow link, archives of changing members, and what follows a restore or a loss.

use std::cell::RefCell;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use serde_json::json;
use synod_admin::membership::Edit;
use synod_backup::archive;
use synod_backup::backup::{self, Reader, Target};
use synod_backup::restore::{Plan, RestoreError, load};
use synod_client::KeyRange;
use synod_client::rights::RightsChange;
use synod_link::{Listener, Socket, host};
use synod_protocol::{AcceptorId, LearnerId, ProposerId, Slot};
use synod_tests::DEADLINE;
use tokio::io::{AsyncReadExt, AsyncWriteExt, split};
use tokio::time::{sleep, timeout};

use crate::gateway::server::Gateway;
use crate::{Daemons, for_seeds};

/// Forwards connections to `to`, and counts the bytes that come back. The first large reply
/// trickles for longer than a timeout; then nothing comes for as long.
async fn narrow_link(mut listener: Listener, to: String, sent: Arc<AtomicUsize>) {
    while let Ok((client, _)) = listener.accept_socket().await {
        let (mut from_client, mut to_client) = split(client.into_stream().unwrap());
        let (mut from_server, mut to_server) =
            split(Socket::connect(&to).await.unwrap().into_stream().unwrap());
        host::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
        let (sent, mut buffer) = (Arc::clone(&sent), vec![0; 10_000]);
        host::spawn(async move {
            while let Ok(bytes @ 1..) = from_server.read(&mut buffer).await {
                let before = sent.fetch_add(bytes, Ordering::Relaxed);
                let is_pause = (before..before + bytes).contains(&450_000);
                sleep(Duration::from_millis(if is_pause {
                    4_500
                } else if before < 450_000 {
                    bytes as u64 / 100
                } else {
                    0
                }))
                .await;
                if to_client.write_all(&buffer[..bytes]).await.is_err() {
                    return;
                }
            }
        });
    }
}

#[test]
fn a_slow_or_late_chunk_is_not_asked_for_again() {
    for_seeds(async || {
        let daemons = Daemons::formed("narrow-backup", (1, 1, 1)).await;
        let client = daemons.client();
        try_join_all(["a", "b", "c"].map(|key| client.put(key, vec![7; 600_000]))).await.unwrap();
        let listener = Listener::bind("127.0.0.1:0").await.unwrap();
        let sent = Arc::new(AtomicUsize::new(0));
        let mut far = daemons.cluster.clone();
        let near = far.learners.insert(LearnerId(1), listener.address().to_string()).unwrap();
        host::spawn(narrow_link(listener, near, Arc::clone(&sent)));
        let target = Target::file(&daemons.folder.join("backup"), false).unwrap();
        let made = backup::back_up(&far, target, Slot::ZERO, |line| println!("{line}")).await.unwrap();
        let sent = sent.load(Ordering::Relaxed) as u64;
        assert!(
            made.summary.keys == 3 && (made.bytes..made.bytes * 6 / 5).contains(&sent),
            "{sent} for {made:?}"
        );
    });
}

#[test]
fn a_repeated_restore_succeeds_only_while_the_roles_are_the_backups() {
    for_seeds(async || {
        let (old, new) = tokio::join!(Daemons::formed("old", (1, 1, 1)), Daemons::formed("new", (1, 1, 1)));
        old.client().put("key", "").await.unwrap();
        let file = old.folder.join("backup");
        old.back_up(&file).await;
        let client = new.client();
        let run = async || load(&client, File::open(&file).unwrap(), Plan::default(), |_: &str| {}).await;
        let revision = run().await.unwrap().backup.summary.revision;
        assert_eq!(run().await.unwrap().backup.summary.revision, revision);
        Gateway::start(&new).await.ask("auth/role/add", json!({"name": "later"})).await;
        let refused = run().await.expect_err("a cluster with another role passes for restored");
        assert!(matches!(refused, RestoreError::WrittenSince(_)), "{refused}");
    });
}

#[test]
fn a_client_that_has_lived_through_a_restore_begins_new_watches() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("restored", (1, 1, 1)).await;
        let client = daemons.client();
        client.put("key", "old").await.unwrap();
        let file = daemons.folder.join("backup");
        daemons.back_up(&file).await;
        daemons.nodes().into_iter().for_each(|node| daemons.hosts.wipe(node));
        daemons.bring_up().await;
        daemons.restore(&file).await;
        daemons.wait_for("the restored key", async |_| client.get("key").await.ok()?.value).await;
        assert_eq!(client.cluster_generation(), 1);
        let mut watch = client.watch(KeyRange::all());
        watch.begin().await.unwrap();
        let revision = client.put("key", "new").await.unwrap().value;
        let event = timeout(DEADLINE, watch.next()).await.unwrap();
        assert_eq!(event.expect("a new watch passes for one of the old cluster").revision, revision);
    });
}

#[test]
fn an_archiver_takes_bases_after_all_members_of_its_file_have_left() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("archived", (1, 1, 1)).await;
        let (file, client) = (daemons.cluster.clone(), daemons.client());
        let settings = archive::Settings {
            directory: daemons.folder.join("archive"),
            base_every: Duration::from_secs(1),
            keep: None,
            carry: None,
            finish_every: Duration::from_secs(1),
        };
        let lines = RefCell::new(String::new());
        let report = |line: &str| *lines.borrow_mut() += &format!("{line}\n");
        let expect_base = async || {
            let base =
                format!("took a base backup: revision {},", client.put("key", "").await.unwrap().value);
            let taken = async {
                while !lines.borrow().contains(&base) {
                    sleep(Duration::from_millis(100)).await;
                }
            };
            assert!(timeout(DEADLINE, taken).await.is_ok(), "no base is taken: {:?}", lines.borrow());
        };
        let turnover = async {
            expect_base().await;
            let add = vec![daemons.start_new(ProposerId(2)), daemons.start_new(LearnerId(2))];
            let replace = vec![(AcceptorId(1), Some(daemons.start_new(AcceptorId(2))))];
            daemons.change(&Edit { add, replace, ..Edit::default() }).await;
            // The archiver looks for members now and then.
            sleep(Duration::from_secs(15)).await;
            let remove = vec![ProposerId(1).into(), LearnerId(1).into()];
            daemons.change(&Edit { remove, ..Edit::default() }).await;
            file.nodes().for_each(|(node, _)| daemons.kill(node));
            expect_base().await;
        };
        tokio::select! {
            biased;
            () = turnover => {}
            ended = archive::run(&file, &client, &settings, std::future::pending(), &report) => {
                panic!("the archiver has ended: {ended:?}")
            }
        }
    });
}

#[test]
fn i25_a_cluster_that_has_only_roles_is_recovered_from_its_running_processes() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("only-roles", (3, 1, 1)).await;
        let client = daemons.client();
        client.change_rights(RightsChange::AddRole { role: "kept".into() }).await.unwrap();
        // A vote that the learner hasn't applied could be a write, and would be rescued as one.
        client.close().await.unwrap();
        sleep(Duration::from_secs(1)).await;
        [2, 3].into_iter().for_each(|id| daemons.kill(AcceptorId(id)));
        sleep(Duration::from_secs(3)).await;
        let rescue = synod_backup::recovery::examine(&daemons.cluster, &[], Default::default()).await;
        let file = daemons.folder.join("rescue");
        rescue.expect("I25: the survivors aren't used").save(&file).unwrap();
        let mut reader = Reader::open(&file).unwrap();
        while reader.records().unwrap().is_some() {}
        assert_eq!(Vec::from_iter(reader.rights().roles.keys().cloned()), ["kept"]);
    });
}
