//! Collects the cluster version, and the software release that each process and gateway runs.
//! Combines them with the status into the `Overview` that `synod status` prints. The same replies
//! also show whether a learner is stalled, and whether the cluster is loading.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};

use bytes::Bytes;
use prost::Message;
use serde::Serialize;
use synod_protocol::message::Status;
use synod_protocol::{Cluster, ClusterVersion, NodeId, Roster, Slot, Stage, StallReport, VersionReport};

use super::diagnosis::Diagnosis;
use super::loading::how_to_finish;
use super::problem::embedded;
use super::verdict::verdict;
use super::{
    Assessment, Background, ClusterStatus, Impact, Problem, ProblemKind, State, announced, gateways,
    open_port, poll,
};
use crate::gateway_cards::{Card, Gateways, known_gateways};
use crate::membership;
use crate::rpc::{Connection, RpcError, STATUS_TIMEOUT};
use crate::scoped_cluster::ScopedCluster;

/// The release to show for a gateway that doesn't name one in its *card*, the record with which it
/// registers at the learners. Only release 0.1.0 sends such cards.
const UNNAMED_RELEASE: &str = "0.1.0";

/// The cluster version, and the release of each process and gateway that has answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Versions {
    /// The cluster version. Absent if no process has recorded one yet.
    pub cluster_version: Option<ClusterVersion>,
    /// The cluster version that `synod admin upgrade` of this release would set.
    pub newest_cluster_version: ClusterVersion,
    /// The features that become available after the upgrade.
    pub awaiting_upgrade: Vec<&'static str>,
    /// The processes that keep the upgrade from starting, each with the reason.
    pub upgrade_blocked_by: BTreeMap<String, String>,
    /// The release of each process by its name, and of each gateway by its URL.
    pub releases: BTreeMap<String, String>,
}

/// Everything that `synod status` prints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Overview {
    /// The state of the processes.
    #[serde(flatten)]
    pub status: ClusterStatus,
    /// The processes' releases, and the cluster version.
    #[serde(flatten)]
    pub versions: Versions,
    /// What is slow, and which sites may be lost.
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// The learners whose apply loop is stalled, each with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub stalls: BTreeMap<String, StallReport>,
    /// The restore or recovery that is in progress, or was interrupted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loading: Option<Loading>,
    /// Whether the cluster serves, what may fail, and what is wrong.
    pub assessment: Assessment,
}

/// The progress of a restore or a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Loading {
    /// The number of keys loaded so far.
    pub keys: u64,
    /// Human-readable advice, with the command that finishes the load.
    pub advice: String,
}

/// Builds the card with which a gateway of this `release` registers with learners. `member` is
/// etcd's `Member` message, encoded.
pub fn gateway_card(member: &[u8], release: &str) -> Bytes {
    [member, &Card { release: release.into(), ..Card::default() }.encode_to_vec()].concat().into()
}

/// One process's release, and whether it can take part in an upgrade.
struct ReleaseReply {
    release: String,
    report: VersionReport,
    /// The reason why the process applies no slots, if it is a stalled learner.
    stall: Option<StallReport>,
    /// For a learner: its applied slot, and the progress of the load if the cluster is loading.
    progress: Option<(Slot, Option<Loading>)>,
    /// The reason why the process couldn't record a new cluster version, or apply a slot of that
    /// version.
    obstacle: Option<&'static str>,
}

async fn query_release(mut connection: Connection) -> Result<ReleaseReply, RpcError> {
    let status = connection.status().await?;
    let health = connection.counters().await?.health;
    let (report, stall) = connection.versions_and_stall().await?;

    let mut progress = None;
    if let Status::Learner(learner) = &status {
        let freshness = connection.freshness().await?;
        let loading = || Loading { keys: learner.keys, advice: how_to_finish(freshness.lineage) };
        progress = Some((freshness.applied, freshness.stage.is_some_and(Stage::is_loading).then(loading)));
    }

    let obstacle = match status {
        _ if report.supported < ClusterVersion::NEWEST => Some("older release"),
        _ if health.is_read_only => Some("read-only disk"),
        Status::Acceptor(acceptor) if acceptor.formation.cluster().is_none() => Some("not formed"),
        Status::Acceptor(acceptor) if acceptor.full => Some("full disk"),
        Status::Learner(learner) if learner.full => Some("full disk"),
        Status::Learner(learner) if learner.in_doubt => Some("suspected divergence"),
        Status::Proposer(proposer) if proposer.next_roster.is_some() => Some("reconfiguration under way"),
        Status::Acceptor(_) | Status::Proposer(_) | Status::Learner(_) => None,
    };
    let release = report.release.clone();
    Ok(ReleaseReply { release, report, stall, progress, obstacle })
}

