//! Where to fetch missing slots: from acceptors and peers in turn, one Fetch at a time.
//!
//! Each learner starts with another source. If a source has nothing or doesn't answer in time, the
//! next one is asked. Absent on purpose: checks of the answers (the log makes them).

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::message::{Fetch, ToAcceptor, ToLearner};
use synod_protocol::role::Delay;
use synod_protocol::{LearnerId, NodeId, Rosters, Slot, SlotRange};
use synod_store::Storage;
use tracing::debug;

use crate::state::State;
use crate::{Config, Out, Timer};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct CatchUp {
    /// Acceptors, then peers.
    ring: Vec<NodeId>,
    /// The place in the ring of the source to ask next.
    at: usize,
    /// The source asked last, and the first slot asked for. Absent once it answers or the timer
    /// fires.
    asked: Option<(NodeId, Slot)>,
    /// The first missing slot when the timer was set. Absent while the timer isn't set.
    watched: Option<Slot>,
    /// Sources without the next slot, and the first slot that each of them keeps; zero if it didn't
    /// answer.
    lacking: BTreeMap<NodeId, Slot>,
}

impl CatchUp {
    /// These are the members from here on.
    pub(crate) fn regroup(&mut self, own: LearnerId, rosters: &Rosters) {
        let now = &rosters.now;
        let peers = now.learners().filter(|peer| *peer != own).map(NodeId::from);
        self.ring = now.quorums.acceptors().map(NodeId::from).chain(peers).collect();
        self.at = usize::from(own.0) % self.ring.len().max(1);
        self.lacking.clear();
    }

    /// `next` is missing: sets the timer, if it isn't set.
    pub(crate) fn watch(&mut self, next: Slot, config: &Config, effects: &mut Out) {
        if self.watched.is_none() {
            self.set_timer(next, config, effects);
        }
    }

    fn set_timer(&mut self, next: Slot, config: &Config, effects: &mut Out) {
        self.watched = Some(next);
        effects.set_timer(Timer::CatchUp, Delay::exactly(config.tuning.times.catch_up_ms));
    }

    /// Asks a connected source for the slots of `gap`.
    pub(crate) fn fetch<S: Storage>(&mut self, gap: SlotRange, state: &State<S>, effects: &mut Out) {
        let Some(source) = self.ask(gap.first, &state.linked) else { return };
        debug!(%source, slots = %gap, "fetches what it missed");
        let fetch = Fetch { first: gap.first, last: gap.last };
        match source {
            NodeId::Acceptor(acceptor) => effects.send(acceptor, ToAcceptor::Fetch(fetch)),
            NodeId::Learner(peer) => effects.send(peer, ToLearner::Fetch(fetch)),
            NodeId::Proposer(_) | NodeId::Client(_) => unreachable!("the ring holds acceptors and learners"),
        }
        self.set_timer(gap.first, &state.config, effects);
    }

    /// `source` doesn't have `next`, and keeps the slots from `floor` on. If no connected source
    /// has `next` any more, returns the lowest floor above it.
    pub(crate) fn note_lacking(
        &mut self,
        source: NodeId,
        floor: Slot,
        next: Slot,
        linked: &BTreeSet<NodeId>,
    ) -> Option<Slot> {
        // Until an acceptor tells a floor above it, the slot may only be late. A peer keeps only a
        // short tail, while acceptors that are slow or not connected yet may have everything.
        let is_dropped = floor > next && matches!(source, NodeId::Acceptor(_));
        if !is_dropped && self.lacking.is_empty() {
            return None;
        }
        self.lacking.insert(source, floor);
        let mut sources = self.ring.iter().filter(|source| linked.contains(*source));
        let all = sources.all(|source| self.lacking.contains_key(source));
        self.lacking.values().copied().filter(|floor| all && *floor > next).min()
    }

    /// The next slot was learned, so another one is next.
    pub(crate) fn note_learned(&mut self) {
        self.lacking.clear();
    }

