//! Delays the removal of a learner while it has the only copy of some history, and another learner
//! is still copying that history.
//!
//! A learner that starts from a snapshot has no older changes, so it fetches them from a peer. This
//! is called a *backfill*. The removal waits only while the backfill is making progress and the
//! leaving learner is running. If that can't be determined, the removal goes ahead, because no
//! current key depends on the history.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use synod_protocol::{HistoryExtent, LearnerId, NodeId, Revision, Roster};
use tokio::time::{sleep, timeout};

use super::SHORT_TIMEOUT;
use crate::rpc::STATUS_TIMEOUT;
use crate::scoped_cluster::ScopedCluster;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The reason why a removal has to wait: one learner is still copying history from another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastHistory {
    /// The learner that has the history, and is to be removed.
    pub holder: LearnerId,
    /// A learner that stays in the cluster, and is fetching the history.
    pub fetcher: LearnerId,
}

/// Waits until the roster `next` can replace the roster `now` without interrupting a backfill.
/// `file` has the addresses of the current learners. Cancel-safe.
pub async fn wait_for_backfill(
    file: &ScopedCluster,
    now: &Roster,
    next: &Roster,
    mut on_wait: impl FnMut(LastHistory),
) {
    if now.learners().all(|learner| next.contains(learner)) {
        return;
    }

    // The first timeout is short, so that a dead learner costs little time. Later timeouts are
    // longer, so that a slow reply doesn't end the wait.
    let mut limit = SHORT_TIMEOUT;
    while let Some(reason) = survey(file, now, next, limit).await {
        on_wait(reason);
        limit = STATUS_TIMEOUT;
        sleep(POLL_INTERVAL).await;
    }
}

/// Queries the learners of both rosters, and returns the reason to wait, if there is one. `limit`
/// is the timeout for each learner.
async fn survey(file: &ScopedCluster, now: &Roster, next: &Roster, limit: Duration) -> Option<LastHistory> {
    let mut places = next.addresses.clone();
    places.extend(now.addresses.clone());
    let mut replies = FuturesUnordered::new();
    for (node, address) in places {
        let NodeId::Learner(learner) = node else { continue };
        let cluster = if now.contains(node) { file.clone() } else { file.with_node(node, &address) };
        replies.push(async move { (learner, extent_of(&cluster, node, limit).await) });
    }

    let mut extents = Extents::default();
    let mut awaited = next.learners().count();
    while let Some((learner, extent)) = replies.next().await {
        if next.contains(learner) {
            extents.staying.extend(extent.map(|extent| (learner, extent)));
            awaited -= 1;
        } else {
            extents.leaving.insert(learner, extent);
        }

        // Return early if possible, so that a dead learner doesn't cost a timeout. There is no need
        // to wait if a staying learner has the whole history, or if all staying learners have
        // replied and none is backfilling.
        if extents.kept_after() == Some(Revision::ZERO) || awaited == 0 && extents.fetcher().is_none() {
            return None;
        }
    }
    extents.last_history()
}

/// Asks a learner how far back its history reaches. Returns `None` if the learner doesn't answer. A
/// learner whose release can't backfill counts as having no history.
async fn extent_of(cluster: &ScopedCluster, learner: NodeId, limit: Duration) -> Option<HistoryExtent> {
    let ask = async { cluster.connect(learner, limit).await?.freshness().await };
    let freshness = timeout(limit, ask).await.ok()?.ok()?;
    Some(freshness.history.unwrap_or(HistoryExtent::NONE))
}

/// How far back each learner's history reaches, for the learners that stay in the cluster and for
/// those that leave.
#[derive(Debug, Default)]
struct Extents {
    staying: BTreeMap<LearnerId, HistoryExtent>,
    /// The value is `None` for a learner that doesn't answer.
    leaving: BTreeMap<LearnerId, Option<HistoryExtent>>,
}

impl Extents {
    /// The revision after which at least one staying learner has every change.
    fn kept_after(&self) -> Option<Revision> {
        self.staying.values().map(|extent| extent.after).min()
    }

    /// Among the staying learners whose backfill is making progress, the one whose history reaches
    /// back furthest.
    fn fetcher(&self) -> Option<LearnerId> {
        let growing = self.staying.iter().filter(|(_, extent)| extent.is_growing);
        growing.min_by_key(|(_, extent)| extent.after).map(|(learner, _)| *learner)
    }

    fn last_history(&self) -> Option<LastHistory> {
        let fetcher = self.fetcher()?;
        let kept_after = self.kept_after()?;
        let furthest = self.staying[&fetcher];

        let (holder, _) = self.leaving.iter().find(|(learner, extent)| match extent {
            Some(extent) => extent.after < kept_after,
            // This learner hasn't answered us. Wait for it anyway if the fetcher is receiving
            // history from it, because then it is running, and only our link to it is bad.
            None => furthest.source == Some(**learner) && furthest.after == kept_after,
        })?;
        Some(LastHistory { holder: *holder, fetcher })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAVER: LearnerId = LearnerId(9);

    fn settled(after: u64) -> HistoryExtent {
        HistoryExtent { after: Revision(after), is_growing: false, source: None }
    }

    fn growing(after: u64, source: Option<LearnerId>) -> HistoryExtent {
        HistoryExtent { after: Revision(after), is_growing: true, source }
    }

    fn waits(leaver: Option<HistoryExtent>, staying: [HistoryExtent; 2]) -> bool {
        let staying = (1..).map(LearnerId).zip(staying).collect();
        Extents { staying, leaving: [(LEAVER, leaver)].into() }.last_history().is_some()
    }

    #[test]
    fn only_the_last_running_holder_waits_and_only_for_a_backfill_that_progresses() {
        assert!(waits(Some(settled(5)), [settled(70), growing(90, None)]), "the last holder");
        assert!(waits(None, [settled(70), growing(50, Some(LEAVER))]), "its pages arrive");

        assert!(!waits(None, [settled(70), growing(50, None)]), "a dead member is held");
        assert!(!waits(None, [settled(5), growing(50, Some(LEAVER))]), "another has more");
        assert!(!waits(Some(settled(5)), [settled(5), growing(90, Some(LEAVER))]), "another has it all");
        assert!(!waits(Some(settled(5)), [settled(70), settled(90)]), "nobody has room, or makes progress");
        assert!(!waits(Some(HistoryExtent::NONE), [settled(70), growing(90, None)]), "an earlier release");
    }
}
