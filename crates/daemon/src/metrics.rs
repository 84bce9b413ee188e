//! The daemon's Prometheus metrics.
//!
//! Nothing is counted for them alone: the numbers come from the flight recorder, the role's status,
//! and the operating system.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use synod_console::MetricsPage;
use synod_link::FailedTrial;
use synod_process::{ErrorCounters, Network};
use synod_protocol::membership::redundancy::SpareDisks;
use synod_protocol::message::{Formation, PhaseName, Status};
use synod_protocol::trace::events::{Counters, Health};
use synod_protocol::trace::histogram::DurationHistogram;
use synod_protocol::{
    Ballot, Cluster, ClusterVersion, FileReport, MemoryReport, NodeId, RoleProblem, Site, Slot, Symptom,
    Trouble, TroubleKind,
};

use crate::data_dir::used_bytes;
use crate::restart_check::is_explained;

/// The event loop's state at one moment, as plain data for a scrape.
#[derive(Clone, Debug)]
pub(crate) struct MetricsSnapshot {
    pub(crate) node: NodeId,
    /// The cluster with the members known at the moment.
    pub(crate) cluster: Cluster,
    pub(crate) complaints: ErrorCounters,
    /// Messages dropped because the peer reads too slowly.
    pub(crate) dropped: u64,
    /// Bytes of received messages.
    pub(crate) received_bytes: u64,
    /// The role's status.
    pub(crate) status: Status,
    /// The problems that the role's probes and health report show.
    pub(crate) troubles: Vec<Trouble>,
    /// The problems that a restart would find in the cluster file and the certificates.
    pub(crate) files: FileReport,
    /// The latest trial handshakes that have failed.
    pub(crate) failed_trials: Vec<FailedTrial>,
    /// Whether an acceptor may have no space for its next vote.
    pub(crate) is_disk_exhausted: bool,
    /// Whether a learner has stopped applying slots.
    pub(crate) is_stalled: bool,
    /// Whether a learner knows of an unfinished restore, recovery or import.
    pub(crate) is_loading: bool,
    /// Disks that may be lost, if the role knows.
    pub(crate) spare_disks: Option<SpareDisks>,
    /// How often the disk has cut a learner's history short.
    pub(crate) history_truncations: u64,
    /// The memory of a learner's process.
    pub(crate) memory: Option<MemoryReport>,
    /// The integrity of its files, if it has a data directory.
    pub(crate) scrub: Option<synod_protocol::scrub::ScrubReport>,
    /// For each site, why it may not be lost, if the role knows.
    pub(crate) site_losses: BTreeMap<Site, Option<String>>,
    /// What is slow or unreachable.
    pub(crate) symptoms: Vec<Symptom>,
    /// The flight recorder's counters.
    pub(crate) counts: Counters,
    /// The number of open connections.
    pub(crate) connections: usize,
    /// The nodes of the cluster file with which this one should be connected.
    pub(crate) peers: Vec<PeerStatus>,
    /// Bytes written to sockets.
    pub(crate) sent_bytes: u64,
    /// The health that trace replies report too.
    pub(crate) health: Health,
    /// The cluster version, if this process has learned one.
    pub(crate) cluster_version: Option<ClusterVersion>,
    /// Its data directory, if it has one.
    pub(crate) directory: Option<PathBuf>,
}

/// A node with which this one should be connected.
#[derive(Clone, Debug)]
pub(crate) struct PeerStatus {
    pub(crate) node: NodeId,
    pub(crate) is_up: bool,
    /// The keepalive round-trip time, once it is measured.
    pub(crate) round_trip: Option<Duration>,
}

impl PeerStatus {
    pub(crate) fn all(network: &Network) -> Vec<PeerStatus> {
        let cluster = network.cluster();
        let is_peer =
            |node: &NodeId| cluster.dials(network.node, *node) || cluster.dials(*node, network.node);
        let status = |node| PeerStatus {
            node,
            is_up: network.is_connected(node),
            round_trip: network.round_trip_time(node),
        };
        cluster.nodes().map(|(node, _)| node).filter(is_peer).map(status).collect()
    }
}

