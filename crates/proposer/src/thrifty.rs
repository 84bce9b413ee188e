//! Thrifty Accepts: new slots go to one Phase-2 quorum at once. The other acceptors, the spares,
//! get them a little later, many in one message.
//!
//! A vote costs an acceptor a wake-up and a synced write, however small the value. A slot is chosen
//! once a quorum has voted on it, so the spares needn't pay for each slot. (The word "thrifty" is
//! from Moraru et al., "There Is More Consensus in Egalitarian Parliaments", 2013.) Every slot
//! still goes to every acceptor, chosen or not. If an acceptor hangs, slots wait for `thrifty_ms`;
//! then a spare takes its place. An acceptor whose connection closes is replaced at once. This
//! decides only when an Accept is sent; no safety rule depends on it. Pure state: what to send
//! comes back as data.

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
    asked_count: usize,
    /// How many acceptors may take a place among those. The others are no members yet.
    member_count: usize,
    /// Each acceptor's progress; empty if there are no spares.
    progress: BTreeMap<AcceptorId, Progress>,
    /// The highest slot opened.
    opened: Slot,
    deferred: Vec<Entry>,
    deferred_bytes: u64,
    /// Rounds since `due` was last updated.
    rounds: u64,
    /// The chosen prefix that was sent with the latest entries.
    told: Slot,
}

/// How an acceptor keeps up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Progress {
    /// The highest slot sent to it two rounds ago: by now it should have voted.
    due: Slot,
    /// The highest slot sent to it before this round.
    sent: Slot,
    /// The highest slot that it has voted on.
    voted: Slot,
    /// Its connection has closed, and isn't up again.
    is_gone: bool,
}

impl Progress {
    fn is_late(&self) -> bool {
        self.is_gone || self.voted < self.due
    }
}

/// Entries for the spares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deferred {
    /// The acceptors to send them to.
    pub spares: Vec<AcceptorId>,
    /// The entries that they lack.
    pub entries: Vec<Entry>,
    /// The chosen prefix that all acceptors know once this is sent.
    pub told: Slot,
}

impl Thrifty {
    /// Nothing sent yet. With an heir, all members are asked at once. `everyone` has members, and
    /// acceptors that may become members.
    pub fn new(
        rosters: &Rosters,
        everyone: impl IntoIterator<Item = AcceptorId>,
        tuning: &Tuning,
    ) -> Thrifty {
        let members = rosters.acceptors();
        let others = everyone.into_iter().filter(|acceptor| !members.contains(acceptor));
        let member_count = members.len();
        let order: Vec<_> = members.iter().copied().chain(others).collect();
        let all_at_once = tuning.thrifty_ms == 0 || rosters.heir.is_some();
        let asked_count = if all_at_once { member_count } else { rosters.now.quorums.phase2() };
        let ranked = order.iter().filter(|_| asked_count < order.len());
        Thrifty {
            progress: ranked.map(|acceptor| (*acceptor, Progress::default())).collect(),
            order,
            asked_count,
            member_count,
            opened: Slot::ZERO,
            deferred: Vec::new(),
            deferred_bytes: 0,
            rounds: 0,
            told: Slot::ZERO,
        }
    }

    /// Notes entries to be sent, and the chosen prefix sent with them. Returns the acceptors to
    /// send them to at once. The entries are kept for the spares.
    pub fn ask(&mut self, entries: &[Entry], told: Slot) -> Vec<AcceptorId> {
        let (asked, spares) = self.order.split_at(self.asked_count);
        if !spares.is_empty() {
            self.told = told;
            self.opened = entries.last().map_or(self.opened, |entry| entry.slot);
            self.deferred.extend_from_slice(entries);
            self.deferred_bytes += entries.iter().map(|entry| entry.value.len() as u64).sum::<u64>();
        }
        asked.to_vec()
    }

    /// Whether the spares lack anything.
    pub fn is_behind(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Whether the kept entries fill a message.
    pub fn is_full(&self, tuning: &Tuning) -> bool {
        self.deferred_bytes >= tuning.late_bytes()
    }

    /// An acceptor has voted on a slot.
    pub fn note_vote(&mut self, from: AcceptorId, slot: Slot) {
        if let Some(progress) = self.progress.get_mut(&from) {
            progress.voted = progress.voted.max(slot);
        }
    }

    /// The connection to an acceptor has come up, or closed.
    pub fn note_link(&mut self, acceptor: AcceptorId, up: bool) {
        if let Some(progress) = self.progress.get_mut(&acceptor) {
            progress.is_gone = !up;
        }
    }

    /// Returns what to send to the spares. Spares that keep up take the places of acceptors that
    /// don't.
    pub fn take(&mut self) -> Deferred {
        let spares = self.order[self.asked_count..].to_vec();
        for place in 0..self.asked_count {
            let is_late = |acceptor: &AcceptorId| self.progress.get(acceptor).is_some_and(Progress::is_late);
            let mut places = self.asked_count..self.member_count;
            if is_late(&self.order[place])
                && let Some(spare) = places.find(|spare| !is_late(&self.order[*spare]))
            {
                self.order.swap(place, spare);
                // The acceptor that lost its place is the last to get one back.
                self.order[spare..self.member_count].rotate_left(1);
            }
        }
        self.deferred_bytes = 0;
        Deferred { spares, entries: std::mem::take(&mut self.deferred), told: self.told }
    }

    /// `thrifty_ms` have passed since the last round. Once a round trip's time has passed, an
    /// acceptor is late if it hasn't voted on what it was sent before.
    pub fn next_round(&mut self, tuning: &Tuning) {
        self.rounds += 1;
        if self.rounds * tuning.thrifty_ms <= tuning.times.round_trip_ms {
            return;
        }
        self.rounds = 0;
        for progress in self.progress.values_mut() {
            (progress.due, progress.sent) = (progress.sent, self.opened);
        }
    }
}
