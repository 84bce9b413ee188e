//! Fires: all learners but one lose their disks at once, while that one is away and behind (S8).

use synod_protocol::tuning::Tuning;
use synod_protocol::{LearnerId, NodeId};

use super::Fault;
use crate::plan::{Plan, Us};
use crate::random::Random;

/// Draws fires, for a plan that has its other faults. None if the survivor could be left behind for
/// lack of free space, or be removed, or lose its own disk.
pub(crate) fn draw_fires(random: &mut Random, plan: &Plan) -> Vec<(Us, Fault)> {
    let endangers = |(_, fault): &(Us, Fault)| {
        matches!(fault, Fault::FullDisk { node: NodeId::Acceptor(_), .. } | Fault::ChangeMembers { .. })
    };
    let has_budget =
        plan.disks.small.is_empty() && plan.cluster.tuning.pin_bytes == Tuning::default().pin_bytes;
    if !plan.stores.checkpoints || !has_budget || plan.faults.iter().any(endangers) {
        return Vec::new();
    }
    let learners = || plan.cluster.learners.keys().copied();
    let sound: Vec<LearnerId> = learners().filter(|id| !plan.stores.lossy.contains(id)).collect();
    let (survivor, mut faults) = (*random.pick(&sound), Vec::new());
    for _ in 0..random.between(1, 2) {
        let at = random.between(plan.faulty_us / 3, plan.faulty_us - 1);
        let (down_us, power) = (random.between(1_000, at), random.happens(500));
        let nodes = vec![survivor.into()];
        faults.push((at - down_us, Fault::Crash { nodes, power, down_us, interrupted: None }));
        for learner in learners().filter(|id| *id != survivor) {
            faults.push((at, Fault::WipeDisk { learner, down_us: random.magnitude(1_000, 3_000_000) }));
        }
    }
    faults
}
