//! What a seed means for the learners' stores: whether learners write checkpoints, so that floors
//! rise, and which disks may be lost.
//!
//! In plans without checkpoints, acceptors keep every slot, and any learner may be lost at the end.
//! With checkpoints, acceptors may drop slots that f_l + 1 learners have synced. So at most f_l
//! learners may be dead at the end, or lose their disk at any time (S8). Fires take more.

use synod_engine::Options;
use synod_protocol::LearnerId;
use synod_protocol::NodeId;
use synod_protocol::cluster::Cluster;
use synod_protocol::tuning::SLOT_BYTES;

use super::{Plan, Us};
use crate::random::Random;
use crate::surroundings::address_of;

/// Plans in which a learner has the disk engine, per thousand of those with checkpoints. With
/// small caps, they are twice as many.
const ON_DISK: u64 = 50;

/// How learners keep what they have applied.
#[derive(Clone, Debug)]
pub struct Stores {
    /// Whether they make checkpoints.
    pub checkpoints: bool,
    /// Bytes of a chunk of a checkpoint file.
    pub chunk_bytes: u64,
    /// Shortest and longest pause between two steps of a checkpoint, besides the disk's time.
    pub step_us: (Us, Us),
    /// Learners whose disks may be lost. Together with those dead at the end, at most f_l.
    pub lossy: Vec<LearnerId>,
    /// The learner whose keys lie on disk, if there is one. Its files are real ones: power losses,
    /// full disks and flipped bits pass it by.
    pub on_disk: Option<LearnerId>,
    /// The disk engine's memory limits.
    pub bounds: Options,
}

impl Stores {
    pub(super) fn none() -> Stores {
        Stores {
            checkpoints: false,
            chunk_bytes: 4 << 10,
            step_us: (0, 0),
            lossy: Vec::new(),
            on_disk: None,
            bounds: Options::default(),
        }
    }
}

/// How many learners' disks may be lost while acceptors' disks are lost too (S8).
pub(crate) fn spare_learners(cluster: &Cluster) -> usize {
    (cluster.learners.len() - 1) / 2
}

pub(super) fn draw(random: &mut Random, plan: &mut Plan) {
    if !random.happens(600) {
        return;
    }
    plan.stores = Stores {
        checkpoints: true,
        chunk_bytes: random.magnitude(100, 20_000),
        step_us: (0, random.magnitude(100, 300_000)),
        ..Stores::none()
    };
    let learners = match random.below(10) {
        0..4 => plan.cluster.learners.len() as u16,
        4..9 => 3,
        _ => 5,
    };
    let listed = |id| (LearnerId(id), address_of(LearnerId(id), 0));
    plan.cluster.learners = (1..=learners).map(listed).collect();
    if random.happens(400) {
        plan.cluster.observers = [listed(learners + 1)].into();
    }
    let tuning = &mut plan.cluster.tuning;
    tuning.checkpoint_bytes = SLOT_BYTES * random.magnitude(4, 200);
    tuning.learner_tail_bytes = random.magnitude(500, 20_000);
    tuning.snapshot_keep_ms = random.between(200, 3_000);
    // Chunks come with pauses, but all of them have come long before a run ends.
    tuning.join_bytes_per_s = tuning.snapshot_keep_ms * 200;
    if random.happens(400) {
        tuning.chunk_bytes = random.between(64, 300);
    }
    if random.happens(300) {
        tuning.pin_bytes = random.magnitude(2_000, 1_000_000);
    }
    if random.happens(500) {
        plan.journal.segment_bytes = (plan.journal.block_bytes * 16).max(8 << 10);
    }
    draw_lossy(random, plan);
    draw_small_disks(random, plan);
    draw_on_disk(random, plan);
}

/// Gives acceptors disks that are full long before learners write a checkpoint by themselves.
fn draw_small_disks(random: &mut Random, plan: &mut Plan) {
    if !random.happens(400) {
        return;
    }
    // The shortest segments that an acceptor accepts, with blocks that fill them quickly.
    (plan.journal.block_bytes, plan.journal.segment_bytes) = (64, 256 * 64);
    plan.cluster.tuning.checkpoint_bytes = 10_000 * SLOT_BYTES;
    let min_bytes = 8 * plan.journal.segment_bytes;
    let alike = random.happens(700).then(|| random.magnitude(min_bytes, 4 * min_bytes));
    for acceptor in plan.cluster.quorums.acceptors() {
        let bytes = alike.unwrap_or_else(|| random.magnitude(min_bytes, 4 * min_bytes));
        plan.disks.small.insert(acceptor.into(), bytes);
    }
}

/// Seldom gives a learner the disk engine: its syncs are real, and take longer than all the rest.
fn draw_on_disk(random: &mut Random, plan: &mut Plan) {
    if !random.happens(if plan.caps.is_some() { 2 * ON_DISK } else { ON_DISK }) {
        return;
    }
    let all: Vec<LearnerId> =
        plan.cluster.learners.keys().chain(plan.cluster.observers.keys()).copied().collect();
    plan.stores.on_disk = Some(*random.pick(&all));
    plan.stores.bounds = Options {
        cache_bytes: 1 << 20,
        spill_bytes: random.magnitude(100, 10_000),
        most_overlay_bytes: random.magnitude(10_000, 100_000),
    };
}

/// Draws which learners may lose their disks, within what S8 covers.
fn draw_lossy(random: &mut Random, plan: &mut Plan) {
    let spare = spare_learners(&plan.cluster);
    let mut dead = Vec::new();
    plan.ending.dead.retain(|node| {
        let NodeId::Learner(id) = node else { return true };
        if dead.len() < spare {
            dead.push(*id);
        }
        dead.contains(id)
    });
    let mut others: Vec<LearnerId> =
        plan.cluster.learners.keys().copied().filter(|id| !dead.contains(id)).collect();
    random.shuffle(&mut others);
    others.truncate(spare - dead.len());
    plan.stores.lossy = dead.into_iter().chain(others).collect();
}
