//! When a learner moves from the memory engine to the disk engine. Nothing here does I/O.
//!
//! Two measures count. The size of the state is about the same at all learners, so thresholds that
//! differ by rank spread their moves without a protocol. What the process really uses also shows
//! buffers, stacks, the allocator's waste, and the old values that snapshots keep.

use synod_protocol::ClusterVersion;

/// Where a learner keeps its keys.
#[allow(missing_docs, reason = "comments on the variants would appear in --help")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Engine {
    Auto,
    Memory,
    Disk,
}

/// A percentage of the memory: `first` for the first learner, and up to `spread` less for others.
#[derive(Clone, Copy)]
struct Threshold {
    first: u64,
    spread: u64,
}

/// A state below this stays, whatever else fills the memory: the disk engine would take no less.
const WORTH_MOVING: Threshold = Threshold { first: 10, spread: 0 };
/// A state of this size moves. A checkpoint under overwrites may double it.
const LARGE_STATE: Threshold = Threshold { first: 45, spread: 21 };
/// So does a smaller one, if the process needs this much.
const HIGH_USE: Threshold = Threshold { first: 70, spread: 15 };
/// From here on, there is no room to convert beside the running learner.
const TIGHT_USE: Threshold = Threshold { first: 82, spread: 6 };
/// From here on, the learner can't go on in memory.
const FINAL_USE: Threshold = Threshold { first: 90, spread: 9 };
/// The part of the free memory that checkpoints may fill at a start, in percent.
const LOADED_PERCENT: u64 = 85;

/// Bytes that a key may need all of a sudden: a hash table doubles, and a checkpoint lists the
/// changed keys.
const BURST_BYTES_PER_KEY: u64 = 64;

/// What a learner with the memory engine knows of itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    /// What its operator has asked for.
    pub(super) engine: Engine,
    pub(super) version: Option<ClusterVersion>,
    /// The number of members' learners with a lower id, and of all but this one.
    pub(super) rank: u64,
    pub(super) peers: u64,
    pub(super) limit_bytes: u64,
    /// What the whole process uses; 0 if that is unknown.
    pub(super) used_bytes: u64,
    /// The memory of its keys, leases and sessions, and of what has arrived of a peer's snapshot.
    pub(super) state_bytes: u64,
    pub(super) fetched_bytes: u64,
    /// The number of keys in both.
    pub(super) keys: u64,
    /// False if the disk lacks room, or a conversion has just failed.
    pub(super) can_convert: bool,
}

/// What it is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Stay,
    /// It should move, and doesn't.
    Warn(Obstacle),
    /// It converts a checkpoint, and serves meanwhile.
    Move,
    /// It gives up its state in memory first, and serves again after the conversion.
    MoveAtOnce,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    NamedEngine,
    Disk,
    /// The earlier release, to which the cluster may still go back, wouldn't start as before.
    WayBack,
}

pub(super) fn choose(facts: Facts) -> Choice {
    let reaches = |bytes: u64, Threshold { first, spread }| {
        let per_mille = 10 * first - 10 * spread * facts.rank / (facts.peers + 1);
        bytes >= facts.limit_bytes / 1_000 * per_mille
    };

    // A snapshot replaces the state, so both take memory only for a while.
    let lasting_bytes = facts.state_bytes.max(facts.fetched_bytes);
    let present_bytes = facts.state_bytes + facts.fetched_bytes;
    let needed_bytes = facts.used_bytes.max(present_bytes) + facts.keys * BURST_BYTES_PER_KEY;

    let is_due = reaches(lasting_bytes, LARGE_STATE) || reaches(needed_bytes, HIGH_USE);
    if !is_due || !reaches(present_bytes, WORTH_MOVING) {
        return Choice::Stay;
    }

    if facts.engine == Engine::Memory {
        return Choice::Warn(Obstacle::NamedEngine);
    }
    if !facts.can_convert {
        return Choice::Warn(Obstacle::Disk);
    }
    if facts.version < Some(ClusterVersion::V6) && !reaches(needed_bytes, FINAL_USE) {
        return Choice::Warn(Obstacle::WayBack);
    }

    // A learner that fetches a snapshot is of no use to clients, and must fetch it anew.
    if facts.fetched_bytes > 0 || reaches(needed_bytes, TIGHT_USE) {
        Choice::MoveAtOnce
    } else {
        Choice::Move
    }
}

