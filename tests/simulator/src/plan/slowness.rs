//! What a seed means for the pace of a run: an election timeout from the whole range that users
//! set, and disks that stay slow (I27). Such runs take long, so only some seeds have them.

use std::fmt;

use synod_protocol::NodeId;
use synod_protocol::transport::timeouts::{RoundTrips, Timeouts};
use synod_protocol::tuning::Tuning;

use super::{Plan, Us, stream};
use crate::random::Random;

/// Plans with disks that stay slow, per thousand.
const SLOW: u64 = 60;
/// Those of them with any election timeout, per thousand.
const ANY_TIMEOUT_IF_SLOW: u64 = 500;
/// The other plans with any election timeout, per thousand.
const ANY_TIMEOUT: u64 = 50;

const SHORTEST_TIMEOUT_MS: u64 = 100;
const LONGEST_TIMEOUT_MS: u64 = 10_000;
const SHORTEST_SYNC_US: Us = 60_000;
const LONGEST_SYNC_US: Us = 2_000_000;

/// Disks that turn slow from one sync to the next, and stay so.
#[derive(Clone, Debug)]
pub(crate) struct SlowDisks {
    /// The acceptors and learners whose disks they are.
    pub(crate) nodes: Vec<NodeId>,
    /// How long each of their syncs takes.
    pub(crate) sync_us: Us,
    /// When they turn slow. If absent, once everything else is checked.
    pub(crate) onset: Option<Us>,
}

impl fmt::Display for SlowDisks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Vec::from_iter(self.nodes.iter().map(NodeId::to_string));
        write!(f, "a sync of {} takes {} ms", names.join(" "), self.sync_us / 1_000)?;
        match self.onset {
            Some(at) => write!(f, " from {} ms on", at / 1_000),
            None => write!(f, " in the end"),
        }
    }
}

pub(super) fn draw(seed: u64, plan: &mut Plan) {
    let random = &mut Random::new(seed, stream::SLOWNESS);
    let is_slow = random.happens(SLOW);
    let has_any_timeout = random.happens(if is_slow { ANY_TIMEOUT_IF_SLOW } else { ANY_TIMEOUT });

    if has_any_timeout || (is_slow && plan.cluster.tuning.election_timeout_ms < SHORTEST_TIMEOUT_MS) {
        set_timeout(plan, random.magnitude(SHORTEST_TIMEOUT_MS, LONGEST_TIMEOUT_MS));
    }
    if is_slow {
        draw_disks(random, plan);
    }
}

fn set_timeout(plan: &mut Plan, timeout_ms: u64) {
    let tuning = &mut plan.cluster.tuning;
    tuning.election_timeout_ms = timeout_ms;
    tuning.times = Timeouts::new(timeout_ms, RoundTrips::default());
    make_room(plan, timeout_ms * 1_000);
}

fn draw_disks(random: &mut Random, plan: &mut Plan) {
    let sync_us = random.magnitude(SHORTEST_SYNC_US, LONGEST_SYNC_US);
    let nodes = draw_nodes(random, plan);
    make_room(plan, 2 * sync_us);
    let amid_faults = random.between(0, plan.faulty_us);
    let onset = *random.pick(&[Some(0), Some(amid_faults), None, None]);
    plan.hosts.slow_disks = Some(SlowDisks { nodes, sync_us, onset });

    // The promise assumes links that work, and room on the disks.
    plan.ending.cut.clear();
    plan.disks.small.clear();

    // Time is allowed for a few syncs in a call. With a tiny journal, the room for one vote takes
    // dozens, and with tiny batches each waiting command takes one.
    let journal = &mut plan.journal;
    journal.block_bytes = journal.block_bytes.min(256);
    journal.segment_bytes = 64 << 10;
    journal.prepare_step_bytes = journal.segment_bytes / 2;
    let Tuning { batch_commands, batch_bytes, window_bytes, .. } = Tuning::default();
    let tuning = &mut plan.cluster.tuning;
    *tuning = Tuning { batch_commands, batch_bytes, window_bytes, ..tuning.clone() };
}

/// One acceptor, most of them, or all. A learner shares the disk of the acceptor with its number.
fn draw_nodes(random: &mut Random, plan: &Plan) -> Vec<NodeId> {
    let mut numbers = Vec::from_iter(plan.cluster.quorums.acceptors().map(|id| id.0));
    random.shuffle(&mut numbers);
    match random.below(3) {
        0 => numbers.truncate(1),
        1 => numbers.truncate(numbers.len() / 2 + 1),
        _ => numbers = plan.cluster.acceptors.keys().map(|id| id.0).collect(),
    }

    let is_slow = |node: &NodeId| match node {
        NodeId::Acceptor(id) => numbers.contains(&id.0),
        NodeId::Learner(id) => numbers.contains(&id.0),
        NodeId::Proposer(_) | NodeId::Client(_) => false,
    };
    plan.nodes().filter(is_slow).collect()
}

/// Lets faults, calls and sessions outlast several waits of this length, with no more calls in all.
fn make_room(plan: &mut Plan, wait_us: Us) {
    let faulty_us = plan.faulty_us + 6 * wait_us;
    plan.workload.think_us = plan.workload.think_us * faulty_us / plan.faulty_us;
    plan.faulty_us = faulty_us;
    plan.workload.deadline_us.1 += 4 * wait_us;
    plan.cluster.tuning.session_ttl_ms += 4 * wait_us / 1_000;
}
