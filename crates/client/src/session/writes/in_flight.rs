//! Tracks a session's proposals in flight, and the writes that each carries. A refusal or a timeout
//! applies to all writes of a proposal, so the client needs only one timer per proposal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use synod_protocol::NodeId;

use super::calls::CallId;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Proposal {
    pub(super) to: NodeId,
    pub(super) sent_at: Duration,
    /// How long the client waits for replies before it retries the proposal's writes.
    pub(super) timeout: Duration,
    /// When the proposal is next checked for a timeout.
    pub(super) due: Duration,
    /// Whether the proposal is so large that resending it would overload a low-bandwidth link.
    pub(super) is_large: bool,
    /// The writes that the proposal carries. Those that have completed are dropped from this list
    /// when the proposal is checked for a timeout.
    pub(super) calls: Vec<CallId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct InFlight {
    /// The proposals by their tags. A tag is a number that identifies a proposal of this client.
    proposals: BTreeMap<u64, Proposal>,
    /// The due time and the tag of each proposal.
    timers: BTreeSet<(Duration, u64)>,
}

impl InFlight {
    pub(super) fn insert(&mut self, tag: u64, proposal: Proposal) {
        self.timers.insert((proposal.due, tag));
        self.proposals.insert(tag, proposal);
    }

    pub(super) fn remove(&mut self, tag: u64) -> Option<Proposal> {
        let proposal = self.proposals.remove(&tag)?;
        self.timers.remove(&(proposal.due, tag));
        Some(proposal)
    }

    /// Removes and returns a proposal that is due, with its tag.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<(u64, Proposal)> {
        let (_, tag) = *self.timers.first().filter(|(due, _)| *due <= now)?;
        Some((tag, self.remove(tag)?))
    }

    /// Postpones the due time of each proposal that satisfies `predicate` to `until` at the
    /// earliest.
    pub(super) fn postpone(&mut self, until: Duration, mut predicate: impl FnMut(&Proposal) -> bool) {
        for (tag, proposal) in &mut self.proposals {
            if predicate(proposal) && proposal.due < until {
                self.timers.remove(&(std::mem::replace(&mut proposal.due, until), *tag));
                self.timers.insert((until, *tag));
            }
        }
    }

    pub(super) fn next_due(&self) -> Option<Duration> {
        self.timers.first().map(|(due, _)| *due)
    }

    /// The proposals that went to `node`, with their tags.
    pub(super) fn sent_to(&self, node: NodeId) -> impl Iterator<Item = (u64, &Proposal)> {
        let tagged = self.proposals.iter().map(|(tag, proposal)| (*tag, proposal));
        tagged.filter(move |(_, proposal)| proposal.to == node)
    }

    pub(super) fn clear(&mut self) {
        self.proposals.clear();
        self.timers.clear();
    }

    /// Panics if a proposal has no timer, or if its tag is above `last_tag` and so would be
    /// assigned again.
    pub(super) fn check_invariants(&self, last_tag: u64) {
        assert_eq!(self.proposals.len(), self.timers.len(), "I14: each proposal has one timer: {self:?}");
        let max_tag = self.proposals.last_key_value().map_or(0, |(tag, _)| *tag);
        assert!(
            max_tag <= last_tag,
            "S9: a tag names one proposal, but {max_tag} is above the last, {last_tag}"
        );
    }
}
