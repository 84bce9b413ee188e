//! The dashboard's history of the network partitions that the [`Assessment`] has found.
//!
//! Members notice a broken or repaired link at different times. So a new state of the network (a
//! *finding*) is recorded only once it has been stable for a while. They also notice it only
//! after seconds, by when it may have caused an election or a stall. So a partition is dated back
//! to the first such disruption.
//!
//! The assessment also stops finding a partition when one side no longer answers the monitor. That
//! doesn't prove that the partition has healed, so this case has its own state, `OneSideLeft`.

use std::collections::BTreeMap;

use serde::Serialize;

use super::dashboard::WINDOW_MS;
use crate::status::Assessment;

/// How long a finding must stay the same before it is recorded.
const SETTLE_MS: u64 = 1_500;
/// How long it may take until all members report a broken link: they wait two seconds for a ping,
/// and are polled afterwards.
const DETECTION_MS: u64 = 4_000;

/// The names of the members on each side, beginning with the side that has the most acceptors.
type Sides = Vec<Vec<String>>;

/// A partition on the dashboard's time axis.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PartitionSpan {
    /// How many milliseconds ago the partition began.
    from_ms: u64,
    /// How many milliseconds ago the partition ended, or `None` if it hasn't.
    to_ms: Option<u64>,
    sides: Sides,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Network {
    #[default]
    Whole,
    Split(Sides),
    /// Only one side of the last partition answers.
    OneSideLeft,
}

/// A state of the network.
#[derive(Clone, Debug, Default)]
struct Finding {
    /// When it began, as far as that is known.
    since: u64,
    /// When it was first seen.
    seen: u64,
    network: Network,
}

#[derive(Debug, Default)]
pub(super) struct Partitions {
    /// The stable findings, oldest first. Each ends where the next begins.
    history: Vec<Finding>,
    latest: Finding,
}

impl Partitions {
    /// `disruptions` are the times at which leadership changed or a stall began.
    pub(super) fn observe(&mut self, now: u64, assessment: &Assessment, disruptions: &[u64]) {
        if assessment.active.is_empty() {
            return;
        }
        let network = self.classify(assessment);
        if network != self.latest.network {
            let earliest =
                now.saturating_sub(DETECTION_MS).max(self.history.last().map_or(0, |last| last.seen));
            let since = match network {
                Network::Split(_) => {
                    disruptions.iter().copied().filter(|at| *at > earliest).fold(now, u64::min)
                }
                Network::Whole | Network::OneSideLeft => now,
            };
            self.latest = Finding { since, seen: now, network };
        }
        if now < self.latest.seen + SETTLE_MS {
            return;
        }

        match (self.history.last_mut().map(|last| &mut last.network), &self.latest.network) {
            // If a member merely stops or returns, the partition is still the same one.
            (Some(Network::Split(old)), Network::Split(new)) if is_same_cut(old, new) => old.clone_from(new),
            (Some(Network::Split(_)), _) | (_, Network::Split(_)) => self.history.push(self.latest.clone()),
            _ => {}
        }

        // A partition stays in the history until its end has left the dashboard's time window.
        let expired = self.history.iter().take_while(|finding| finding.since + WINDOW_MS < now).count();
        self.history.drain(..expired.saturating_sub(1));
    }

    fn classify(&self, assessment: &Assessment) -> Network {
        if !assessment.sides.is_empty() {
            return Network::Split(assessment.sides.clone());
        }
        let answers =
            |side: &&Vec<String>| assessment.active.iter().any(|node| side.contains(&node.to_string()));
        match self.history.last().map(|last| &last.network) {
            Some(Network::Split(sides)) if sides.iter().filter(answers).count() < 2 => Network::OneSideLeft,
            _ => Network::Whole,
        }
    }

    /// The time and the description of each change in the window.
    pub(super) fn events(&self, now: u64) -> impl Iterator<Item = (u64, String)> {
        let recent =
            self.history.iter().enumerate().filter(move |(_, finding)| finding.since + WINDOW_MS >= now);
        recent.map(|(index, finding)| {
            let description = match &finding.network {
                Network::Whole => "The partition ended".into(),
                Network::OneSideLeft => "Only one side of the partition still answered".into(),
                Network::Split(sides) => {
                    let was_split = self.history[..index]
                        .last()
                        .is_some_and(|it| matches!(it.network, Network::Split(_)));
                    let what = if was_split { "The partition changed" } else { "A partition began" };
                    format!("{what}: {}", Vec::from_iter(sides.iter().map(|side| side.join(" "))).join(" | "))
                }
            };
            (finding.since, description)
        })
    }

    pub(super) fn spans(&self, now: u64) -> Vec<PartitionSpan> {
        let age = |finding: &Finding| now.saturating_sub(finding.since);
        let spans = self.history.iter().enumerate().filter_map(|(index, finding)| {
            let Network::Split(sides) = &finding.network else { return None };
            Some(PartitionSpan {
                from_ms: age(finding),
                to_ms: self.history.get(index + 1).map(age),
                sides: sides.clone(),
            })
        });
        spans.collect()
    }
}

/// Whether the members that appear in both partitions are grouped into the same sides.
fn is_same_cut(old: &Sides, new: &Sides) -> bool {
    let [old, new] = [old, new].map(|sides| {
        BTreeMap::from_iter(
            sides.iter().enumerate().flat_map(|(index, side)| side.iter().map(move |name| (name, index))),
        )
    });
    let common = || old.keys().filter(|name| new.contains_key(*name));
    common().all(|one| common().all(|other| (old[one] == old[other]) == (new[one] == new[other])))
}