/// Asks every member and observer for its status and its release.
pub async fn overview(cluster: &Cluster) -> Overview {
    let file = ScopedCluster::of(cluster);
    let (cluster, rosters) = &membership::current_members(&file).await;
    let (mut polled, inventory) = tokio::join!(poll(cluster), Inventory::take(&file, cluster, &rosters.now));
    polled.facts.background = inventory.background();

    let (status, mut diagnosis, assessment) = polled.conclude();
    let Releases { mut versions, stalls, loading, .. } = inventory.releases;
    diagnosis.unhealthy.extend(inventory.announced);

    // A cluster that isn't formed yet has no version, and nothing to upgrade.
    let mut states = status.processes.iter().filter_map(|process| process.state.as_ref());
    if versions.cluster_version.is_none()
        && !states.any(|state| matches!(state, State::Acceptor { cluster: Some(_), .. }))
    {
        versions.awaiting_upgrade.clear();
        versions.upgrade_blocked_by.clear();
    }
    Overview { status, versions, diagnosis, stalls, loading, assessment }
}

/// The information that needs separate requests, because the members' statuses and health reports
/// don't include it.
pub(crate) struct Inventory {
    releases: Releases,
    /// The unhealthy members that were added with `etcdctl member add` and don't vote yet, each
    /// with the reason.
    announced: Vec<(String, String)>,
    /// The addresses in our cluster file at which other clusters answer, each with a description.
    other_clusters: Vec<(String, String)>,
    /// The listed gateways that don't answer.
    missing_gateways: Vec<Problem>,
    open_port: Option<Problem>,
}

impl Inventory {
    /// Collects the inventory. `cluster` has the members that were discovered through `file`.
    pub(crate) async fn take(file: &Cluster, cluster: &ScopedCluster, roster: &Roster) -> Inventory {
        let check_gateways = async {
            let known = known_gateways(cluster).await;
            let missing = gateways::problems(file, cluster, &known).await;
            (known, missing)
        };
        let (replies, (known, missing_gateways), announced, other_clusters, open_port) = tokio::join!(
            query_releases(cluster),
            check_gateways,
            announced::troubles(cluster, roster),
            synod_link::other_clusters(cluster.affiliation_or_new(), file, cluster),
            open_port::problem(cluster)
        );
        Inventory {
            releases: releases(cluster, replies, known),
            announced,
            other_clusters,
            missing_gateways,
            open_port,
        }
    }

    pub(crate) fn background(&self) -> Background {
        let mut problems = self.missing_gateways.clone();
        problems.extend(self.open_port.clone());
        if let Some(Loading { advice, .. }) = &self.releases.loading {
            let problem = ProblemKind::Loading.at(Impact::Outage, "a backup is being restored");
            problems.push(problem.fixed_by(format!("if the restore was interrupted: {advice}")));
        }
        for (name, why) in &self.announced {
            problems.push(ProblemKind::Member.at(Impact::Unhealthy, format!("{name}: {why}")));
        }
        for (address, which) in &self.other_clusters {
            let text = format!("another cluster answers at {address}: {which}");
            let remedy = "stop it, or remove that address from the cluster file or endpoints";
            problems.push(ProblemKind::ForeignCluster.at(Impact::Unhealthy, text).fixed_by(remedy));
        }
        for fault in &self.releases.gateway_faults {
            problems.push(
                ProblemKind::Certificate.at(Impact::Unhealthy, fault).fixed_by("install a valid certificate"),
            );
        }

        Background { problems, stalled: self.releases.stalls.keys().cloned().collect() }
    }
}

/// The releases, and the other information in the same replies.
struct Releases {
    versions: Versions,
    stalls: BTreeMap<String, StallReport>,
    loading: Option<Loading>,
    /// The problems with the certificates of standalone gateways.
    gateway_faults: BTreeSet<String>,
}

