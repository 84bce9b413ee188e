//! A backup over a link that is narrow and stalls, and a restore that runs again.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use serde_json::json;
use synod::backup::{self, Target};
use synod::restore::{RestoreError, restore};
use synod_client::Refusal;
use synod_link::{Listener, Socket, host};
use synod_protocol::{LearnerId, Slot};
use tokio::io::{AsyncReadExt, AsyncWriteExt, split};
use tokio::time::sleep;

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
        let run = async || restore(&client, &new.cluster.limits, File::open(&file).unwrap(), |_| {}).await;
        let revision = run().await.unwrap().summary.revision;
        assert_eq!(run().await.unwrap().summary.revision, revision);
        Gateway::start(&new).await.ask("auth/role/add", json!({"name": "later"})).await;
        let refused = run().await.expect_err("a cluster with another role passes for restored");
        assert!(matches!(refused, RestoreError::Refused(Refusal::NotEmpty { .. })), "{refused}");
    });
}