/// The facts from which the alerting rules derive the same verdict as `synod status`. The test of
/// alerts compares the two.
impl MetricsSnapshot {
    /// Whether the role would do its job at this moment, if its links worked.
    fn is_active(&self) -> bool {
        match RoleProblem::of(&self.status) {
            None => !self.is_disk_exhausted,
            Some(RoleProblem::NoCheckpoints) => !self.is_stalled,
            Some(_) => false,
        }
    }

    /// Whether the cluster could depend on the role if another member failed.
    fn is_reliable(&self) -> bool {
        // An exhausted storage quota is a problem of the whole cluster.
        let is_healthy = self.troubles.iter().all(|trouble| trouble.kind == TroubleKind::NoSpace);
        let can_restart = !self.files.is_unusable && self.files.peer_certificate.is_none();
        self.is_active() && is_healthy && can_restart && !self.is_corrupt()
    }

    fn is_corrupt(&self) -> bool {
        self.scrub.as_ref().is_some_and(|scrub| !scrub.unrepaired.is_empty())
    }
}

fn is_open(formation: &Formation) -> bool {
    matches!(formation, Formation::Open { .. })
}

/// A role's part of `/metrics`.
pub(crate) fn render(snapshot: &MetricsSnapshot) -> MetricsPage {
    let mut page = Page::default();
    page.common(snapshot);
    page.symptoms_and_sites(snapshot);
    page.fault_tolerance(snapshot);
    match &snapshot.status {
        Status::Acceptor(status) => {
            let quorums = &snapshot.cluster.quorums;
            page.gauge(
                "quorum",
                "Number of voting acceptors needed to elect a leader and commit writes",
                quorums.phase1().max(quorums.phase2()),
            );
            page.gauge(
                "acceptor_open",
                "Whether this acceptor has joined a cluster and can vote",
                u8::from(is_open(&status.formation)),
            );
            page.gauge(
                "acceptor_disk_full",
                "Whether this acceptor is refusing new votes because its disk is full",
                u8::from(status.full),
            );
            page.ballot(
                "acceptor_promised_round",
                "Round of the highest ballot that this acceptor has promised",
                status.promised,
            );
            page.slot(
                "acceptor_highest_slot",
                "Highest log slot in which this acceptor has voted",
                status.highest,
            );
            page.slot(
                "acceptor_held_slot",
                "Log slot up to which this acceptor has every chosen value",
                status.held,
            );
            page.slot(
                "acceptor_floor_slot",
                "First log slot that this acceptor keeps after log truncation",
                status.floor,
            );
        }
        Status::Proposer(status) => {
            page.gauge(
                "proposer_leading",
                "Whether this proposer is the leader",
                u8::from(status.phase == PhaseName::Leading),
            );
            page.ballot(
                "proposer_round",
                "Round of the highest ballot that this proposer knows; increases with each election",
                status.ballot,
            );
            page.slot(
                "proposer_chosen_slot",
                "Log slot up to which all slots are chosen (committed); reported by the leader",
                status.chosen,
            );
            page.gauge(
                "proposer_slots_in_flight",
                "Number of log slots that are proposed but not yet chosen",
                status.in_flight,
            );
            page.gauge(
                "proposer_queued_bytes",
                "Size of the commands that are waiting to be proposed, in bytes",
                status.queued_bytes,
            );
            page.gauge(
                "proposer_retained_bytes",
                "Size of the chosen values that are kept for learners that may still need them, in bytes",
                status.retained_bytes,
            );
            page.gauge(
                "proposer_learners",
                "Number of learners to which this proposer streams chosen log slots",
                status.learners.len(),
            );
            page.durations(
                "proposer_choose_seconds",
                "Time from proposing a log slot until it is chosen (committed)",
                &snapshot.counts.chosen,
            );
        }
        Status::Learner(status) => {
            page.slot(
                "learner_applied_slot",
                "Highest log slot that this learner has applied",
                status.applied,
            );
            page.slot(
                "learner_known_slot",
                "Highest log slot that this learner knows to be chosen (committed)",
                status.known,
            );
            page.slot(
                "learner_synced_slot",
                "Log slot of this learner's last checkpoint on disk",
                status.synced,
            );
            page.gauge("learner_keys", "Number of keys in the store", status.keys);
            page.gauge("learner_state_bytes", "Approximate size of the keys and their values", status.bytes);
            page.gauge("learner_sessions", "Number of open client sessions", status.sessions);
            page.gauge(
                "learner_waiting_reads",
                "Number of reads that are waiting for this learner to apply more of the log",
                status.waiting_reads,
            );
            page.gauge(
                "learner_in_doubt",
                "Whether this learner has stopped serving clients because its state differs from another \
                 learner's",
                u8::from(status.in_doubt),
            );
            page.gauge(
                "learner_disk_full",
                "Whether this learner's disk has no space for a checkpoint",
                u8::from(status.full),
            );
            let fetched = status.transfer.as_ref().map_or(0, |transfer| transfer.bytes);
            page.gauge(
                "learner_transferred_bytes",
                "Bytes received of the snapshot that this learner is fetching; 0 if it isn't fetching one",
                fetched,
            );
            page.counter(
                "learner_history_truncations_total",
                "Number of times that old revisions were dropped early because the disk was small, full \
                 or slow",
                snapshot.history_truncations,
            );
            let (quota, used) = status.total.map_or((0, 0), |quota| (quota.most_bytes, quota.bytes));
            page.gauge("learner_quota_bytes", "The storage quota; 0 if there is none", quota);
            page.gauge("learner_quota_used_bytes", "Bytes that count towards the storage quota", used);
            page.gauge(
                "learner_quota_exceeded",
                "Whether the storage quota is refusing writes",
                u8::from(snapshot.troubles.iter().any(|trouble| trouble.kind == TroubleKind::NoSpace)),
            );
            page.gauge(
                "learner_loading",
                "Whether a restore, recovery or import is unfinished",
                u8::from(snapshot.is_loading),
            );
            page.counter(
                "learner_writes_total",
                "Number of writes that this learner has answered",
                snapshot.counts.writes,
            );
            page.counter(
                "learner_reads_total",
                "Number of reads that this learner has answered",
                snapshot.counts.reads,
            );
            page.0
                .gauge("synod_learner_engine", "Storage engine that this learner uses, as a label")
                .labelled([("engine", &status.engine)], 1.0);
            snapshot.memory.iter().for_each(|memory| page.memory(memory));
        }
    }
    page.0
}

