//! What a benchmark measures: the cluster's topology, the kind of request, the number of clients,
//! and the keys and values.

use clap::ValueEnum;
use serde::Serialize;

/// The kind of request that a case sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RequestKind {
    /// Puts of random keys.
    Puts,
    /// Linearizable gets of random keys that exist.
    Gets,
    /// 90 % gets and 10 % puts.
    Mix,
    /// Transactions that put a random key if it exists.
    Swaps,
    /// Lists of 100 keys.
    Lists,
}

/// Where learners keep the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Engine {
    /// Memory, with checkpoints on disk.
    Memory,
    /// Disk, with a cache.
    Disk,
}

impl Engine {
    /// Its name for a learner's `--engine`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Engine::Memory => "memory",
            Engine::Disk => "disk",
        }
    }
}

/// The processes of a cluster. etcd gets as many members as there are acceptors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Topology {
    /// Number of acceptors.
    pub(crate) acceptors: usize,
    /// Number of proposers.
    pub(crate) proposers: usize,
    /// Number of learners.
    pub(crate) learners: usize,
    /// Where the learners keep the keys.
    pub(crate) engine: Engine,
    /// Whether connections are encrypted.
    pub(crate) encrypted: bool,
}

impl Topology {
    /// The usual topology for so many acceptors: two proposers and two learners with up to three
    /// acceptors, and otherwise three of each. `learners` overrides the number of learners.
    pub(crate) fn new(acceptors: usize, learners: Option<usize>, engine: Engine) -> Topology {
        let few = if acceptors <= 3 { 2 } else { 3 };
        Topology { acceptors, proposers: few, learners: learners.unwrap_or(few), engine, encrypted: false }
    }
}

/// One benchmark case: a load on a topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Case {
    /// The kind of request.
    pub(crate) case: RequestKind,
    /// Number of closed-loop clients: each sends its next request when the previous one has ended.
    pub(crate) in_flight: usize,
    /// Bytes per value. Keys have 16 bytes.
    pub(crate) value_bytes: usize,
    /// Number of keys.
    pub(crate) keys: usize,
    /// The topology.
    #[serde(flatten)]
    pub(crate) shape: Topology,
}