pub(crate) async fn versions_of_members(cluster: &ScopedCluster) -> Versions {
    let (replies, gateways) = tokio::join!(query_releases(cluster), known_gateways(cluster));
    releases(cluster, replies, gateways).versions
}

type ReleaseReplies = Vec<(NodeId, Result<ReleaseReply, RpcError>)>;

async fn query_releases(cluster: &ScopedCluster) -> ReleaseReplies {
    cluster.poller_of_all(STATUS_TIMEOUT).once(query_release).await
}

fn releases(cluster: &ScopedCluster, answers: ReleaseReplies, gateways: Gateways) -> Releases {
    let mut cluster_version = None;
    let mut upgrade_blocked_by = BTreeMap::new();
    let mut releases = BTreeMap::new();
    let mut stalls = BTreeMap::new();
    let mut learners = Vec::new();
    for (node, answer) in answers {
        let is_observer = matches!(node, NodeId::Learner(id) if cluster.observers.contains_key(&id));
        let obstacle = match answer {
            Ok(ReleaseReply { release, report, stall, progress, obstacle }) => {
                learners.extend(progress);
                cluster_version = cluster_version.max(report.known);
                stalls.extend(stall.map(|stall| (node.to_string(), stall)));
                releases.insert(node.to_string(), release);
                obstacle
            }
            // An unreachable observer doesn't block the upgrade, because no quorum needs it. If it
            // comes back with an older release, the members refuse its connections.
            Err(_) => (!is_observer).then_some("no answer"),
        };
        upgrade_blocked_by.extend(obstacle.map(|why| (node.to_string(), why.to_string())));
    }

    let mut gateway_faults = BTreeSet::new();
    for card in gateways.running {
        let release = if card.release.is_empty() { UNNAMED_RELEASE } else { &card.release };
        let shown = |text: &str| text.escape_debug().to_string();
        releases
            .extend(card.client_urls.first().map(|url| (format!("gateway {}", shown(url)), shown(release))));
        if let Some((url, fault)) = card.client_urls.first().zip(card.certificate_fault.as_ref()) {
            gateway_faults.insert(format!("gateway {}: {}", shown(url), synod_protocol::printable(fault)));
        }
    }

    let first_missing = cluster_version.unwrap_or(ClusterVersion::V2).number().saturating_add(1);
    let missing = (first_missing..=ClusterVersion::NEWEST.number()).filter_map(ClusterVersion::new);
    let awaiting_upgrade: Vec<_> = missing.flat_map(ClusterVersion::adds).copied().collect();
    if awaiting_upgrade.is_empty() {
        upgrade_blocked_by.clear();
    }

    let newest_cluster_version = ClusterVersion::NEWEST;
    let versions =
        Versions { cluster_version, newest_cluster_version, awaiting_upgrade, upgrade_blocked_by, releases };
    let loading = learners.into_iter().max_by_key(|(applied, _)| *applied).and_then(|(_, loading)| loading);
    Releases { versions, stalls, loading, gateway_faults }
}

/// Groups names that have the same text, and formats each group with `group`. An example of the
/// result is `a1, a2 (older release); l3 (no answer)`.
fn group_by_text(texts: &BTreeMap<String, String>, group: impl Fn(&str, &str) -> String) -> String {
    let mut names = BTreeMap::<&str, Vec<&str>>::new();
    texts.iter().for_each(|(name, text)| names.entry(text).or_default().push(name));
    names.iter().map(|(text, names)| group(&names.join(", "), text)).collect::<Vec<_>>().join("; ")
}

impl Versions {
    /// The processes that keep the upgrade from starting, as human-readable text.
    pub(crate) fn blockers(&self) -> String {
        group_by_text(&self.upgrade_blocked_by, |names, why| format!("{names} ({why})"))
    }
}

impl Display for Versions {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if self.releases.is_empty() {
            return Ok(());
        }
        writeln!(
            f,
            "releases   {}",
            group_by_text(&self.releases, |names, release| format!("{release}: {names}"))
        )?;

