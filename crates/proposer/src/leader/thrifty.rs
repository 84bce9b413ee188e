//! Thrifty Accepts: the leader sends new slots to one Phase-2 quorum at once. The other acceptors,
//! called *spares*, get the slots a little later, many in one message.
//!
//! A vote costs an acceptor a wake-up and a synced write, however small the value is. A slot needs
//! the votes of only one quorum, so the spares can wait, and vote on many slots with one write.
//! Every slot is still sent to every acceptor, whether or not it is chosen by then. (The word
//! "thrifty" is from Moraru et al., "There Is More Consensus in Egalitarian Parliaments", 2013.)
//!
//! If an acceptor of the quorum hangs, slots are delayed by `thrifty_ms` until a spare replaces
//! that acceptor. An acceptor whose connection closes is replaced at once. This file determines
//! only when an Accept is sent, so it can't violate safety. It does no I/O, and returns what to
//! send.

use std::collections::BTreeMap;

use synod_protocol::tuning::Tuning;
use synod_protocol::value::Entry;
use synod_protocol::{AcceptorId, Rosters, Slot};

/// Tracks which acceptors are sent new slots at once, and which entries are deferred for the
/// spares.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Thrifty {
    /// All acceptors: first the quorum, then the other members, and then the acceptors that are
    /// joining or leaving in a reconfiguration.
    order: Vec<AcceptorId>,
    /// The number of acceptors that are sent new slots at once.
    quorum_size: usize,
    /// The number of acceptors at the start of `order` that are members of a roster whose votes
    /// count. Only these members are eligible for the quorum.
    member_count: usize,
    /// How well each acceptor keeps up. Empty if there are no spares.
    lags: BTreeMap<AcceptorId, Lag>,
    /// The highest slot that has been proposed.
    opened: Slot,
    /// The entries that the spares haven't been sent yet.
    deferred: Vec<Entry>,
    deferred_bytes: u64,
    /// The number of calls of `next_round` since that function last updated the `lags`.
    rounds: u64,
    /// The chosen prefix that was sent with the latest entries.
    announced: Slot,
}

/// How well one acceptor keeps up with the slots that it is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Lag {
    /// The slot on which the acceptor should have voted by now. `next_round` sets it to the
    /// previous value of `sent`.
    expected: Slot,
    /// The value of `Thrifty::opened` when `next_round` last updated this record. The next update
    /// copies it to `expected`.
    sent: Slot,
    /// The highest slot that the acceptor has voted on.
    voted: Slot,
    /// Whether the acceptor's connection has closed, and hasn't been reopened.
    is_disconnected: bool,
}

impl Lag {
    fn is_lagging(&self) -> bool {
        self.is_disconnected || self.voted < self.expected
    }
}

/// The deferred entries, which are due to be sent to the spares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Deferred {
    /// The acceptors to send the entries to.
    pub spares: Vec<AcceptorId>,
    /// The entries that the spares lack.
    pub entries: Vec<Entry>,
    /// The announced prefix: the chosen prefix that all acceptors know once the entries are sent.
    pub told: Slot,
}

impl Thrifty {
    /// The state before any slot is sent. `acceptors` lists the members, and any future or former
    /// members. If `rosters` includes a next roster, no member is a spare.
    pub fn new(
        rosters: &Rosters,
        acceptors: impl IntoIterator<Item = AcceptorId>,
        tuning: &Tuning,
    ) -> Thrifty {
        let members = rosters.acceptors();
        let others = acceptors.into_iter().filter(|acceptor| !members.contains(acceptor));
        let member_count = members.len();
        let order: Vec<_> = members.iter().copied().chain(others).collect();

        let all_at_once = tuning.thrifty_ms == 0 || rosters.next.is_some();
        let quorum_size = if all_at_once { member_count } else { rosters.now.quorums.phase2() };
        let ranked = order.iter().filter(|_| quorum_size < order.len());

        Thrifty {
            lags: ranked.map(|acceptor| (*acceptor, Lag::default())).collect(),
            order,
            quorum_size,
            member_count,
            opened: Slot::ZERO,
            deferred: Vec::new(),
            deferred_bytes: 0,
            rounds: 0,
            announced: Slot::ZERO,
        }
    }

