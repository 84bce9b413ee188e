//! The chaos policy, after Netflix's Chaos Monkey: which process is killed next, when, and for how
//! long. By default, it never takes down more processes than the cluster can tolerate.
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
    /// Maximum number of processes that are down at once.
    ///
    /// The default is the number of acceptor failures that the cluster tolerates, but at least 1.
    /// The default is lower if the roles in `kinds` can't lose that many processes in total. For
    /// example, it is 1 if only proposers are killed and the cluster has two of them.
    pub at_once: Option<usize>,
    /// Whether more processes may be down than the cluster can tolerate.
    pub beyond_quorum: bool,
}

/// The reason why the settings for chaos were rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChaosError {
    /// No process could ever be killed.
    #[error(
        "chaos has nothing to kill: the cluster can't tolerate the loss of any process of the chosen \
         roles ({kinds}); nothing was started\n\
         hint: choose other --roles, use a larger cluster, or add --beyond-quorum"
    )]
    Nothing {
        /// The roles that were chosen.
        kinds: String,
    },
    /// `at_once` exceeds the number of failures that the cluster can tolerate.
    #[error(
        "--at-once {at_once} is more than the {most} failures that this cluster tolerates; nothing was \
         started\n\
         hint: use {most} or less, or add --beyond-quorum to allow outages"
    )]
    TooMany {
        /// The requested number.
        at_once: usize,
        /// The maximum that the cluster can tolerate.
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
    /// The nodes that are never killed, because they have left the cluster or this supervisor
    /// doesn't run them.
    spared: BTreeSet<NodeId>,
}

impl Chaos {
    /// Creates a policy for the processes of `cluster`. `seed` determines its random choices.
    ///
    /// # Errors
    /// If the settings exceed what the cluster can tolerate and `beyond_quorum` isn't set, or if no
    /// process could ever be killed.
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

    /// Adapts the limits to the cluster's current `members`. Afterwards, a node is killed only if
    /// `is_supervised` is true for it.
    pub(super) fn follow(&mut self, members: &Cluster, is_supervised: impl Fn(NodeId) -> bool) {
        self.max_down = max_down(&self.config, members);
        self.at_once = at_once(&self.config, members);
        self.spared = self.nodes.iter().copied().filter(|node| !is_supervised(*node)).collect();
    }

    /// Maximum number of processes that are down at once.
    pub fn at_once(&self) -> usize {
        self.at_once
    }

    /// Milliseconds until the next kill: a random time between 0.5 and 1.5 times the interval.
    pub(crate) fn next_ms(&mut self) -> u64 {
        let interval = self.config.interval_ms.max(1);
        self.random.random_range(interval.div_ceil(2)..=interval + interval / 2)
    }

    /// Picks the process to kill, and its downtime in milliseconds. `down` contains the nodes that
    /// don't serve, for whatever reason. Returns `None` if the limits allow no further kill.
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

/// For each chosen role, the maximum number of its processes that may be down at once.
fn max_down(config: &ChaosConfig, cluster: &Cluster) -> BTreeMap<RoleKind, usize> {
    let count = |kind| cluster.nodes().filter(|(node, _)| RoleKind::of(*node) == Some(kind)).count();
    let max_down_of =
        |kind: RoleKind| if config.beyond_quorum { count(kind) } else { kind.survivable(cluster) };
    config.kinds.iter().map(|kind| (*kind, max_down_of(*kind))).collect()
}

/// The configured maximum number of processes that are down at once, or else its default.
fn at_once(config: &ChaosConfig, cluster: &Cluster) -> usize {
    let most = max_down(config, cluster).values().sum();
    config.at_once.unwrap_or(cluster.quorums.failures_survived().max(1).min(most))
}

#[cfg(test)]
mod tests;
