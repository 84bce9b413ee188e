//! Diagnosis: from the symptoms that processes report to the disk, process or link that is the
//! cause, and to the sites that may be lost.
//!
//! A slow process looks like a slow link to all its peers, and sees slow links itself. So a link is
//! blamed only if both its ends answer, and neither has a symptom of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};

use serde::Serialize;
use synod_protocol::{AcceptorId, Cluster, HealthReport, NodeId, Symptom};

use crate::placement::{SiteTolerance, combine};

/// Something that is slow, or a link that is cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// `disk`, `process`, `link` or `unreachable`; `silent` for a process that timed out.
    pub kind: &'static str,
    /// The process.
    pub node: String,
    /// The other end of a link.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// The finding as a phrase for people.
    pub text: String,
}

/// What the processes' reports of the last few seconds show.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Diagnosis {
    /// Which sites may be lost. Absent if no member has a site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sites: Option<SiteTolerance>,
    /// The slow disks, processes and links, and the links that are cut.
    pub slow: Vec<Finding>,
    /// The slowest recent sync of each process, in microseconds.
    pub recent_sync_us: BTreeMap<String, u64>,
}

/// The acceptors that the sender of `report` doesn't reach.
pub(crate) fn unreached_acceptors(report: &HealthReport) -> Vec<AcceptorId> {
    let acceptor = |symptom: &Symptom| match symptom {
        Symptom::Unreachable(NodeId::Acceptor(id)) => Some(*id),
        _ => None,
    };
    report.symptoms.iter().filter_map(acceptor).collect()
}

impl Diagnosis {
    /// `silent` are the processes that timed out. The cluster can rely on the `usable` ones.
    pub(super) fn new(
        cluster: &Cluster,
        reports: &BTreeMap<NodeId, HealthReport>,
        silent: &[NodeId],
        usable: impl Fn(NodeId) -> bool,
    ) -> Diagnosis {
        let finding = |kind, node: NodeId, peer: Option<NodeId>, text| Finding {
            kind,
            node: node.to_string(),
            peer: peer.map(|peer| peer.to_string()),
            text,
        };
        let is_sound =
            |node| reports.get(&node).is_some_and(|it| it.symptoms.iter().all(|it| it.peer().is_some()));
        let (mut slow, mut links) = (Vec::new(), BTreeSet::new());
        for (&node, report) in reports {
            for symptom in &report.symptoms {
                let text = match (symptom.peer(), symptom) {
                    (None, _) => format!("{node}: {symptom}"),
                    (Some(peer), _) if !is_sound(node) || !is_sound(peer) => continue,
                    (Some(peer), _) if !links.insert((node.min(peer), node.max(peer))) => continue,
                    (_, Symptom::SlowPeer { peer, round_trip_ms, usual_ms }) => {
                        format!(
                            "link {node}-{peer}: a round trip takes {round_trip_ms} ms, usually {usual_ms}"
                        )
                    }
                    (Some(peer), _) => format!("link {node}-{peer}: both run, but don't reach each other"),
                };
                slow.push(finding(symptom.kind(), node, symptom.peer(), text));
            }
        }
        slow.extend(silent.iter().map(|&node| {
            let part =
                if matches!(node, NodeId::Proposer(_)) { "its process" } else { "its disk or its process" };
            let text = format!(
                "{node} doesn't answer in time: {part} is slow or hangs, or it is cut off; see its log"
            );
            finding("silent", node, None, text)
        }));
        let syncs = reports.iter().filter_map(|(node, report)| Some((node.to_string(), report.sync_us?)));
        let sites = SiteTolerance::new(cluster, &combine(cluster, reports), usable);
        Diagnosis { sites, slow, recent_sync_us: syncs.collect() }
    }

    /// The start of the line `disks`. It names a disk only if that is slow.
    pub(super) fn describe_syncs(&self) -> String {
        let is_slow = |node: &String| self.slow.iter().any(|it| it.kind == "disk" && it.node == *node);
        let slowest = self.recent_sync_us.iter().map(|(node, us)| (is_slow(node), *us, node)).max();
        match slowest.map(|(is_slow, us, node)| (is_slow, us as f64 / 1e3, node)) {
            Some((true, ms, node)) => format!("slowest sync {ms:.1} ms ({node}), "),
            Some((false, ms, _)) => format!("recent syncs take up to {ms:.1} ms, "),
            None => String::new(),
        }
    }
}

impl Display for Diagnosis {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.sites.iter().try_for_each(|sites| writeln!(f, "sites      {sites}"))?;
        self.slow.iter().try_for_each(|Finding { kind, text, .. }| {
            writeln!(f, "{:<10} {text}", if *kind == "unreachable" { "cut" } else { "slow" })
        })
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::{LearnerId, ProposerId};

    use super::*;

    #[test]
    fn the_cause_is_named_once_and_its_echoes_are_not() {
        let [a1, a2, a3] = [1, 2, 3].map(|id| NodeId::from(AcceptorId(id)));
        let (p1, l1) = (NodeId::from(ProposerId(1)), NodeId::from(LearnerId(1)));
        let late = |peer| Symptom::SlowPeer { peer, round_trip_ms: 200, usual_ms: 1 };
        let reports = [
            (a1, vec![Symptom::SlowDisk { sync_ms: 100 }]),
            (a2, vec![late(p1)]),
            (p1, vec![late(a1), late(a2), Symptom::Unreachable(a3)]),
            (l1, vec![late(a1), Symptom::Unreachable(a2), Symptom::Unreachable(a3)]),
        ];
        let reports = reports.map(|(node, symptoms)| {
            let mut report = HealthReport::default();
            (report.symptoms, report.sync_us) = (symptoms, Some(if node == a1 { 100_000 } else { 150_000 }));
            (node, report)
        });
        let diagnosis = Diagnosis::new(&Cluster::example((3, 1, 1), ""), &reports.into(), &[a3], |_| true);
        let found: Vec<_> =
            diagnosis.slow.iter().map(|it| (it.kind, &*it.node, it.peer.as_deref())).collect();
        let expected = [
            ("disk", "a1", None),
            ("link", "a2", Some("p1")),
            ("unreachable", "l1", Some("a2")),
            ("silent", "a3", None),
        ];
        assert_eq!(found, expected);
        assert_eq!(diagnosis.describe_syncs(), "slowest sync 100.0 ms (a1), ");
    }
}
