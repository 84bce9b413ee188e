//! The chaos policy, after Netflix's Chaos Monkey: which process is killed next, when, and for how
//! long. By default, no more processes are down than the quorums survive.
//!
//! The policy is pure and seeded: the same seed and the same observations give the same kills. It
//! uses no process, clock or signal.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use synod_protocol::{Cluster, NodeId};

use crate::local_cluster::RoleKind;

/// Settings for chaos.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChaosConfig {
    /// Milliseconds between two kills, on average.
    pub interval_ms: u64,
    /// Minimum and maximum time that a killed process stays down, in milliseconds.
    pub downtime_ms: (u64, u64),
    /// The roles whose processes may be killed.
    pub kinds: BTreeSet<RoleKind>,
    /// Maximum number of processes down at once. By default, as many as the quorums survive of the
    /// acceptors.
    pub at_once: Option<usize>,
    /// Whether more processes may be down than the quorums survive.
    pub beyond_quorum: bool,
}

/// Why chaos was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChaosError {
    /// No process could ever be killed.
    #[error(
        "chaos can kill nothing: the cluster can't lose a process of any chosen role ({kinds}) and go on; nothing was started; choose other \
         --roles, use a larger cluster, or add --beyond-quorum"
    )]
    Nothing {
        /// The roles that were chosen.
        kinds: String,
    },
    /// More processes down at once than the quorums survive.
    #[error(
        "--at-once {at_once} is more than the {most} that this cluster's quorums survive; nothing was started; use {most} or \
         less, or add --beyond-quorum if the cluster may stop serving"
    )]
    TooMany {
        /// The number asked for.
        at_once: usize,
        /// The maximum that the quorums survive.
        most: usize,
    },
}

/// Picks processes to kill, at random and within limits.
#[derive(Debug)]
pub struct Chaos {
    random: StdRng,
    config: ChaosConfig,
    /// Maximum number of processes of each role that are down at once.
    max_down: BTreeMap<RoleKind, usize>,
    at_once: usize,
    nodes: BTreeSet<NodeId>,
    /// Those of the nodes that have left the cluster, or run elsewhere.
    spared: BTreeSet<NodeId>,
}

impl Chaos {
    /// Chaos over the processes of `cluster`, drawn from `seed`.
    ///
    /// # Errors
    /// If the settings exceed what the quorums survive without allowing it, or if no process could
    /// ever be killed.
    pub fn new(seed: u64, config: ChaosConfig, cluster: &Cluster) -> Result<Chaos, ChaosError> {
        let nodes: BTreeSet<_> = cluster.nodes().map(|(node, _)| node).collect();
        let max_down = max_down(&config, cluster);
        let max_at_once = max_down.values().sum();
        let at_once = at_once(&config, cluster);
        if max_at_once == 0 || at_once == 0 {
            let kinds = config.kinds.iter().map(|kind| kind.name()).collect::<Vec<_>>().join(", ");
            return Err(ChaosError::Nothing { kinds });
        }
        if at_once > max_at_once {
            return Err(ChaosError::TooMany { at_once, most: max_at_once });
        }
        Ok(Chaos {
            random: StdRng::seed_from_u64(seed),
            config,
            max_down,
            at_once,
            nodes,
            spared: BTreeSet::new(),
        })
    }

    /// Fits the limits to the present `members`, of which it kills only those that are supervised.
    pub(super) fn follow(&mut self, members: &Cluster, is_supervised: impl Fn(NodeId) -> bool) {
        self.max_down = max_down(&self.config, members);
        self.at_once = at_once(&self.config, members);
        self.spared = self.nodes.iter().copied().filter(|node| !is_supervised(*node)).collect();
    }

    /// Maximum number of processes that are down at once.
    pub fn at_once(&self) -> usize {
        self.at_once
    }

    /// Milliseconds until the next kill: between half and one and a half of the interval.
    pub fn next_ms(&mut self) -> u64 {
        let interval = self.config.interval_ms.max(1);
        self.random.random_range(interval.div_ceil(2)..=interval + interval / 2)
    }

    /// The process to kill, and for how many milliseconds. `down` are the nodes that don't serve,
    /// for whatever reason. `None` if the limits are reached.
    pub fn pick(&mut self, down: &BTreeSet<NodeId>) -> Option<(NodeId, u64)> {
        let down_of = |kind| down.iter().filter(|node| RoleKind::of(**node) == Some(kind)).count();
        let total_down: usize = self.max_down.keys().map(|kind| down_of(*kind)).sum();
        if total_down >= self.at_once {
            return None;
        }
        let is_candidate = |node: &NodeId| {
            let kind = RoleKind::of(*node).and_then(|kind| Some((kind, *self.max_down.get(&kind)?)));
            kind.is_some_and(|(kind, max)| down_of(kind) < max) && !down.contains(node)
        };
        let candidates: Vec<_> = self.nodes.difference(&self.spared).copied().filter(is_candidate).collect();
        if candidates.is_empty() {
            return None;
        }
        let node = candidates[self.random.random_range(0..candidates.len())];
        let (min, max) = self.config.downtime_ms;
        Some((node, self.random.random_range(min..=max.max(min))))
    }
}

fn max_down(config: &ChaosConfig, cluster: &Cluster) -> BTreeMap<RoleKind, usize> {
    let count = |kind| cluster.nodes().filter(|(node, _)| RoleKind::of(*node) == Some(kind)).count();
    let max_down_of =
        |kind: RoleKind| if config.beyond_quorum { count(kind) } else { kind.survivable(cluster) };
    config.kinds.iter().map(|kind| (*kind, max_down_of(*kind))).collect()
}

fn at_once(config: &ChaosConfig, cluster: &Cluster) -> usize {
    let most = max_down(config, cluster).values().sum();
    config.at_once.unwrap_or(cluster.quorums.failures_survived().max(1).min(most))
}

#[cfg(test)]
mod tests;
