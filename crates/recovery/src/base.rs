//! The choice of the base: the surviving state from which the votes lead furthest. Pure.

use synod_protocol::Slot;

use crate::votes::{AcceptorVotes, choose};

/// What the choice needs to know of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Base {
    pub(crate) slot: Slot,
    /// The last slot that is certain, if no later vote can add to that.
    pub(crate) max_certain: Option<Slot>,
    /// Whether it is known to belong to the old cluster.
    pub(crate) is_identified: bool,
}

impl Base {
    /// The state that learners had at `slot`.
    pub fn exact(slot: Slot) -> Base {
        Base { slot, max_certain: None, is_identified: true }
    }

    /// A state after which no vote is certain: the end of an archive, which lacks the sessions, or
    /// the result of an earlier recovery, which was certain up to `certain`.
    pub fn inexact(slot: Slot, certain: Slot) -> Base {
        Base { slot, max_certain: Some(certain), is_identified: true }
    }
}

/// The index of the best base. It leads furthest with certainty, and then furthest at all.
pub fn choose_base(bases: &[Base], acceptors: &[AcceptorVotes]) -> Option<usize> {
    let rank = |Base { slot, max_certain, is_identified }| {
        let choice = choose(slot, acceptors);
        let last = slot.plus(choice.values.len() as u64);
        (max_certain.unwrap_or(choice.certain), last, max_certain.is_none(), is_identified, slot)
    };
    (0..bases.len()).max_by_key(|index| rank(bases[*index]))
}
