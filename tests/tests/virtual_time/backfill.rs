//! The history outlives its learners: new ones fetch it, whatever happens to them meanwhile.

use std::time::Duration;

use synod_admin::ScopedCluster;
use synod_admin::membership::{self, Edit};
use synod_client::{Client, KeyRange};
use synod_protocol::random::Random;
use synod_protocol::{HistoryExtent, LearnerId, Revision};
use synod_tests::DEADLINE;
use tokio::time::{sleep, timeout};

use crate::learners::{L3, TUNING, wait_for_floor};
use crate::{Daemons, for_seeds, seed};

const L1: LearnerId = LearnerId(1);
const L2: LearnerId = LearnerId(2);
/// At the slowest rate, so many changes take 20 seconds to fetch.
const CHANGES: u64 = 65;

fn value(revision: u64) -> Vec<u8> {
    vec![revision as u8; 10_000]
}

async fn formed(name: &str, learners: u16) -> Daemons {
    Daemons::prepare(name, (3, 1, learners), &format!("{TUNING}join_bytes_per_s = 65536")).serving().await
}

/// Makes the changes, and waits until the log lacks the first ones.
async fn write(daemons: &Daemons) -> Client {
    let client = daemons.client();
    for revision in 1..=CHANGES {
        client.put("k", value(revision)).await.unwrap();
    }
    wait_for_floor(daemons, 20).await;
    client
}

async fn wait_for_extent(daemons: &Daemons, id: LearnerId, holds: impl Fn(HistoryExtent) -> bool) {
    let extent = async |daemons: &Daemons| {
        let mut connection = ScopedCluster::of(&daemons.cluster).connect(id.into(), DEADLINE).await.ok()?;
        connection.freshness().await.ok()?.history.filter(|extent| holds(*extent))
    };
    daemons.wait_for("the backfill", extent).await;
}

async fn expect_changes(client: &Client, first: u64) {
    let found = client.list(KeyRange::all()).at(Revision(first)).next().await;
    assert!(found.expect("the history is lost").unwrap().record.value == value(first));

    let mut watch = client.watch(KeyRange::all()).after(Revision(first));
    for revision in first + 1..=CHANGES {
        let event = timeout(DEADLINE, watch.next()).await.unwrap().expect("the history is lost");
        assert!(event.before.unwrap().value == value(revision - 1), "D18: {revision}");
        assert!(event.after.unwrap().value == value(revision), "D18: {revision}");
    }
}

#[test]
fn a_learner_that_was_left_behind_gets_the_history_through_kills_of_itself_and_its_peers() {
    for_seeds(async || {
        let mut random = Random::new(seed());
        let mut daemons = formed("backfilled", 3).await;
        daemons.stop(L3).await;
        write(&daemons).await.compact(Revision(5)).await.unwrap();
        daemons.start(L3);

        for victim in [L1, L3, L2, L3] {
            wait_for_extent(&daemons, L3, |extent| extent.source.is_some()).await;
            sleep(random.between(Duration::ZERO, Duration::from_secs(1))).await;
            daemons.kill(victim);
            sleep(Duration::from_secs(1)).await;
            daemons.start(victim);
        }
        wait_for_extent(&daemons, L3, |extent| !extent.is_growing).await;

        [L1, L2, L3].into_iter().for_each(|id| daemons.kill(id));
        daemons.start(L3);
        let client = daemons.client();
        expect_changes(&client, 5).await;
        assert!(client.list(KeyRange::all()).at(Revision(4)).next().await.is_err(), "D9");
    });
}

#[test]
fn the_replacement_of_the_only_learner_waits_for_its_history() {
    for_seeds(async || {
        let mut daemons = formed("last-history", 1).await;
        write(&daemons).await;
        let edit = Edit { add: vec![daemons.start_new(L2)], remove: vec![L1.into()], ..Edit::default() };

        // The backfill takes far longer than this deadline, which is for a lack of progress.
        let mut said = String::new();
        let change = membership::reconfigure(&daemons.cluster, &edit, DEADLINE / 6, |line| said += line);
        let (rosters, _) = change.await.unwrap();
        daemons.cluster = daemons.cluster.with_rosters(&rosters, None);
        daemons.kill(L1);

        expect_changes(&daemons.client(), 1).await;
        assert!(said.contains("l2 is still fetching the history of l1"), "{said}");
    });
}
