//! The loss of any minority of disks at the worst moment, and what operators see of it.

use futures::{StreamExt, stream};
use synod_client::KeyRange;
use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId};

use crate::http::get;
use crate::learners::{learner, put, wait_for_floor, wait_until_level, wait_until_synced};
use crate::{Daemons, for_seeds};

async fn formed(name: &str, sizes: (u16, u16, u16), tuning: &str) -> Daemons {
    Daemons::prepare(name, sizes, &format!("[tuning]\nsegment_bytes = 65536\n{tuning}")).serving().await
}

/// Restarts learners once they have so many keys. Each writes a checkpoint as it stops.
async fn restart(daemons: &mut Daemons, learners: &[LearnerId], keys: u64) {
    for id in learners {
        let has_all = async |daemons: &Daemons| {
            learner(daemons, *id).await.filter(|status| status.keys == keys && !status.leader.is_none())
        };
        daemons.wait_for("all keys", has_all).await;
        daemons.stop(*id).await;
        daemons.start(*id);
        daemons.wait_for("a restart", has_all).await;
    }
}

/// One learner that remains is behind and has just started. Only one quorum of acceptors has the
/// last writes, and the lost acceptors belong to it.
async fn lose(lost: [NodeId; 2]) {
    let mut daemons = formed("two-disks", (5, 1, 3), "").await;
    let mut learners = [1, 2, 3].map(LearnerId);
    learners.sort_by_key(|id| lost.contains(&(*id).into()));
    put(&daemons, 1, 2).await;
    restart(&mut daemons, &learners, 2).await;
    wait_for_floor(&daemons, 2).await;
    daemons.kill(learners[0]);
    put(&daemons, 2, 4).await;
    restart(&mut daemons, &learners[1..], 4).await;
    let others = (1..=5).map(AcceptorId).filter(|id| !lost.contains(&(*id).into()));
    others.take(2).for_each(|id| daemons.kill(id));
    put(&daemons, 3, 1).await;
    daemons.kill_all();
    for node in daemons.nodes() {
        match lost.contains(&node) {
            true => std::fs::remove_dir_all(daemons.data_dir(node)).unwrap(),
            false => daemons.start(node),
        }
    }
    let mut list = put(&daemons, 4, 0).await.list(KeyRange::all());
    let mut values = Vec::new();
    while let Some(found) = list.next().await.unwrap_or_else(|error| panic!("S8: {lost:?}: {error}")) {
        values.push(found.record.value);
    }
    assert_eq!(values, ["value-3", "value-2", "value-2", "value-2"], "S8: without {lost:?}");
}

#[test]
fn s8_any_two_disks_of_five_acceptors_and_three_learners_may_vanish() {
    for_seeds(async || {
        let acceptors = (1..=5).map(|id| NodeId::from(AcceptorId(id)));
        let disks: &Vec<NodeId> = &acceptors.chain((1..=3).map(|id| LearnerId(id).into())).collect();
        let pairs = (0..disks.len()).flat_map(|one| (0..one).map(move |other| [disks[one], disks[other]]));
        assert_eq!(stream::iter(pairs).map(lose).buffer_unordered(3).count().await, 28);
    });
}

/// Waits until `status` and the leader's metrics report these numbers.
async fn may_lose(daemons: &Daemons, acceptors: usize, learners: usize, words: &str) {
    let gauges =
        format!("{{kind=\"acceptor\"}} {acceptors}\nsynod_spare_disks{{kind=\"learner\"}} {learners}\n");
    let is_reported = async |daemons: &Daemons| {
        let status = synod_admin::status::status(&daemons.cluster).await.to_string();
        let (_, metrics) = get(daemons, ProposerId(1).into(), "/metrics").await;
        (status.contains(&format!("may lose   {words}\n")) && metrics.contains(&gauges)).then_some(())
    };
    daemons.wait_for(words, is_reported).await;
}

#[test]
fn s8_a_learner_that_others_depend_on_writes_a_checkpoint_and_counts_again() {
    for_seeds(async || {
        let mut daemons = formed("spare-disks", (3, 1, 2), "pin_bytes = 16384\n").await;
        let [l1, l2] = [1, 2].map(LearnerId);
        may_lose(&daemons, 1, 1, "1 acceptor's disk and 1 learner's disk").await;
        put(&daemons, 1, 5).await;
        restart(&mut daemons, &[l1], 5).await;
        put(&daemons, 2, 10).await;
        wait_until_synced(&daemons, l2, 5).await;
        wait_until_level(&daemons, l2).await;
        daemons.kill(AcceptorId(3));
        may_lose(&daemons, 0, 1, "no acceptor's disk and 1 learner's disk").await;
        daemons.kill(l1);
        may_lose(&daemons, 0, 0, "no acceptor's disk and no learner's disk").await;
    });
}
