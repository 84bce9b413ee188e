//! Faults that make a leader hand over, or should.

use synod_protocol::ProposerId;

use super::Fault;
use crate::plan::{Plan, Us};
use crate::random::Random;

/// Why the lead may move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Shift {
    /// The operator asks the leader to hand over to this proposer, or to the best one.
    Move(Option<ProposerId>),
    /// The leader gets SIGTERM.
    Terminate {
        /// Time until it starts again.
        down_us: Us,
    },
    /// The leader runs only a few times in an election timeout.
    Starve {
        /// How long.
        us: Us,
    },
    /// The operator gives a proposer this priority.
    Prioritize(ProposerId, u32),
}

/// Draws the shifts of a run.
pub(crate) fn draw_shifts(random: &mut Random, plan: &Plan) -> Vec<(Us, Fault)> {
    let proposers: Vec<ProposerId> = plan.cluster.proposers.keys().copied().collect();
    let count = if random.happens(400) { random.magnitude(1, 20) } else { 0 };
    let mut draw = || {
        let proposer = *random.pick(&proposers);
        let shift = match random.below(8) {
            0..=3 => Shift::Move(random.happens(500).then_some(proposer)),
            4 | 5 => Shift::Terminate { down_us: random.magnitude(1_000, 1_000_000) },
            6 => Shift::Starve { us: random.between(0, plan.faulty_us) },
            _ => Shift::Prioritize(proposer, random.below(4) as u32),
        };
        (random.between(0, plan.faulty_us), Fault::Shift(shift))
    };
    (0..count).map(|_| draw()).collect()
}
