//! What the learners have reported to a gateway's polls, including the cards of the other gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use synod_protocol::{ClusterId, Lineage, NodeId, PlacementEdits, ProposerId, Trouble};
use tokio::time::Instant;

use super::signing_keys::{SigningKey, lasting_keys};

/// The timeout of a poll or a probe. A reported card or leader also expires after this time.
pub(super) const POLL_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The fields of a card that follow the `Member` message. If a gateway hangs or loses its quorum,
/// learners may still keep its card. Other gateways notice that the card's `probes` counter has
/// stopped rising.
#[derive(Message)]
pub(super) struct Heartbeat {
    /// The number of the gateway's successful probes. Earlier releases don't send this field.
    #[prost(uint64, optional, tag = "999")]
    pub(super) probes: Option<u64>,
    /// A random number. It tells apart gateways that advertise one URL, and so share a member ID.
    #[prost(uint64, tag = "998")]
    pub(super) instance: u64,
    /// The proposer in the gateway's server.
    #[prost(uint32, optional, tag = "997")]
    pub(super) proposer: Option<u32>,
    /// Why a certificate of this gateway is unusable, for `synod status`.
    #[prost(string, optional, tag = "996")]
    pub(super) certificate_fault: Option<String>,
}

/// The recently seen card of a gateway.
pub(crate) struct Card {
    /// An encoded `Member`, followed by Synod's own fields.
    pub(crate) bytes: Bytes,
    /// Whether the card's heartbeat shows that the gateway is serving. Always true if the card has
    /// no counter.
    pub(crate) is_serving: bool,
    /// Whether the gateway has served before, but no recent heartbeat from it has been seen.
    pub(crate) is_stale: bool,
    /// The gateway's random instance number, or 0 for earlier releases.
    pub(crate) instance: u64,
    /// The proposer in the gateway's server.
    pub(crate) proposer: Option<ProposerId>,
}

/// The information that the learners have reported.
#[derive(Default)]
pub(super) struct LearnerReports {
    /// When each card was first and last seen.
    pub(super) cards: BTreeMap<Bytes, (Instant, Instant)>,
    /// The time of each learner's first report. The cards in a first report may be old, so they
    /// don't prove that their gateways are serving.
    pub(super) first_reports: BTreeMap<NodeId, Instant>,
    /// The operators' choices of which process should lead, such as the last MoveLeader's target.
    pub(super) edits: PlacementEdits,
    /// The size of the keys and values, in bytes.
    pub(super) bytes: u64,
    /// The storage quota, or 0 if there is none.
    pub(super) quota_bytes: u64,
    /// The ID of the cluster to which each connected learner belongs.
    pub(super) clusters: BTreeMap<NodeId, ClusterId>,
    /// The problems that each connected learner reports.
    pub(super) troubles: BTreeMap<NodeId, Vec<Trouble>>,
    /// The delay that slow disks add to a write, according to the latest reply.
    pub(super) disk_delay: Duration,
    /// The cluster of the learner that replied last.
    pub(super) last_cluster: Option<ClusterId>,
    /// Whether any learner has reported its `Stage`: new, loading or serving.
    pub(super) has_stage: bool,
    /// The cluster's ID, once the cluster is *settled*: it has reached the serving stage, so its
    /// lineage is final.
    pub(super) settled: Option<ClusterId>,
    pub(super) lineage: Option<Lineage>,
}

impl LearnerReports {
    pub(super) fn lasting_keys(&self) -> BTreeSet<SigningKey> {
        self.cards.keys().flat_map(|card| lasting_keys(card)).collect()
    }

    /// Merges the cards that a learner has reported, and drops expired cards. Returns whether some
    /// tokens have become invalid, because a *lasting* signing key (one derived from a key file) is
    /// on no card any more.
    pub(super) fn merge_cards(&mut self, learner: NodeId, cards: Vec<Bytes>) -> bool {
        let now = Instant::now();
        if self.clusters.is_empty() {
            // No learner was connected, so no card could arrive. Restart the cards' expiry timers,
            // to give the other gateways time to reconnect.
            self.cards.values_mut().for_each(|(_, seen_at)| *seen_at = now);
        }
        self.first_reports.entry(learner).or_insert(now);
        cards.into_iter().for_each(|card| self.cards.entry(card).or_insert((now, now)).1 = now);

        let lasting = self.lasting_keys();
        self.cards.retain(|_, (_, seen_at)| seen_at.elapsed() < POLL_TIMEOUT);
        lasting != self.lasting_keys()
    }
}

/// Prints no field, because cards contain secret keys.
impl std::fmt::Debug for LearnerReports {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LearnerReports").finish_non_exhaustive()
    }
}
