//! Chooses the *base* of a disaster recovery: the surviving state to which the acceptors' votes are
//! applied. The best base is the one that, together with the votes, reaches the highest slot. This
//! module does no I/O.
//!
//! A slot is *certain* if the result is known to match the old cluster up to that slot. A state is
//! *exact* if the old cluster's learners had precisely that state. Applying votes to an inexact
//! state never makes further slots certain.

use synod_protocol::Slot;

use crate::recovery::votes::{AcceptorVotes, choose};

/// The properties of a surviving state that determine its rank as a base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Base {
    /// The last slot that the state has applied.
    pub(crate) slot: Slot,
    /// For an inexact state, the last slot that is certain, regardless of the votes. `None` for an
    /// exact state.
    pub(crate) max_certain: Option<Slot>,
    /// Whether the state is known to belong to the old cluster.
    pub(crate) is_identified: bool,
}

impl Base {
    /// An exact state: the state that the learners had after applying `slot`.
    pub fn exact(slot: Slot) -> Base {
        Base { slot, max_certain: None, is_identified: true }
    }

    /// An inexact state at `slot`, which is certain only up to the slot `certain`. One example is
    /// the state at the end of an archive, which lacks the client sessions. Another is the result
    /// of an earlier recovery.
    pub fn inexact(slot: Slot, certain: Slot) -> Base {
        Base { slot, max_certain: Some(certain), is_identified: true }
    }
}

/// Returns the index of the best base, or `None` if `bases` is empty.
///
/// These criteria decide, in this order:
///
/// - The highest certain slot after the votes are applied.
/// - The highest slot after the votes are applied, whether or not it is certain.
/// - An exact state is better than an inexact one.
/// - A state that is known to belong to the old cluster is better than one that isn't.
/// - The highest slot of the state itself.
pub fn choose_base(bases: &[Base], acceptors: &[AcceptorVotes]) -> Option<usize> {
    let rank = |Base { slot, max_certain, is_identified }| {
        let choice = choose(slot, acceptors);
        let last = slot.plus(choice.values.len() as u64);
        (max_certain.unwrap_or(choice.certain), last, max_certain.is_none(), is_identified, slot)
    };
    (0..bases.len()).max_by_key(|index| rank(bases[*index]))
}
