//! Traces the symptoms that processes report back to their cause: a slow disk, process or link.
//! Also determines which sites may be lost. `synod status` prints the result.
//!
//! A slow process makes all its links look slow, from both ends. So a link is blamed only if both
//! its ends answer, and neither end reports that its own disk or process is slow.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};

use serde::Serialize;
use synod_link::FailedTrial;
use synod_protocol::cluster::Protection;
use synod_protocol::scrub::ScrubReport;
use synod_protocol::{Cluster, HealthReport, MemoryReport, NodeId, Site, Size, Symptom};

use super::hosts::{hosts, server_of};
use super::problem::names;
use super::topology::{Nodes, Topology};
use crate::placement::{SiteTolerance, combine};

/// A slow disk, process or link, or a broken link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// The kind of finding: `disk`, `process` or `link` if that is slow, `unreachable` for a broken
    /// link, or `silent` for a process that timed out.
    pub kind: &'static str,
    /// The process.
    pub node: String,
    /// The other end of a link.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// The sites at the ends of a link, in alphabetical order, if they are known and differ.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub between: Option<[Site; 2]>,
    /// The finding as human-readable text.
    pub text: String,
}

/// The conclusions from the processes' health reports of the last few seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Diagnosis {
    /// Which sites may be lost. Absent if no member has a site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sites: Option<SiteTolerance>,
    /// The slow disks, processes and links, the broken links, and the processes that timed out.
    pub slow: Vec<Finding>,
    /// The duration of each process's slowest recent disk sync, in microseconds.
    pub recent_sync_us: BTreeMap<String, u64>,
    /// For each unhealthy process, the reason that it reports.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unhealthy: BTreeMap<String, String>,
    /// The memory usage of each learner's process.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub memory: BTreeMap<String, MemoryReport>,
    /// The integrity of each process's files.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub scrubs: BTreeMap<String, ScrubReport>,
    /// The warnings that don't make a process unhealthy, each with the names of the processes that
    /// report it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub warnings: BTreeMap<String, Vec<String>>,
    /// Whether the members communicate with each other without TLS. Their gateways may still use
    /// TLS for clients.
    #[serde(skip)]
    pub(super) has_plain_links: bool,
    /// The sides of a partition. Broken links between different sides aren't printed individually.
    #[serde(skip)]
    sides: Vec<Vec<String>>,
    /// The host of each member.
    #[serde(skip)]
    hosts: BTreeMap<String, String>,
}