        let numbers =
            BTreeSet::from_iter(self.releases.values().map(|release| release.split([' ', '+']).next()));
        if numbers.len() > 2 {
            writeln!(
                f,
                "warning    {} releases run together, but only two at a time are supported: upgrade the oldest one first",
                numbers.len()
            )?;
        }

        match self.cluster_version {
            Some(version) => writeln!(f, "version    cluster version {version}")?,
            None => writeln!(f, "version    no process has recorded a cluster version yet")?,
        }
        if self.awaiting_upgrade.is_empty() {
            return Ok(());
        }
        let (newest, features) = (self.newest_cluster_version, self.awaiting_upgrade.join(", "));
        writeln!(
            f,
            "upgrade    `synod admin upgrade` raises the version to {newest}, which adds: {features}"
        )?;
        if !self.upgrade_blocked_by.is_empty() {
            writeln!(f, "           it waits for {}", self.blockers())?;
        }
        Ok(())
    }
}

impl Overview {
    /// The reasons why the cluster doesn't serve, or why members aren't healthy. Observers are
    /// ignored.
    pub fn defects(&self) -> Vec<String> {
        self.assessment.defects().map(ToString::to_string).collect()
    }
}

impl Display for Overview {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut states = self.status.processes.iter().filter_map(|process| process.state.as_ref());
        let warning = if states.any(|state| matches!(state, State::Learner { in_doubt: true, .. })) {
            "warning    the states of learners differ: run `synod admin divergence`\n"
        } else {
            ""
        };
        let line = |(learner, stall): (_, &StallReport)| {
            format!("stalled    {learner}: {}\n", embedded(&stall.reason))
        };
        let stalls: String = self.stalls.iter().map(line).collect();
        let loading = self.loading.as_ref().map_or(String::new(), |Loading { keys, advice }| {
            format!(
                "loading    a backup is being restored, so the cluster serves no client: {keys} keys so far\n           if the restore was interrupted: {advice}\n"
            )
        });

        // List the unhealthy processes only while there is a leader. Otherwise, they would all just
        // report that there is no leader.
        let mut unhealthy = String::new();
        if self.status.leader.is_some() && !self.diagnosis.unhealthy.is_empty() {
            unhealthy = format!(
                "unhealthy  {}\n",
                group_by_text(&self.diagnosis.unhealthy, |names, why| format!("{names}: {why}"))
            );
        }

        self.status.write_with(
            f,
            &self.assessment,
            &self.diagnosis,
            &format_args!("{}{unhealthy}{warning}{stalls}{loading}", self.versions),
        )?;
        writeln!(f, "\nverdict    {}", verdict(&self.assessment))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::assess;

    #[test]
    fn a_third_release_gets_a_warning() {
        let warns = |releases: [&str; 3]| {
            let versions = Versions {
                cluster_version: None,
                newest_cluster_version: ClusterVersion::NEWEST,
                awaiting_upgrade: Vec::new(),
                upgrade_blocked_by: BTreeMap::new(),
                releases: (1..)
                    .zip(releases)
                    .map(|(id, release)| (format!("a{id}"), release.into()))
                    .collect(),
            };
            versions.to_string().contains("warning")
        };
        assert!(warns(["0.1.1", "0.1.2", "0.1.3"]));
        assert!(!warns(["0.1.2", "0.1.3 (abc)", "0.1.3"]));
    }

    #[test]
    fn a_stalled_learner_adds_one_line() {
        let status = assess(&Cluster::example((3, 1, 2), ""), Vec::new());
        let versions = Versions {
            cluster_version: None,
            newest_cluster_version: ClusterVersion::NEWEST,
            awaiting_upgrade: Vec::new(),
            upgrade_blocked_by: BTreeMap::new(),
            releases: BTreeMap::new(),
        };
        let mut overview = Overview {
            status,
            versions,
            diagnosis: Diagnosis::default(),
            stalls: BTreeMap::new(),
            loading: None,
            assessment: Assessment::default(),
        };
        let without_stalls = format!("{}\nverdict    {}\n", overview.status, verdict(&overview.assessment));
        assert_eq!(overview.to_string(), without_stalls);
        overview.stalls.insert("l2".into(), StallReport::new("name", "the reason"));
        assert_eq!(
            overview.to_string(),
            without_stalls.replace("\nNODE", "stalled    l2: the reason\n\nNODE")
        );
    }
}
