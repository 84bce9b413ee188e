//! What a seed means for the last part of a run, in which the processes lie at three sites, and
//! links between those stay cut or choked (I26).

use synod_protocol::tuning::Tuning;

use super::{Plan, stream};
use crate::random::Random;

/// Plans that end so, per thousand of those that can.
const SHARE: u64 = 500;
/// Those with choked links, per thousand of those whose links are quick enough to show that.
const CHOKED: u64 = 450;
/// Those of them that have a backlog, per thousand.
const BACKLOG: u64 = 150;
/// The puts that wait then.
pub(crate) const BACKLOG_VALUES: u64 = 160;
/// Bytes of a value while links are choked.
pub(crate) const BULK_BYTES: u64 = 16 << 10;

/// What stays broken between the sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lasting {
    /// Links are cut, in one direction or both.
    Cuts,
    /// The uplink of one site is choked.
    ChokedSite,
    /// The link between two sites is.
    ChokedLink,
    /// The uplinks of all sites are.
    AllChoked,
    /// The leader's uplink is narrow, and one caller has far more writes waiting than it carries.
    Backlog,
}

pub(super) fn draw(seed: u64, plan: &mut Plan) {
    let random = &mut Random::new(seed, stream::SITES);
    // The promise assumes room on the disks. Slow ones have an ending of their own.
    let has_good_disks = plan.disks.small.is_empty() && plan.hosts.slow_disks.is_none();
    if plan.cluster.proposers.len() < 2 || !has_good_disks || !random.happens(SHARE) {
        return;
    }
    let is_quick = plan.longest_trip_us() < 20_000 && plan.cluster.tuning.election_timeout_ms >= 150;
    let tuning = &mut plan.cluster.tuning;
    if !is_quick || plan.has_users || !random.happens(CHOKED) {
        // Learners that are cut off are soon left behind.
        tuning.pin_bytes = tuning.pin_bytes.min(random.magnitude(2_000, 200_000));
        plan.lasting = Some(Lasting::Cuts);
        return;
    }
    let Tuning { window_bytes, queue_bytes, retained_bytes, .. } = Tuning::default();
    *tuning = Tuning { window_bytes, queue_bytes, retained_bytes, ..tuning.clone() };
    plan.cluster.limits.value_bytes = BULK_BYTES;
    plan.lasting = Some(*random.pick(&[
        Lasting::ChokedSite,
        Lasting::ChokedSite,
        Lasting::ChokedLink,
        Lasting::ChokedLink,
        Lasting::AllChoked,
    ]));
    if random.happens(BACKLOG) {
        plan.lasting = Some(Lasting::Backlog);
        plan.cluster.limits.session_window = BACKLOG_VALUES;
        // What is in flight can't be overtaken.
        (tuning.batch_bytes, tuning.window_bytes) = (BULK_BYTES, 2 * BULK_BYTES);
        // The uplink must be the bottleneck. With room for only a few values, the disk engine
        // would wait for a checkpoint after each slot.
        plan.stores.bounds.most_overlay_bytes = plan.stores.bounds.most_overlay_bytes.max(32 * BULK_BYTES);
    }
    if plan.lasting == Some(Lasting::AllChoked) {
        // A leader stays only if disks answer within an election timeout. In tiny steps, the room
        // for one large value would take hundreds of syncs.
        let least_step_bytes = (BULK_BYTES / 16).next_multiple_of(plan.journal.block_bytes);
        plan.journal.prepare_step_bytes = plan.journal.prepare_step_bytes.max(least_step_bytes);
    }
}
