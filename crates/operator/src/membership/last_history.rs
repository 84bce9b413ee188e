//! Whether a removal would take the last copy of some history away while a new learner fetches it.
//!
//! Only a backfill that makes progress is waited for, and only a learner that runs is held back. No
//! key depends on the history, so whatever is unknown counts in favour of the removal.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use synod_protocol::{HistoryExtent, LearnerId, NodeId, Revision, Roster};
use tokio::time::{sleep, timeout};

use super::SHORT_TIMEOUT;
use crate::rpc::STATUS_TIMEOUT;
use crate::scoped_cluster::ScopedCluster;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Why a removal has to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastHistory {
    /// The learner that is to leave.
    pub holder: LearnerId,
    /// A learner that stays, and fetches the history.
    pub fetcher: LearnerId,
}

/// Waits until the roster `next` can replace `now` without cutting a backfill short. `file` says
/// where the present learners are. It may be cancelled anywhere.
pub async fn wait_for_backfill(
    file: &ScopedCluster,
    now: &Roster,
    next: &Roster,
    mut on_wait: impl FnMut(LastHistory),
) {
    if now.learners().all(|learner| next.contains(learner)) {
        return;
    }

    // A dead learner must cost little time. But once there is a reason to wait, a slow reply must
    // not end the wait.
    let mut limit = SHORT_TIMEOUT;
    while let Some(reason) = survey(file, now, next, limit).await {
        on_wait(reason);
        limit = STATUS_TIMEOUT;
        sleep(POLL_INTERVAL).await;
    }
}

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

        // Mostly the answer is clear without those that are dead.
        if extents.kept_after() == Some(Revision::ZERO) || awaited == 0 && extents.fetcher().is_none() {
            return None;
        }
    }
    extents.last_history()
}

/// `None` if the learner is silent. One of a release without backfill has no history to pass on.
async fn extent_of(cluster: &ScopedCluster, learner: NodeId, limit: Duration) -> Option<HistoryExtent> {
    let ask = async { cluster.connect(learner, limit).await?.freshness().await };
    let freshness = timeout(limit, ask).await.ok()?.ok()?;
    Some(freshness.and_then(|freshness| freshness.history).unwrap_or(HistoryExtent::NONE))
}

/// What the learners have replied.
#[derive(Debug, Default)]
struct Extents {
    staying: BTreeMap<LearnerId, HistoryExtent>,
    /// `None` for one that is silent.
    leaving: BTreeMap<LearnerId, Option<HistoryExtent>>,
}

impl Extents {
    /// The revision after which some learner that stays has every change.
    fn kept_after(&self) -> Option<Revision> {
        self.staying.values().map(|extent| extent.after).min()
    }

    /// The learner that stays and has come furthest with its backfill.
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
            // Its pages show that it runs, though the link from here is cut or crowded.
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
