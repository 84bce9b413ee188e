//! Wherever a history begins, `compact_revision` is the first revision from which a watch succeeds.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use synod_backup::restore::{Plan, load};
use synod_client::Revision;
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use synod_import::etcd_client::EtcdClient;
use synod_protocol::{AcceptorId, LearnerId};
use tokio::time::sleep;

use super::server::Gateway;
use super::streams::watches;
use crate::learners::{wait_for_floor, wait_until_level};
use crate::{Daemons, for_seeds};

async fn write(daemons: &Daemons, count: usize, bytes: usize) {
    let client = daemons.client();
    for number in 0..count {
        client.put(format!("k{number}"), vec![number as u8; bytes]).await.unwrap();
    }
    client.close().await.unwrap();
}

async fn first_response(etcd: &EtcdClient, start_revision: i64) -> WatchResponse {
    let (ask, mut hear) = watches(etcd).await;
    let request =
        WatchCreateRequest { key: "k".into(), range_end: "l".into(), start_revision, ..Default::default() };
    ask(RequestUnion::CreateRequest(request));
    assert!(hear().await.created);
    hear().await
}

async fn expect_start(daemons: &Daemons, refused: &[i64]) {
    expect_start_after(daemons, refused, false).await
}

/// Follows the refusals of watches from these revisions, with and without writes in between. If the
/// history begins with skipped revisions, its first revision has no change.
async fn expect_start_after(daemons: &Daemons, refused: &[i64], has_skipped: bool) {
    let gateway = Gateway::start(daemons).await;
    let etcd = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
    for from in refused {
        let first = first_response(&etcd, *from).await.compact_revision;
        assert!(first > 0, "a watch from {from} isn't refused");
        write(daemons, 2, 1).await;

        let served = first_response(&etcd, first).await;
        assert!(!served.canceled, "D9: a watch from its compact_revision {first} is refused");
        assert_eq!(served.events[0].kv.as_ref().unwrap().mod_revision, first + i64::from(has_skipped));
        assert_eq!(
            first_response(&etcd, first - 1).await.compact_revision,
            first,
            "an earlier change is kept"
        );
    }
}

async fn loaded(file: &Path, bump: Option<u64>) -> Daemons {
    let daemons = Daemons::formed("loaded", (1, 1, 2)).await;
    let plan = Plan { bump, ..Plan::default() };
    load(&daemons.client(), File::open(file).unwrap(), plan, |_: &str| {}).await.unwrap();
    daemons
}

#[test]
fn d9_a_watch_goes_on_from_its_compact_revision_after_a_restore_or_a_recovery() {
    for_seeds(async || {
        let mut old = Daemons::formed("old", (3, 1, 1)).await;
        write(&old, 5, 1).await;
        let backup = old.folder.join("backup");
        old.back_up(&backup).await;
        [2, 3].into_iter().for_each(|id| old.kill(AcceptorId(id)));
        sleep(Duration::from_secs(3)).await;
        let rescue = old.folder.join("rescue");
        synod_backup::recovery::examine(&old.cluster, &[], Default::default())
            .await
            .unwrap()
            .save(&rescue)
            .unwrap();

        // Revision 500 is one of the lost history.
        expect_start(&loaded(&backup, Some(0)).await, &[500, 1, 2, 500]).await;
        for file in [&backup, &rescue] {
            expect_start_after(&loaded(file, None).await, &[500, 1, 2, 500], true).await;
        }

        // A client lists the keys, and watches from the list's revision before anybody writes.
        let idle = loaded(&backup, Some(0)).await;
        let gateway = Gateway::start(&idle).await;
        let etcd = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
        let events = first_response(&etcd, 6).await.events;
        assert_eq!(Vec::from_iter(events.iter().map(|it| &it.kv.as_ref().unwrap().key[..])), [b"k4"], "D9");

        let compacted = loaded(&backup, Some(0)).await;
        compacted.client().compact(Revision(5)).await.unwrap();
        expect_start(&compacted, &[2]).await;
    });
}

#[test]
fn d9_a_watch_goes_on_from_its_compact_revision_after_a_trim_or_a_compaction() {
    for_seeds(async || {
        let daemons =
            Daemons::prepare("trim", (1, 1, 1), "[tuning]\nhistory_bytes = 1048576").serving().await;
        write(&daemons, 40, 150_000).await;
        // Each checkpoint trims a little more, until the history is within its budget.
        // The keys that the checks overwrite become small, or their old values would trim it again.
        for _ in 0..3 {
            write(&daemons, 2, 1).await;
            sleep(Duration::from_secs(30)).await;
        }
        expect_start(&daemons, &[1, 2]).await;

        daemons.client().compact(Revision(46)).await.unwrap();
        expect_start(&daemons, &[1, 2]).await;
    });
}

#[test]
fn d9_a_watch_goes_on_from_its_compact_revision_after_all_learners_have_taken_a_snapshot() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("snapshots", (1, 1, 2)).await;
        let learners = [1, 2].map(LearnerId);
        write(&daemons, 5, 1).await;
        for learner in learners {
            wait_until_level(&daemons, learner).await;
            daemons.stop(learner).await;
            daemons.start(learner);
        }
        wait_for_floor(&daemons, 3).await;

        for learner in learners {
            daemons.hosts.wipe(learner);
            daemons.start(learner);
            wait_until_level(&daemons, LearnerId(2)).await;
            write(&daemons, 2, 1).await;
        }
        expect_start(&daemons, &[1, 2]).await;
    });
}