/// An integer that can be the value of a gauge.
trait Sample {
    fn to_f64(self) -> f64;
}

macro_rules! samples {
    ($($integer:ty),*) => {$(
        impl Sample for $integer {
            fn to_f64(self) -> f64 {
                self as f64
            }
        }
    )*};
}
samples!(u8, u16, u32, u64, usize);

/// A page whose helpers prefix each name with `synod_`.
#[derive(Default)]
struct Page(MetricsPage);

impl Page {
    fn gauge(&mut self, name: &str, help: &str, value: impl Sample) {
        self.0.gauge(&format!("synod_{name}"), help).value(value.to_f64());
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.0.counter(&format!("synod_{name}"), help).value(value as f64);
    }

    fn slot(&mut self, name: &str, help: &str, slot: Slot) {
        self.gauge(name, help, slot.0);
    }

    fn ballot(&mut self, name: &str, help: &str, ballot: Ballot) {
        self.gauge(name, help, ballot.round);
    }

    fn durations(&mut self, name: &str, help: &str, durations: &DurationHistogram) {
        let seconds = |us: u64| us as f64 / 1e6;
        let buckets = durations.cumulative_buckets().map(|(us, count)| (seconds(us), count));
        self.0.histogram(
            &format!("synod_{name}"),
            help,
            buckets,
            seconds(durations.sum_us()),
            durations.count(),
        );
    }

