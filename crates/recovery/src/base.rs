//! Chooses the base of a recovery: the surviving state from which the acceptors' votes reach the
//! highest slot. This module does no I/O.

use synod_protocol::Slot;

use crate::votes::{AcceptorVotes, choose};

/// The properties of a surviving state that determine its rank as a base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Base {
    /// The last slot that the state has applied.
    pub(crate) slot: Slot,
    /// For an inexact state, the last slot that is certain. Later votes can't extend it. `None` for
    /// an exact state.
    pub(crate) max_certain: Option<Slot>,
    /// Whether the state is known to belong to the old cluster.
    pub(crate) is_identified: bool,
}

impl Base {
    /// An exact state: the state that the learners had after applying `slot`.
    pub fn exact(slot: Slot) -> Base {
        Base { slot, max_certain: None, is_identified: true }
    }

    /// A state at `slot` that is certain only up to `certain`, and after which no vote is certain.
    /// This is either the end of an archive, which lacks the sessions, or the result of an earlier
    /// recovery.
    pub fn inexact(slot: Slot, certain: Slot) -> Base {
        Base { slot, max_certain: Some(certain), is_identified: true }
    }
}

/// Returns the index of the best base, or `None` if `bases` is empty.
///
/// The best base gives the highest certain slot. Ties are broken by the highest slot that the votes
/// reach at all, and then in favour of an exact state, a state of a known cluster, and a newer
/// state.
pub fn choose_base(bases: &[Base], acceptors: &[AcceptorVotes]) -> Option<usize> {
    let rank = |Base { slot, max_certain, is_identified }| {
        let choice = choose(slot, acceptors);
        let last = slot.plus(choice.values.len() as u64);
        (max_certain.unwrap_or(choice.certain), last, max_certain.is_none(), is_identified, slot)
    };
    (0..bases.len()).max_by_key(|index| rank(bases[*index]))
}
