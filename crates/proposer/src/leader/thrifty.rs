//! Thrifty Accepts: new slots go to one Phase-2 quorum at once. The other acceptors, the spares,
//! get them a little later, many in one message.
//!
//! A vote costs an acceptor a wake-up and a synced write, however small the value. A slot is chosen
//! once a quorum has voted on it, so the spares needn't pay for each slot. (The word "thrifty" is
//! from Moraru et al., "There Is More Consensus in Egalitarian Parliaments", 2013.) Every slot
//! still goes to every acceptor, chosen or not. If an acceptor hangs, slots wait for `thrifty_ms`;
//! then a spare replaces it. An acceptor whose connection closes is replaced at once. This file
//! decides only when an Accept is sent; no safety rule depends on it. It is a pure state machine
//! that returns what to send.

use std::collections::BTreeMap;

use synod_protocol::tuning::Tuning;
use synod_protocol::value::Entry;
use synod_protocol::{AcceptorId, Rosters, Slot};

/// Which acceptors are asked at once, and what the spares haven't been sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Thrifty {
    /// All acceptors; those that are asked at once come first.
    order: Vec<AcceptorId>,
    /// How many acceptors are asked at once.
    quorum_size: usize,
    /// How many acceptors are eligible for the quorum. The others aren't members.
    member_count: usize,
    /// How each acceptor keeps up; empty if there are no spares.
    lags: BTreeMap<AcceptorId, Lag>,
    /// The highest slot opened.
    opened: Slot,
    deferred: Vec<Entry>,
    deferred_bytes: u64,
    /// Rounds since the expected slots were last updated.
    rounds: u64,
    /// The chosen prefix that was sent with the latest entries.
    announced: Slot,
}

/// How an acceptor keeps up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Lag {
    /// The highest slot sent to it two rounds ago: by now it should have voted.
    expected: Slot,
    /// The highest slot sent to it before this round.
    sent: Slot,
    /// The highest slot that it has voted on.
    voted: Slot,
    /// Its connection has closed, and isn't up again.
    is_disconnected: bool,
}

impl Lag {
    fn is_lagging(&self) -> bool {
        self.is_disconnected || self.voted < self.expected
    }
}

/// Entries for the spares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deferred {
    /// The acceptors to send them to.
    pub spares: Vec<AcceptorId>,
    /// The entries that they lack.
    pub entries: Vec<Entry>,
    /// The announced prefix: the chosen prefix that all acceptors know once the entries are sent.
    pub told: Slot,
}

impl Thrifty {
    /// The state before any slot is sent. While votes count in two rosters, all members are asked
    /// at once. `acceptors` has the members, and any future or former members.
    pub fn new(
        rosters: &Rosters,
        acceptors: impl IntoIterator<Item = AcceptorId>,
        tuning: &Tuning,
    ) -> Thrifty {
        let members = rosters.acceptors();
        let others = acceptors.into_iter().filter(|acceptor| !members.contains(acceptor));
        let member_count = members.len();
        let order: Vec<_> = members.iter().copied().chain(others).collect();
        let all_at_once = tuning.thrifty_ms == 0 || rosters.heir.is_some();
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

    /// Keeps new entries for the spares, with the chosen prefix that is sent with them.
    pub fn defer(&mut self, entries: &[Entry], chosen: Slot) {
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

    /// Whether the spares lack anything.
    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Whether the deferred entries fill a message.
    pub fn is_full(&self, tuning: &Tuning) -> bool {
        self.deferred_bytes >= tuning.thrifty_flush_bytes()
    }

    /// An acceptor has voted on a slot.
    pub fn record_vote(&mut self, from: AcceptorId, slot: Slot) {
        if let Some(lag) = self.lags.get_mut(&from) {
            lag.voted = lag.voted.max(slot);
        }
    }

    /// The connection to an acceptor has come up, or closed.
    pub fn on_link(&mut self, acceptor: AcceptorId, up: bool) {
        if let Some(lag) = self.lags.get_mut(&acceptor) {
            lag.is_disconnected = !up;
        }
    }

    /// Marks the acceptors of the quorum as lagging that a spare has overtaken, although it is sent
    /// each slot later. Rounds miss them if slots are so rare that they catch up in between.
    /// Returns whether there is one.
    pub(crate) fn mark_overtaken(&mut self) -> bool {
        let spares = self.order[self.quorum_size..self.member_count].iter();
        let ahead = spares.filter_map(|spare| Some(self.lags.get(spare)?.voted)).max().unwrap_or_default();
        let mut is_any = false;
        for acceptor in &self.order[..self.quorum_size] {
            if let Some(lag) = self.lags.get_mut(acceptor).filter(|lag| lag.voted < ahead) {
                (lag.expected, is_any) = (lag.expected.max(ahead), true);
            }
        }
        is_any
    }

    /// Returns what to send to the spares. Spares that keep up replace lagging acceptors in the
    /// quorum.
    pub fn take_deferred(&mut self) -> Deferred {
        let spares = self.order[self.quorum_size..].to_vec();
        for index in 0..self.quorum_size {
            let is_lagging = |acceptor: &AcceptorId| self.lags.get(acceptor).is_some_and(Lag::is_lagging);
            let mut candidates = self.quorum_size..self.member_count;
            if is_lagging(&self.order[index])
                && let Some(spare) = candidates.find(|spare| !is_lagging(&self.order[*spare]))
            {
                self.order.swap(index, spare);
                // The replaced acceptor is the last to return to the quorum.
                self.order[spare..self.member_count].rotate_left(1);
            }
        }
        self.deferred_bytes = 0;
        Deferred { spares, entries: std::mem::take(&mut self.deferred), told: self.announced }
    }

    /// `thrifty_ms` have passed since the last round. Once a round trip's time has passed, an
    /// acceptor is lagging if it hasn't voted on what it was sent before.
    pub fn next_round(&mut self, tuning: &Tuning) {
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
