//! What a benchmark measures: the cluster's topology, the kind of request, the number of clients,
//! and the keys and values.

use clap::ValueEnum;
use serde::Serialize;

/// The kind of request that a case sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RequestKind {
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
pub enum Engine {
    /// Memory, with checkpoints on disk.
    Memory,
    /// Disk, with a cache.
    Disk,
}

impl Engine {
    /// Its name for a learner's `--engine`.
    pub fn name(self) -> &'static str {
        match self {
            Engine::Memory => "memory",
            Engine::Disk => "disk",
        }
    }
}

/// The processes of a cluster. etcd gets as many members as there are acceptors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Topology {
    /// Number of acceptors.
    pub acceptors: usize,
    /// Number of proposers.
    pub proposers: usize,
    /// Number of learners.
    pub learners: usize,
    /// Where the learners keep the keys.
    pub engine: Engine,
    /// Whether connections are encrypted.
    pub encrypted: bool,
}

impl Topology {
    /// The usual topology for so many acceptors: two proposers and two learners with up to three
    /// acceptors, and otherwise three of each. `learners` overrides the number of learners.
    pub fn new(acceptors: usize, learners: Option<usize>, engine: Engine) -> Topology {
        let few = if acceptors <= 3 { 2 } else { 3 };
        Topology { acceptors, proposers: few, learners: learners.unwrap_or(few), engine, encrypted: false }
    }
}

/// One benchmark case: a load on a topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Case {
    /// The kind of request.
    pub case: RequestKind,
    /// Number of closed-loop clients: each sends its next request when the previous one has ended.
    pub in_flight: usize,
    /// Bytes per value. Keys have 16 bytes.
    pub value_bytes: usize,
    /// Number of keys.
    pub keys: usize,
    /// The topology.
    #[serde(flatten)]
    pub shape: Topology,
}