    /// Stores new entries for the spares. `chosen` is the chosen prefix that is sent with the
    /// entries.
    pub(crate) fn defer(&mut self, entries: &[Entry], chosen: Slot) {
        if self.quorum_size < self.order.len() {
            self.announced = chosen;
            self.opened = entries.last().map_or(self.opened, |entry| entry.slot);
            self.deferred.extend_from_slice(entries);
            self.deferred_bytes += entries.iter().map(|entry| entry.value.len() as u64).sum::<u64>();
        }
    }

    /// The acceptors that are sent new slots at once.
    pub fn quorum(&self) -> &[AcceptorId] {
        &self.order[..self.quorum_size]
    }

    /// Whether any entries are waiting to be sent to the spares.
    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Whether the deferred entries fill a message.
    pub fn is_full(&self, tuning: &Tuning) -> bool {
        self.deferred_bytes >= tuning.thrifty_flush_bytes()
    }

    /// Records that an acceptor has voted on a slot.
    pub(crate) fn record_vote(&mut self, from: AcceptorId, slot: Slot) {
        if let Some(lag) = self.lags.get_mut(&from) {
            lag.voted = lag.voted.max(slot);
        }
    }

    /// Records that the connection to an acceptor has opened or closed.
    pub fn on_link(&mut self, acceptor: AcceptorId, up: bool) {
        if let Some(lag) = self.lags.get_mut(&acceptor) {
            lag.is_disconnected = !up;
        }
    }

    /// Marks an acceptor of the quorum as lagging if a spare has overtaken it, by voting on a
    /// higher slot. Spares are sent each slot later, so that acceptor must be slow. Returns whether
    /// any acceptor was marked.
    ///
    /// This is needed when writes are rare. A slow acceptor then catches up between two writes, so
    /// `next_round` doesn't notice that it is slow.
    pub(crate) fn mark_overtaken(&mut self) -> bool {
        let spares = self.order[self.quorum_size..self.member_count].iter();
        let ahead = spares.filter_map(|spare| Some(self.lags.get(spare)?.voted)).max().unwrap_or_default();

        let mut has_marked = false;
        for acceptor in &self.order[..self.quorum_size] {
            if let Some(lag) = self.lags.get_mut(acceptor).filter(|lag| lag.voted < ahead) {
                (lag.expected, has_marked) = (lag.expected.max(ahead), true);
            }
        }
        has_marked
    }

    /// Removes and returns the entries to send to the spares. Also replaces each lagging acceptor
    /// of the quorum with a spare that keeps up, if there is one.
    pub(crate) fn take_deferred(&mut self) -> Deferred {
        let spares = self.order[self.quorum_size..].to_vec();
        for index in 0..self.quorum_size {
            let is_lagging = |acceptor: &AcceptorId| self.lags.get(acceptor).is_some_and(Lag::is_lagging);
            let mut candidates = self.quorum_size..self.member_count;
            if is_lagging(&self.order[index])
                && let Some(spare) = candidates.find(|spare| !is_lagging(&self.order[*spare]))
            {
                self.order.swap(index, spare);
                // Move the replaced acceptor behind the other spares, so that it is the last to be
                // picked again.
                self.order[spare..self.member_count].rotate_left(1);
            }
        }

        self.deferred_bytes = 0;
        Deferred { spares, entries: std::mem::take(&mut self.deferred), told: self.announced }
    }

    /// Records that another `thrifty_ms` have passed. Each time that these intervals add up to more
    /// than a round trip, updates the `lags`. An acceptor is then expected to have voted on all
    /// slots that were proposed before the previous update, because it has had a round trip to do
    /// so. An acceptor that hasn't voted on them counts as lagging.
    pub(crate) fn next_round(&mut self, tuning: &Tuning) {
        self.rounds += 1;
        if self.rounds * tuning.thrifty_ms <= tuning.times.round_trip_ms {
            return;
        }
        self.rounds = 0;
        for lag in self.lags.values_mut() {
            (lag.expected, lag.sent) = (lag.sent, self.opened);
        }
    }
}
