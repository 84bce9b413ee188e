//! Which processes share a host, and how far apart hosts are. A message and its answer take from a
//! tenth of a millisecond to more than a second.

use super::{CLIENT_POSITIONS, Plan, SlowDisks, Us};
use crate::random::Random;

/// Plans whose hosts may be far apart, per thousand.
const FAR: u64 = 250;
/// Shortest round trip between two hosts, without jitter.
const SHORTEST_US: Us = 100;
/// Longest round trip between near hosts.
const NEAR_US: Us = 5_000;
/// Longest round trip of all.
const LONGEST_US: Us = 1_000_000;

/// Plans whose links are narrow during the faults, per thousand.
const NARROW: u64 = 150;

/// The capacity of each direction of every connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bandwidth {
    pub(crate) bytes_per_s: u64,
    /// A message that would wait longer than this in the queue is dropped.
    pub(crate) queue_us: Us,
    /// Whether the links stay narrow after the faults.
    pub(crate) is_lasting: bool,
}

impl Bandwidth {
    /// Links that carry this many bytes in a second for the whole run, and queue a minute's worth.
    pub fn lasting(bytes_per_s: u64) -> Bandwidth {
        Bandwidth { bytes_per_s, queue_us: 60_000_000, is_lasting: true }
    }

    /// Values are tiny in most runs, so links must be very narrow to be the bottleneck.
    fn draw(random: &mut Random) -> Bandwidth {
        let (bytes_per_s, queue_us) = (random.magnitude(5_000, 250_000), random.magnitude(20_000, 1_000_000));
        Bandwidth { bytes_per_s, queue_us, is_lasting: false }
    }
}

/// The one-way delay of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Way {
    /// The minimum, without jitter.
    pub least_us: Us,
    /// The maximum, with jitter.
    pub most_us: Us,
}

/// Hosts with their processes, and the delays between them.
#[derive(Clone, Debug)]
pub struct Hosts {
    /// The host of each process, by node index. There are more entries than processes.
    of: Vec<usize>,
    /// The delays between two hosts, with the higher host first.
    ways: Vec<Vec<Way>>,
    /// Longest time that a busy host keeps a process from running.
    pub load_us: Us,
    /// Absent if a message takes no time beside its delay.
    pub bandwidth: Option<Bandwidth>,
    /// The disks that turn slow for good.
    pub(crate) slow_disks: Option<SlowDisks>,
}

impl Hosts {
    pub(super) fn draw(random: &mut Random) -> Hosts {
        let longest_us = match random.happens(FAR) {
            true => random.magnitude(NEAR_US, LONGEST_US),
            false => random.magnitude(SHORTEST_US, NEAR_US),
        };
        let mut way = |one: usize, other: usize| {
            let round_trip_us = if one == other { 40 } else { random.magnitude(SHORTEST_US, longest_us) };
            let jitter_us = random.magnitude(10, 3_000.max(round_trip_us / 4));
            Way { least_us: round_trip_us / 2, most_us: round_trip_us / 2 + jitter_us }
        };
        let count = 12;
        let ways = (0..count).map(|one| (0..=one).map(|other| way(one, other)).collect()).collect();
        let used = 1 + random.below(count);
        let load_us = if random.happens(300) { random.magnitude(100, 10_000) } else { 0 };
        let of = (0..CLIENT_POSITIONS).map(|_| random.below(used)).collect();
        let bandwidth = random.happens(NARROW).then(|| Bandwidth::draw(random));
        Hosts { of, ways, load_us, bandwidth, slow_disks: None }
    }

    /// The delay between two processes, by their node indexes.
    pub fn way(&self, one: usize, other: usize) -> Way {
        let (one, other) = (self.of[one], self.of[other]);
        self.ways[one.max(other)][one.min(other)]
    }

    /// The longest round trip between the first `processes` processes, with jitter.
    pub fn longest_us(&self, processes: usize) -> Us {
        let pairs = (0..processes).flat_map(|one| (0..one).map(move |other| (one, other)));
        pairs.map(|(one, other)| 2 * self.way(one, other).most_us).max().unwrap_or_default()
    }
}

/// Lengthens everything that must outlast a few round trips.
pub(super) fn stretch(plan: &mut Plan) {
    let trip_us = plan.longest_trip_us();
    let tuning = &mut plan.cluster.tuning;
    // A longer delay would be a fault: elections would be the right reaction.
    plan.hosts.load_us = plan.hosts.load_us.min(tuning.election_timeout_ms * 1000 / 20);
    // Phase 1 asks for one chunk after the other, and so does a learner that must keep up with what
    // is chosen meanwhile.
    tuning.chunk_bytes = tuning.chunk_bytes.max(trip_us / 50);
    tuning.session_ttl_ms += 10 * trip_us / 1000;
    // A hello with a call back takes four round trips.
    tuning.hello_timeout_ms = tuning.hello_timeout_ms.max(6 * trip_us / 1000);
    tuning.snapshot_keep_ms += 4 * trip_us / 1000;
    let (min, max) = &mut plan.workload.deadline_us;
    (*min, *max) = (*min + 4 * trip_us, *max + 10 * trip_us);
    plan.faulty_us += 10 * trip_us;
}