impl Diagnosis {
    /// Diagnoses `reports`. `silent` lists the processes that timed out.
    pub(super) fn new(
        cluster: &Cluster,
        reports: &BTreeMap<NodeId, HealthReport>,
        silent: &[NodeId],
        topology: &Topology<'_>,
    ) -> Diagnosis {
        let placement = combine(cluster, reports);
        let between = |node, peer| {
            let (one, other) = (placement.site(node)?, placement.site(peer)?);
            (one != other).then(|| [one.min(other).clone(), one.max(other).clone()])
        };
        let finding = |kind, node: NodeId, peer: Option<NodeId>, text| Finding {
            kind,
            node: node.to_string(),
            peer: peer.map(|peer| peer.to_string()),
            between: peer.and_then(|peer| between(node, peer)),
            text,
        };

        let has_no_own_symptom =
            |node| reports.get(&node).is_some_and(|it| it.symptoms.iter().all(|it| it.peer().is_some()));
        let mut slow = Vec::new();
        let mut links = BTreeSet::new();
        for (&node, report) in reports {
            for symptom in &report.symptoms {
                let text = match (symptom.peer(), symptom) {
                    (None, _) => format!("{node}: {symptom}"),
                    (Some(peer), _) if !has_no_own_symptom(node) || !has_no_own_symptom(peer) => continue,
                    (Some(peer), _) if !links.insert((node.min(peer), node.max(peer))) => continue,
                    (_, Symptom::SlowPeer { peer, round_trip_ms, usual_ms }) => {
                        format!(
                            "link {node}-{peer}: a round trip takes {round_trip_ms} ms, usually {usual_ms} ms"
                        )
                    }
                    (Some(peer), _) => match [node, peer].map(|end| server_of(cluster, end, |_| true)) {
                        [Some(one), Some(other)] if one != other => format!(
                            "{} and {} both run, but don't reach each other",
                            (&one).min(&other),
                            (&one).max(&other)
                        ),
                        _ => format!("link {node}-{peer}: both run, but don't reach each other"),
                    },
                };
                slow.push(finding(symptom.kind(), node, symptom.peer(), text));
            }
        }

        slow.extend(silent.iter().map(|&node| {
            let server = server_of(cluster, node, |role| silent.contains(&role));
            let part = if server.is_some() || matches!(node, NodeId::Proposer(_)) {
                "its process"
            } else {
                "its disk or its process"
            };
            let name = server.unwrap_or_else(|| node.to_string());
            let text = format!(
                "{name} doesn't answer in time: {part} is slow or hangs, or it is cut off; see its log"
            );
            finding("silent", node, None, text)
        }));

        let syncs = reports.iter().filter_map(|(node, report)| Some((node.to_string(), report.sync_us?)));
        let obstacle = |site: &Site| {
            // A member without a site may be anywhere, so it counts as lost with every site.
            let members = cluster.nodes().map(|(node, _)| node);
            let lost =
                Nodes::from_iter(members.filter(|node| placement.site(*node).is_none_or(|it| it == site)));
            if topology.survives(&lost) {
                None
            } else if topology.without_cuts().survives(&lost) {
                Some("links between the other members are down")
            } else {
                Some(
                    "the other members can't work without this one, because of stale cluster files or an unfinished membership change",
                )
            }
        };
        let usable = &topology.members.reliable - &topology.members.full;
        let sites = SiteTolerance::new(cluster, &placement, |node| usable.contains(&node));
        let sites = sites.map(|sites| sites.without(obstacle));

        let unhealthy = reports
            .iter()
            .filter_map(|(node, it)| Some((node.to_string(), it.troubles.first()?.reason.clone())));
        let memory = reports.iter().filter_map(|(node, it)| Some((node.to_string(), it.memory.clone()?)));

        let mut warnings = BTreeMap::<_, Vec<_>>::new();
        for (node, report) in reports {
            // The assessment reports the failed trial handshakes together, as one problem.
            for warning in report.warnings.iter().filter(|it| FailedTrial::from_warning(it).is_none()) {
                warnings.entry(warning.clone()).or_default().push(node.to_string());
            }
        }

        let hosts = hosts(cluster, reports);
        let hosts =
            hosts.iter().flat_map(|(host, roles)| roles.iter().map(|it| (it.to_string(), host.clone())));

        Diagnosis {
            hosts: hosts.collect(),
            warnings,
            sides: topology.sides().iter().map(names).collect(),
            has_plain_links: !matches!(cluster.protection, Protection::Tls(_)),
            sites,
            slow,
            recent_sync_us: syncs.collect(),
            unhealthy: unhealthy.collect(),
            memory: memory.collect(),
            scrubs: reports
                .iter()
                .filter_map(|(node, it)| Some((node.to_string(), it.scrub.clone()?)))
                .collect(),
        }
    }

    /// The two sites, or else the two hosts, that a link connects.
    fn ends(&self, finding: &Finding) -> Option<[String; 2]> {
        if let Some(sites) = &finding.between {
            return Some(sites.each_ref().map(Site::to_string));
        }

        let one = self.hosts.get(&finding.node)?;
        let other = self.hosts.get(finding.peer.as_ref()?)?;
        (one != other).then(|| [one.min(other).clone(), one.max(other).clone()])
    }

    fn crosses_partition(&self, finding: &Finding) -> bool {
        let side = |node: &String| self.sides.iter().position(|side| side.contains(node));
        let sides = side(&finding.node).zip(finding.peer.as_ref().and_then(side));
        finding.kind == "unreachable" && sides.is_some_and(|(one, other)| one != other)
    }

    /// Writes the `memory` line. Also writes a warning for each learner that can't move its keys
    /// from memory to the on-disk storage engine.
    pub(super) fn write_memory(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let uses = Vec::from_iter(self.memory.iter().map(|(learner, memory)| {
            let moving = if memory.is_moving { " and is moving to the disk engine" } else { "" };
            format!("{learner} uses {}{moving}", Size(memory.used_bytes).of(memory.limit_bytes))
        }));
        if !uses.is_empty() {
            writeln!(f, "memory     {}", uses.join(", "))?;
        }

        for (learner, memory) in &self.memory {
            memory.warning.iter().try_for_each(|warning| writeln!(f, "warning    {learner}: {warning}"))?;
        }
        Ok(())
    }