    fn memory(&mut self, memory: &MemoryReport) {
        self.gauge(
            "learner_memory_limit_bytes",
            "Memory limit of this learner's process, in bytes",
            memory.limit_bytes,
        );
        self.gauge(
            "learner_memory_used_bytes",
            "Memory in use that counts towards the limit of this learner's process, in bytes",
            memory.used_bytes,
        );
        self.gauge(
            "learner_move_blocked",
            "Whether this learner is running out of memory and can't switch to the disk engine",
            u8::from(memory.warning.is_some()),
        );
    }

    fn symptoms_and_sites(&mut self, MetricsSnapshot { symptoms, peers, site_losses, .. }: &MetricsSnapshot) {
        self.0.gauge("synod_slow", "Whether this process or its disk has been slow in the last few seconds");
        for part in ["disk", "process"] {
            self.0.labelled([("part", part)], f64::from(symptoms.iter().any(|it| it.kind() == part)));
        }

        self.0.gauge(
            "synod_peer_slow",
            "Whether this peer is connected, but responds much more slowly than usual or not at all",
        );
        for PeerStatus { node, is_up, .. } in peers {
            let is_slow = *is_up && symptoms.iter().any(|it| it.peer() == Some(*node));
            self.0.labelled([("peer", node)], f64::from(is_slow));
        }

        self.0.gauge(
            "synod_site_may_be_lost",
            "Whether the cluster would stay available if this site failed; reported by the leader",
        );
        for (site, obstacle) in site_losses {
            self.0.labelled([("site", site)], f64::from(obstacle.is_none()));
        }
    }

    fn fault_tolerance(&mut self, snapshot: &MetricsSnapshot) {
        self.gauge(
            "active",
            "Whether this role is able to work, not counting the state of its network connections",
            u8::from(snapshot.is_active()),
        );
        self.gauge(
            "reliable",
            "Whether this role is working, is healthy, has no corrupt data, and would be able to restart",
            u8::from(snapshot.is_reliable()),
        );

        // These series name both ends of a link, so that a rule can match it with its reverse.
        let ends = |peer: NodeId| [("node", snapshot.node), ("peer", peer)];
        self.0.gauge("synod_peer_reachable", "Whether this peer is connected, and answers in time");
        for PeerStatus { node, .. } in &snapshot.peers {
            let is_cut = snapshot.symptoms.iter().any(|symptom| symptom.unreached() == Some(*node));
            self.0.labelled(ends(*node), f64::from(!is_cut));
        }
        self.0.gauge("synod_peer_listed", "Whether the cluster file has this peer's current address");
        for PeerStatus { node, .. } in &snapshot.peers {
            self.0.labelled(ends(*node), f64::from(!snapshot.files.unlisted.contains(node)));
        }
        self.trials(snapshot);
    }

    fn trials(&mut self, snapshot: &MetricsSnapshot) {
        let MetricsSnapshot { node, cluster, peers, failed_trials, symptoms, files, .. } = snapshot;
        self.0.gauge(
            "synod_peer_trial_failed",
            "Whether the latest trial handshake with this connected peer has failed",
        );

        for peer in peers.iter().map(|peer| peer.node).filter(|peer| cluster.dials(*node, *peer)) {
            let failed =
                failed_trials.iter().find(|it| it.peer == peer && !is_explained(it, symptoms, files));

            // Timeouts have their own series, because the rules excuse them if either end is slow.
            for (cause, is_timeout) in [("error", false), ("timeout", true)] {
                let labels =
                    [("node", node.to_string()), ("peer", peer.to_string()), ("cause", cause.into())];
                self.0.labelled(labels, f64::from(failed.is_some_and(|it| it.error.is_none() == is_timeout)));
            }
        }
    }