/// The memory that checkpoints may take at a start. Larger ones are converted, at any version.
pub(super) fn max_loaded_bytes(engine: Engine, limit_bytes: u64, used_bytes: u64) -> u64 {
    if engine == Engine::Memory {
        return u64::MAX;
    }
    let free_bytes = limit_bytes.saturating_sub(used_bytes);
    (free_bytes / 100 * LOADED_PERCENT).max(limit_bytes / 100 * WORTH_MOVING.first)
}

#[cfg(test)]
mod tests {
    use super::Choice::{Move, MoveAtOnce, Stay, Warn};
    use super::*;

    /// The first of three learners, which have 1,000 bytes each.
    fn with(state_bytes: u64, used_bytes: u64) -> Facts {
        Facts {
            engine: Engine::Auto,
            version: Some(ClusterVersion::V6),
            rank: 0,
            peers: 2,
            limit_bytes: 1_000,
            used_bytes,
            state_bytes,
            fetched_bytes: 0,
            keys: 0,
            can_convert: true,
        }
    }

    #[test]
    fn a_learner_moves_by_size_and_rank_unless_something_forbids_it() {
        let version = Some(ClusterVersion::V5);
        let engine = Engine::Memory;
        for (case, facts, choice) in [
            ("small", with(449, 699), Stay),
            ("large", with(450, 500), Move),
            ("second, small", Facts { rank: 1, ..with(379, 500) }, Stay),
            ("second, large", Facts { rank: 1, ..with(380, 500) }, Move),
            ("third, large", Facts { rank: 2, ..with(310, 500) }, Move),
            ("much else", with(200, 700), Move),
            ("tiny keys", Facts { keys: 4, ..with(400, 450) }, Move),
            ("tight", with(200, 820), MoveAtOnce),
            ("not for its keys", with(99, 990), Stay),
            ("no limit", Facts { limit_bytes: u64::MAX, ..with(1 << 40, 0) }, Stay),
            ("a large join", Facts { fetched_bytes: 450, ..with(0, 500) }, MoveAtOnce),
            ("two states fit", Facts { fetched_bytes: 300, ..with(300, 650) }, Stay),
            ("two states don't", Facts { fetched_bytes: 350, ..with(400, 0) }, MoveAtOnce),
            ("named, small", Facts { engine, ..with(300, 400) }, Stay),
            ("named", Facts { engine, ..with(900, 990) }, Warn(Obstacle::NamedEngine)),
            ("no room", Facts { can_convert: false, ..with(900, 990) }, Warn(Obstacle::Disk)),
            ("way back", Facts { version, ..with(800, 899) }, Warn(Obstacle::WayBack)),
            ("no version yet", Facts { version: None, ..with(450, 500) }, Warn(Obstacle::WayBack)),
            ("can't go on", Facts { version, ..with(800, 900) }, MoveAtOnce),
            ("third can't go on", Facts { version, rank: 2, ..with(800, 840) }, MoveAtOnce),
        ] {
            assert_eq!(choose(facts), choice, "{case}");
        }
    }

    #[test]
    fn a_start_loads_what_fits_or_what_it_is_told_to() {
        assert_eq!(max_loaded_bytes(Engine::Auto, 1_000, 200), 680);
        assert_eq!(max_loaded_bytes(Engine::Auto, 1_000, 2_000), 100);
        assert_eq!(max_loaded_bytes(Engine::Memory, 1_000, 200), u64::MAX);
    }
}
