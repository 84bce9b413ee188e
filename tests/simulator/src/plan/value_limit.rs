//! Some clusters that reach the newest version are formed with a low limit of values, which their
//! clients raise among the faults.

use super::{BULK_BYTES, Plan, stream};
use crate::random::Random;

/// Such plans, per thousand of those that can be.
const SHARE: u64 = 200;
/// Their first limit. Every value fits that isn't padded.
const FORMED_BYTES: u64 = 40;
/// The highest limit that they reach. The smallest queues hold such a value.
pub(crate) const RAISED_BYTES: u64 = 160;

pub(super) fn draw(seed: u64, plan: &mut Plan) {
    let can_raise = plan.upgrade_us().is_some() && plan.cluster.limits.value_bytes != BULK_BYTES;
    if can_raise && Random::new(seed, stream::VALUE_LIMIT).happens(SHARE) {
        plan.cluster.limits.value_bytes = FORMED_BYTES;
    }
}
