//! Where there is a user, quanta and quotas are small enough to bind. Operators also limit all
//! bytes then.

use super::Plan;
use crate::random::Random;

const STREAM: u64 = 45;

pub(super) fn draw(seed: u64, plan: &mut Plan) {
    let (random, tuning) = (&mut Random::new(seed, STREAM), &mut plan.cluster.tuning);
    if plan.has_users && random.happens(700) {
        tuning.batch_bytes = random.magnitude(128, 1_000);
        tuning.held_bytes = random.between(550, 1_600);
        tuning.peer_queue_bytes = random.magnitude(500, 1_000_000);
    }
}