    /// The first part of the `disks` line. It names a disk only if that disk is slow.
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

        // The links between two sites or hosts fail together, so they share a line.
        let mut lines: Vec<(&Finding, Vec<String>)> = Vec::new();

        // The roles of a server produce identical findings, which are printed once.
        let mut printed = BTreeSet::new();
        for it in self.slow.iter().filter(|it| !self.crosses_partition(it) && printed.insert(&it.text)) {
            let is_alike = |first: &Finding| first.kind == it.kind && self.ends(first) == self.ends(it);
            match lines
                .iter_mut()
                .find(|(first, _)| self.ends(it).is_some() && is_alike(first))
                .zip(it.peer.as_ref())
            {
                Some(((_, others), peer)) => others.push(format!("{}-{peer}", it.node)),
                None => lines.push((it, Vec::new())),
            }
        }

        lines.iter().try_for_each(|(finding @ Finding { kind, text, .. }, others)| {
            write!(f, "{:<10} {text}", if *kind == "unreachable" { "cut" } else { "slow" })?;
            match self.ends(finding) {
                Some([one, other]) if !others.is_empty() => {
                    writeln!(f, "; also between {one} and {other}: {}", others.join(", "))
                }
                Some(_) | None => writeln!(f),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::{AcceptorId, LearnerId, Location, ProposerId};

    use super::*;
    use crate::status::topology::{Abilities, unreached};

    fn diagnose(cluster: &Cluster, reports: &BTreeMap<NodeId, HealthReport>, silent: &[NodeId]) -> Diagnosis {
        let all = Nodes::from_iter(cluster.nodes().map(|(node, _)| node));
        let members = Abilities { working: all.clone(), reliable: all, ..Abilities::default() };
        Diagnosis::new(cluster, reports, silent, &Topology::new(cluster, members, reports))
    }

    /// The lines for three sites with one member of each role, if these links are cut.
    fn lines_with_cuts(cuts: &[(NodeId, NodeId)]) -> String {
        let cluster = Cluster::example((3, 3, 3), "");
        let report = |(node, _): (NodeId, _)| {
            let (mut report, site) = (HealthReport::default(), format!("s{}", &node.to_string()[1..]));
            report.placement = [(node, Location::new(site.try_into().ok(), None))].into_iter().collect();
            report.symptoms =
                cuts.iter().filter(|it| it.0 == node).map(|it| Symptom::Unreachable(it.1)).collect();
            (node, report)
        };
        diagnose(&cluster, &cluster.nodes().map(report).collect(), &[]).to_string()
    }

    #[test]
    fn a_site_may_be_lost_only_if_the_others_reach_each_other() {
        let [a2, a3] = [2, 3].map(|id| NodeId::from(AcceptorId(id)));
        let [p2, p3] = [2, 3].map(|id| NodeId::from(ProposerId(id)));
        let [l2, l3] = [2, 3].map(|id| NodeId::from(LearnerId(id)));
        assert!(lines_with_cuts(&[(p2, a3), (l3, a2)]).contains("any one of s1, s2, s3 may be lost"));
        assert!(lines_with_cuts(&[(l2, a3), (l3, a2)]).contains("not s1"));
        assert!(lines_with_cuts(&[(p2, a3), (l3, a2), (l2, p3), (l3, l2)]).contains("not s1"));
        assert!(!lines_with_cuts(&[(p2, a3), (l3, a2), (l2, p3)]).contains("not s1"), "l2 relays reads");
        assert_eq!(
            lines_with_cuts(&[(p2, a3), (p3, a2)]),
            "sites      any one of s2, s3 may be lost; not s1: links between the other members are down\n\
             cut        link p2-a3: both run, but don't reach each other; also between s2 and s3: p3-a2\n"
        );
    }

    #[test]
    fn an_acceptor_behind_a_long_queue_is_out_of_reach() {
        let late =
            |id, round_trip_ms| Symptom::SlowPeer { peer: AcceptorId(id).into(), round_trip_ms, usual_ms: 1 };
        let mut report = HealthReport::default();
        report.symptoms = vec![late(1, 300), late(2, 30_000)];
        assert_eq!(Vec::from_iter(unreached(&report)), [AcceptorId(2).into()]);
    }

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
        let diagnosis = diagnose(&Cluster::example((3, 1, 1), ""), &reports.into(), &[a3]);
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
