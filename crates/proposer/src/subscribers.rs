//! Which learners have subscribed, and what each of them is streamed.
//!
//! A learner that clients wait for is streamed every value at once. A learner that nobody waits for
//! gets many values in one message, some milliseconds late: a message costs both sides the same,
//! however much it holds. A learner that is far behind gets no values: it would have to drop them,
//! and fetch them again after the older ones. Every heartbeat brings it the chosen prefix, and the
//! number of bytes withheld from it, so that it knows how quickly the log grows. A learner's report
//! of what it has synced ([`crate::LearnerReports`]) counts in all three modes.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::message::StreamMode;
use synod_protocol::{Handicap, LearnerId, Roster, Rosters};

/// What a learner is streamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Mode {
    AtOnce,
    Late,
    /// Nothing. Counts the bytes chosen since the learner asked for no values.
    Withheld(u64),
}

/// The subscribed learners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Subscribers {
    learners: BTreeMap<LearnerId, Mode>,
    /// The subscribed learners that can take no more commands.
    full: BTreeSet<LearnerId>,
    /// The learners that have reported a handicap.
    handicaps: BTreeMap<LearnerId, Handicap>,
    /// The learners to or from which a transfer is under way.
    transfers: BTreeSet<LearnerId>,
}

impl Subscribers {
    /// `learner` subscribes, or changes what it wants. True if it wasn't subscribed.
    pub fn subscribe(&mut self, learner: LearnerId, wants: StreamMode) -> bool {
        let mode = match wants {
            StreamMode::AtOnce => Mode::AtOnce,
            StreamMode::Late => Mode::Late,
            StreamMode::Nothing => Mode::Withheld(self.withheld_bytes(learner)),
        };
        self.learners.insert(learner, mode).is_none()
    }

    /// The learner's connection has closed.
    pub fn remove(&mut self, learner: LearnerId) {
        self.learners.remove(&learner);
        self.full.remove(&learner);
        self.handicaps.remove(&learner);
    }

    pub(crate) fn set_handicap(&mut self, learner: LearnerId, handicap: Handicap) {
        self.handicaps.insert(learner, handicap);
    }

    /// For each subscribed learner of `roster`, the handicap of a leader that had only this one.
    /// Observers don't count.
    pub(crate) fn handicaps(&self, roster: &Roster) -> impl Iterator<Item = Handicap> {
        self.all().filter(|learner| roster.contains(*learner)).map(|learner| {
            let least = if self.full.contains(&learner) { Handicap::LearnerBehind } else { Handicap::None };
            self.handicaps.get(&learner).map_or(least, |reported| least.max(*reported))
        })
    }

    /// The handicap that the best of them leaves.
    pub(crate) fn handicap(&self, roster: &Roster) -> Handicap {
        self.handicaps(roster).min().unwrap_or(Handicap::NoLearner)
    }

    pub(crate) fn set_full(&mut self, learner: LearnerId, is_full: bool) {
        match is_full {
            true => self.full.insert(learner),
            false => self.full.remove(&learner),
        };
    }

    pub(crate) fn on_transfer(&mut self, learner: LearnerId, is_under_way: bool) {
        match is_under_way {
            true => self.transfers.insert(learner),
            false => self.transfers.remove(&learner),
        };
    }

    pub(crate) fn has_transfer(&self, learner: LearnerId) -> bool {
        self.transfers.contains(&learner)
    }

    /// Whether some learner is full, and no subscribed member can take more commands.
    pub(crate) fn are_full(&self, rosters: &Rosters) -> bool {
        !self.full.is_empty() && self.all().all(|id| self.full.contains(&id) || !rosters.now.contains(id))
    }

    /// Whether `learner` is subscribed.
    pub fn has(&self, learner: LearnerId) -> bool {
        self.learners.contains_key(&learner)
    }

    /// All subscribed learners.
    pub fn all(&self) -> impl Iterator<Item = LearnerId> {
        self.learners.keys().copied()
    }

    /// Learners that are streamed values at once.
    pub fn at_once(&self) -> impl Iterator<Item = LearnerId> {
        self.with_mode(Mode::AtOnce)
    }

    /// Learners that are streamed values late.
    pub fn late(&self) -> impl Iterator<Item = LearnerId> {
        self.with_mode(Mode::Late)
    }

    fn with_mode(&self, wanted: Mode) -> impl Iterator<Item = LearnerId> {
        self.learners.iter().filter(move |(_, mode)| **mode == wanted).map(|(learner, _)| *learner)
    }

    /// Counts `bytes` of newly chosen values for the learners that are streamed nothing.
    pub(crate) fn withhold(&mut self, bytes: u64) {
        for mode in self.learners.values_mut() {
            if let Mode::Withheld(withheld) = mode {
                *withheld += bytes;
            }
        }
    }

    /// Bytes withheld from `learner` since it asked for no values.
    pub fn withheld_bytes(&self, learner: LearnerId) -> u64 {
        match self.learners.get(&learner) {
            Some(Mode::Withheld(withheld)) => *withheld,
            Some(Mode::AtOnce | Mode::Late) | None => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withheld_bytes_are_counted_for_a_learner_that_is_far_behind() {
        let (near, far) = (LearnerId(1), LearnerId(2));
        let mut subscribers = Subscribers::default();
        assert!(
            subscribers.subscribe(near, StreamMode::AtOnce)
                && subscribers.subscribe(far, StreamMode::Nothing)
        );
        subscribers.withhold(7);
        assert!(!subscribers.subscribe(far, StreamMode::Nothing), "again");
        subscribers.withhold(5);
        assert_eq!((subscribers.withheld_bytes(near), subscribers.withheld_bytes(far)), (0, 12));
        assert_eq!((subscribers.at_once().collect(), subscribers.all().count()), (vec![near], 2));
        subscribers.subscribe(far, StreamMode::Late);
        assert_eq!((subscribers.late().collect(), subscribers.withheld_bytes(far)), (vec![far], 0));
        subscribers.subscribe(far, StreamMode::Nothing);
        assert_eq!(subscribers.withheld_bytes(far), 0, "counted anew");
        subscribers.remove(far);
        assert!(subscribers.subscribe(far, StreamMode::Nothing));
    }
}