    /// The timer has fired. Returns whether to ask again: a Fetch wasn't answered, or nothing was
    /// applied since the timer was set.
    pub(crate) fn is_stuck(&mut self, next: Slot) -> bool {
        let watched = self.watched.take();
        if let Some((silent, _)) = self.asked.take() {
            // While others say that they have dropped the slot, don't wait for this one for ever:
            // an acceptor with a new disk is connected, but answers nothing.
            if !self.lacking.is_empty() {
                self.lacking.insert(silent, Slot::ZERO);
            }
            self.turn();
            return true;
        }
        watched == Some(next)
    }

    /// The source to ask for slots from `next` on: the next connected one in the ring.
    fn ask(&mut self, next: Slot, linked: &BTreeSet<NodeId>) -> Option<NodeId> {
        let length = self.ring.len();
        self.at =
            (self.at..self.at + length).map(|at| at % length).find(|at| linked.contains(&self.ring[*at]))?;
        self.asked = Some((self.ring[self.at], next));
        self.asked.map(|(source, _)| source)
    }

    /// A source has answered. False if this isn't the awaited answer.
    pub(crate) fn answered(&mut self, from: NodeId, first: Slot) -> bool {
        let awaited = self.asked == Some((from, first));
        if awaited {
            self.asked = None;
        }
        awaited
    }

    /// Leaves the present source for the next.
    pub(crate) fn turn(&mut self) {
        self.at = (self.at + 1) % self.ring.len().max(1);
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::AcceptorId;

    use super::*;
    use crate::tests::roster;

    const NEXT: Slot = Slot(4);

    fn catch_up() -> (CatchUp, [NodeId; 2]) {
        let mut catch_up = CatchUp::default();
        catch_up.regroup(LearnerId(1), &Rosters::formed(roster()));
        (catch_up, [AcceptorId(1).into(), AcceptorId(2).into()])
    }

    #[test]
    fn a_slot_is_gone_only_when_every_connected_source_lacks_it() {
        let (mut catch_up, sources @ [a1, a2]) = catch_up();
        let linked = sources.into();
        assert_eq!(catch_up.note_lacking(a1, Slot(9), NEXT, &linked), None, "a2 may have it");
        assert_eq!(catch_up.note_lacking(a2, Slot(7), NEXT, &linked), Some(Slot(7)));
        catch_up.note_learned();
        assert_eq!(catch_up.note_lacking(a2, Slot(7), NEXT, &linked), None, "a1 may have the one after it");
    }

    #[test]
    fn a_peers_short_tail_and_slow_acceptors_begin_no_transfer() {
        let ((mut catch_up, [a1, a2]), peer) = (catch_up(), LearnerId(2).into());
        assert_eq!(catch_up.note_lacking(peer, Slot(9), NEXT, &[peer].into()), None, "just started");
        let linked = [a1, a2, peer].into();
        for _ in 0..6 {
            assert!(catch_up.ask(NEXT, &linked).is_some() && catch_up.is_stuck(NEXT));
            assert_eq!(catch_up.note_lacking(peer, Slot(9), NEXT, &linked), None);
        }
    }

    #[test]
    fn a_source_that_never_answers_holds_nobody_up() {
        let (mut catch_up, sources @ [a1, a2]) = catch_up();
        let linked = sources.into();
        let ignored = |catch_up: &mut CatchUp| {
            catch_up.at = 1;
            assert_eq!(catch_up.ask(NEXT, &linked), Some(a2));
            assert!(catch_up.is_stuck(NEXT), "the timer has fired");
        };
        ignored(&mut catch_up);
        assert_eq!(
            catch_up.note_lacking(a1, Slot(9), NEXT, &linked),
            None,
            "nobody had dropped it when a2 was asked"
        );
        ignored(&mut catch_up);
        assert_eq!(catch_up.note_lacking(a1, Slot(9), NEXT, &linked), Some(Slot(9)));
    }
}
