//! Decides when a learner moves from the memory engine to the disk engine. Nothing here does I/O.
//!
//! The decision uses two measures:
//!
//! - The size of the state. It is about the same at all learners, so each learner uses a different
//!   threshold, which depends on its id. The learners then move at different times without any
//!   coordination.
//! - The memory that the whole process uses. Besides the state, this includes buffers, stacks, the
//!   allocator's overhead, and overwritten values that open snapshots still refer to.

/// Where a learner keeps its keys.
#[allow(missing_docs, reason = "comments on the variants would appear in --help")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Engine {
    Auto,
    Memory,
    Disk,
}

/// A threshold, as a percentage of the memory limit. It is `first` for the learner with the lowest
/// id, and up to `spread` points lower for the others. For example, with `first` 45 and `spread`
/// 21, three learners get 45, 38 and 31 percent.
#[derive(Clone, Copy)]
struct Threshold {
    first: u64,
    spread: u64,
}

/// A state below this size never moves, however much memory the process uses. Moving it would save
/// nothing, because the disk engine itself needs about that much memory.
const WORTH_MOVING: Threshold = Threshold { first: 10, spread: 0 };
/// A state of this size moves. The threshold is below half, because the state's memory may double
/// if keys are overwritten during a checkpoint.
const LARGE_STATE: Threshold = Threshold { first: 45, spread: 21 };
/// If the whole process needs this much memory, a state below `LARGE_STATE` moves too.
const HIGH_USE: Threshold = Threshold { first: 70, spread: 15 };
/// If the whole process needs this much memory, too little is left to convert the state while the
/// learner keeps running.
const TIGHT_USE: Threshold = Threshold { first: 82, spread: 6 };
/// The percentage of the free memory that the loaded checkpoints may fill at startup.
const LOADED_PERCENT: u64 = 85;

/// A reserve, in bytes per key, for sudden allocations. They occur when the hash table doubles its
/// size, and when a checkpoint lists the changed keys.
const BURST_BYTES_PER_KEY: u64 = 64;

/// The inputs of the decision, for a learner that runs the memory engine.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    /// The engine that the operator has configured.
    pub(super) engine: Engine,
    /// `rank` is the number of the roster's learners with a lower id. `peers` is the number of the
    /// roster's learners other than this one.
    pub(super) rank: u64,
    pub(super) peers: u64,
    pub(super) limit_bytes: u64,
    /// The memory that the whole process uses, or 0 if that is unknown.
    pub(super) used_bytes: u64,
    /// `state_bytes` is the memory of the keys, leases and sessions. `fetched_bytes` is the memory
    /// of the received part of a peer's snapshot.
    pub(super) state_bytes: u64,
    pub(super) fetched_bytes: u64,
    /// The number of keys in the state and in the received snapshot together.
    pub(super) keys: u64,
    /// False if the disk lacks free space, a conversion has just failed, or a checkpoint is
    /// corrupt.
    pub(super) can_convert: bool,
}

/// The action that the learner should take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Stay,
    /// The learner should move, but this obstacle prevents it.
    Warn(Obstacle),
    /// The learner converts a checkpoint in the background, and keeps serving.
    Move,
    /// The learner drops its state in memory first, and serves again only after the conversion.
    MoveAtOnce,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    NamedEngine,
    Disk,
}

pub(super) fn choose(facts: Facts) -> Choice {
    let reaches = |bytes: u64, Threshold { first, spread }| {
        let per_mille = 10 * first - 10 * spread * facts.rank / (facts.peers + 1);
        bytes >= facts.limit_bytes / 1_000 * per_mille
    };

    // A snapshot that is being fetched will replace the state. Until then, both take memory.
    // Afterwards, only one of them remains.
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

    // A learner that is fetching a snapshot gains nothing from a background move. It can't serve
    // clients anyway, and it must restart the transfer after the move.
    if facts.fetched_bytes > 0 || reaches(needed_bytes, TIGHT_USE) {
        Choice::MoveAtOnce
    } else {
        Choice::Move
    }
}

/// The most memory that the memory engine may fill when it loads its checkpoints at startup. If
/// they need more, they are converted to the disk engine.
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
            ("can't go on", with(800, 900), MoveAtOnce),
            ("third can't go on", Facts { rank: 2, ..with(800, 840) }, MoveAtOnce),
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