    /// The metrics that all roles have.
    fn common(&mut self, snapshot: &MetricsSnapshot) {
        let node = snapshot.node.to_string();
        let counts = &snapshot.complaints;
        let labels =
            [("node", &node), ("cluster", &snapshot.cluster.name), ("version", &snapshot.health.version)];
        self.0.gauge("synod_info", "Identity of this process, as labels").labelled(labels, 1.0);
        self.0
            .gauge("synod_release_info", "Release and commit of this program, as labels")
            .labelled([("release", synod_console::RELEASE)], 1.0);

        let known = snapshot.cluster_version;
        let newest = ClusterVersion::NEWEST;
        self.gauge(
            "cluster_version",
            "Cluster version in effect; 0 until this process has learned it",
            known.map_or(0, ClusterVersion::number),
        );
        self.gauge(
            "cluster_version_supported",
            "The newest cluster version that this release supports",
            newest.number(),
        );
        self.gauge(
            "upgrade_pending",
            "Whether features of this release stay disabled until `synod admin upgrade` is run",
            u8::from(known.is_some_and(|known| known < newest)),
        );

        self.durations("turn_seconds", "Duration of one iteration of the event loop", &snapshot.counts.turns);
        if let Some(SpareDisks { acceptors, learners }) = snapshot.spare_disks {
            self.0.gauge(
                "synod_spare_disks",
                "Number of acceptor or learner disks that the cluster can lose and keep working; reported by \
                 the leader",
            );
            self.0.labelled([("kind", "acceptor")], acceptors.to_f64());
            self.0.labelled([("kind", "learner")], learners.to_f64());
        }

        self.gauge("connections", "Number of open connections to peers and clients", snapshot.connections);
        self.0.gauge("synod_peer_up", "Whether this peer is connected");
        for PeerStatus { node, is_up, .. } in &snapshot.peers {
            self.0.labelled([("peer", node)], f64::from(*is_up));
        }
        self.0.gauge("synod_peer_answer_seconds", "Round-trip time to this peer");
        for PeerStatus { node, round_trip, .. } in &snapshot.peers {
            if let Some(round_trip) = round_trip {
                self.0.labelled([("peer", node)], round_trip.as_secs_f64());
            }
        }

        self.counter(
            "callers_refused_total",
            "Number of incoming connections that were refused, or that closed before completing the \
             handshake",
            counts.refused.count(),
        );
        self.counter(
            "nonsense_total",
            "Number of connections that were closed because of a malformed message",
            counts.garbage.count(),
        );
        self.counter(
            "messages_dropped_total",
            "Number of messages that were dropped because the receiver read too slowly",
            snapshot.dropped,
        );
        self.counter(
            "namesakes_total",
            "Number of connection attempts by another process that uses this process's id",
            counts.namesake.count(),
        );
        self.counter("sent_bytes_total", "Bytes sent to peers and clients", snapshot.sent_bytes);
        self.counter(
            "received_bytes_total",
            "Bytes of messages received from peers and clients",
            snapshot.received_bytes,
        );

        if let Some(until) = snapshot.health.certified_until {
            self.gauge(
                "certificate_end_seconds",
                "Earliest expiry time of the certificates that this process relies on, in seconds since 1970",
                until,
            );
        }

        if let (Some(directory), Some(free_bytes)) = (&snapshot.directory, snapshot.health.free_bytes) {
            self.durations("sync_seconds", "Duration of syncs to disk", &snapshot.counts.synced);
            self.gauge("data_bytes", "Size of the data directory, in bytes", used_bytes(directory));
            self.gauge(
                "disk_free_bytes",
                "Free space on the disk of the data directory, in bytes",
                free_bytes,
            );
        }

        if let Some(scrub) = &snapshot.scrub {
            let last = scrub.last.clone().unwrap_or_default();
            self.gauge(
                "scrub_end_seconds",
                "Time when the last scrub (check of the data files) ended, in seconds since 1970; 0 \
                 before the first",
                last.ended_s,
            );
            self.gauge(
                "scrub_unchecked_files",
                "Number of files that the last scrub (check of the data files) couldn't read",
                last.unchecked.len() as u64,
            );
            self.counter(
                "scrub_corrupt_files_total",
                "Number of corrupt files found by scrubs or other reads",
                scrub.found_total,
            );
            self.gauge(
                "corrupt",
                "Whether this process has corrupt data that isn't repaired yet",
                u8::from(snapshot.is_corrupt()),
            );
        }
    }
}
