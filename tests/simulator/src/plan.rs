//! What a seed means: the cluster, its settings, the network and the faults of one run. All of it
//! is drawn before the run begins.
//!
//! Swarm testing (Groce et al., 2012): every seed switches each kind of fault on or off, and draws
//! how bad it is. So some runs have a single kind of fault, and some have all kinds. A plan is
//! plain data: the shrinker removes faults and clients from it, and runs it again.

mod cluster;
mod fair_scheduling;
mod hosts;
mod sites;
mod slowness;
mod stores;
mod value_limit;

use std::collections::BTreeMap;

use synod_journal::Options;
use synod_protocol::cluster::{Cluster, Protection};
use synod_protocol::metamorphic::SmallCaps;
use synod_protocol::transport::timeouts::{RoundTrips, Timeouts};
use synod_protocol::{ClientId, DiskId, LearnerId, NodeId, Roster};

use crate::fault::{self, Fault};
use crate::node_indexes::NodeIndexes;
use crate::random::Random;
pub use hosts::{Bandwidth, Hosts, Way};
pub use sites::Lasting;
pub(crate) use sites::{BACKLOG_VALUES, BULK_BYTES};
pub(crate) use slowness::SlowDisks;
pub use stores::Stores;
pub(crate) use stores::spare_learners;
pub(crate) use value_limit::RAISED_BYTES;

/// Microseconds of virtual time.
pub type Us = u64;

/// Each part of a run draws from its own stream of the seed.
pub(crate) mod stream {
    pub(crate) const PLAN: u64 = 1;
    pub(crate) const PASTS: u64 = 42;
    pub(crate) const DISASTERS: u64 = 59;
    pub(crate) const FAULTS: u64 = 2;
    pub(crate) const NETWORK: u64 = 3;
    pub(crate) const NODES: u64 = 4;
    pub(crate) const WORKLOAD: u64 = 5;
    pub(crate) const DISKS: u64 = 6;
    pub(crate) const STORES: u64 = 7;
    pub(crate) const STORE_FAULTS: u64 = 8;
    pub(crate) const CHECKPOINTS: u64 = 9;
    pub(crate) const HOSTS: u64 = 10;
    pub(crate) const USERS: u64 = 11;
    pub(crate) const STOPS: u64 = 12;
    pub(crate) const CHANGES: u64 = 13;
    pub(crate) const COPIES: u64 = 14;
    pub(crate) const AROUND: u64 = 15;
    pub(crate) const AMBUSHES: u64 = 16;
    pub(crate) const READS: u64 = 20;
    pub(crate) const SHIFTS: u64 = 60;
    pub(crate) const SITES: u64 = 72;
    pub(crate) const TOPOLOGY: u64 = 73;
    pub(crate) const SLOWNESS: u64 = 104;
    pub(crate) const SLOW_CHECKS: u64 = 105;
    pub(crate) const CAPS: u64 = 2_487;
    pub(crate) const VALUE_LIMIT: u64 = 4_739;
    pub(crate) const RAISES: u64 = 106;
    pub(crate) const FIRES: u64 = 42;
}

/// Seeds with the same remainder have the same plan.
pub(crate) const SEEDS: u64 = 1 << 40;

/// A client's id modulo this is its position among the clients. When a client has crashed, another
/// takes its position.
pub(crate) const CLIENT_POSITIONS: u64 = 64;

/// A session outlasts the time to notice a silent connection, and one or two renewals.
const SHORTEST_SESSION_MS: u64 = 1_300;

/// How the network treats messages.
#[derive(Clone, Debug)]
pub struct Weather {
    /// Messages lost, per thousand.
    pub lost: u64,
    /// Messages that come twice, per thousand.
    pub repeated: u64,
    /// Messages delayed by up to `late_us`, and so overtaken by others, per thousand.
    pub late: u64,
    /// Longest delay of a late message.
    pub late_us: Us,
    /// Whether messages of a connection keep their order and end with it, as with TCP. A late one
    /// then delays those behind it.
    pub ordered: bool,
}

impl Weather {
    /// Nothing is lost, repeated or late.
    pub(crate) const FAIR: Weather = Weather { lost: 0, repeated: 0, late: 0, late_us: 0, ordered: true };
}

/// What clients do.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Number of keys in use at a time.
    pub keys: u64,
    /// Bytes to which the values of puts are padded.
    pub value_bytes: u64,
    /// Calls of one client under way at once.
    pub at_once: u64,
    /// Longest pause between the end of a call and the next one.
    pub think_us: Us,
    /// Shortest and longest deadline of a call.
    pub deadline_us: (Us, Us),
    /// Puts, per thousand calls.
    pub puts: u64,
    /// Deletes, per thousand calls.
    pub deletes: u64,
    /// Transfers between accounts, per thousand calls.
    pub transfers: u64,
    /// Calls for leases, per thousand calls.
    pub leases: u64,
    /// Lists of many keys, per thousand calls. All others are reads of one key.
    pub lists: u64,
}

/// How fast disks are.
#[derive(Clone, Debug)]
pub struct Disks {
    /// Microseconds that a sync takes.
    pub sync_us: Us,
    /// After one in this many releases, the world checks that everything sent would survive a power
    /// loss.
    pub audit_every: u64,
    /// Size in bytes of small disks. The log between two usual checkpoints may be larger.
    pub small: BTreeMap<NodeId, u64>,
}

/// What stays broken after the faults.
#[derive(Clone, Debug)]
pub struct Ending {
    /// Processes that never come back: a minority of the acceptors, and never all of the others.
    pub dead: Vec<NodeId>,
    /// Directed pairs that stay cut. At least one proposer still reaches every acceptor.
    pub cut: Vec<(NodeId, NodeId)>,
}

/// The plan of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed that it was drawn from.
    pub seed: u64,
    /// The cluster file. Its quorums are those of the formation. It has spare acceptors, which may
    /// become members.
    pub cluster: Cluster,
    /// Number of clients at a time.
    pub clients: u64,
    /// Whether every second client acts for a user, who may now do everything, now nothing.
    pub has_users: bool,
    /// Small caps, if the run has them. Then clients also put and remove heaps of keys.
    pub caps: Option<SmallCaps>,
    /// Which processes share a host, and how far apart hosts are.
    pub hosts: Hosts,
    /// How the network treats messages.
    pub weather: Weather,
    /// What clients do.
    pub workload: Workload,
    /// The disks.
    pub disks: Disks,
    /// The journals' layout.
    pub journal: Options,
    /// How learners keep their state.
    pub stores: Stores,
    /// The faults, each with its time, in order.
    pub faults: Vec<(Us, Fault)>,
    /// When the faults end.
    pub faulty_us: Us,
    /// What stays broken afterwards.
    pub ending: Ending,
    /// What breaks for good between sites, once everything else is checked.
    pub lasting: Option<Lasting>,
}

impl Plan {
    /// From this time on, a server that starts knows the newest cluster version, and spreads it. So
    /// some clusters begin with that version, some are upgraded among their faults, and the others
    /// never.
    pub(crate) fn upgrade_us(&self) -> Option<Us> {
        match self.seed % 4 {
            1 => Some(self.faulty_us / 3),
            3 => Some(0),
            _ => None,
        }
    }

    /// Whether clients raise the limit of a value, and put values on both sides of it.
    pub(crate) fn raises_limit(&self) -> bool {
        self.cluster.limits.value_bytes < RAISED_BYTES
    }

    /// The plan of a seed. Its upper part only varies what happens during the run.
    pub fn draw(whole: u64) -> Plan {
        let seed = whole % SEEDS;
        let random = &mut Random::new(seed, stream::PLAN);
        let mut cluster = cluster::draw(random);
        let clients = random.magnitude(1, 8);
        if random.happens(200) {
            // A client that crashes leaves a session behind. It must expire before the next one can
            // be opened.
            cluster.limits.sessions = clients + random.between(1, 3);
            cluster.tuning.session_ttl_ms = random.between(SHORTEST_SESSION_MS, 2_000);
        }
        let weather = draw_weather(random);
        let at_once = random.magnitude(1, 4);
        let calls_per_s = random.magnitude(30, 500);
        if random.happens(250) {
            // Short, so that leaders follow one another quickly.
            cluster.tuning.election_timeout_ms = random.between(25, 80);
        }
        cluster.tuning.times = Timeouts::new(cluster.tuning.election_timeout_ms, RoundTrips::default());
        let workload = Workload {
            keys: random.between(1, 5),
            value_bytes: 0,
            at_once,
            think_us: 2_000_000 * clients * at_once / calls_per_s,
            deadline_us: (random.magnitude(50_000, 1_000_000), random.magnitude(1_000_000, 5_000_000)),
            puts: random.between(200, 600),
            deletes: random.between(0, 100),
            transfers: random.between(0, 100),
            leases: random.between(0, 100),
            lists: random.between(0, 300),
        };
        let (sync_us, audit_every) = (random.magnitude(50, 2_000), random.between(20, 60));
        let disks = Disks { sync_us, audit_every, small: BTreeMap::new() };
        let block_bytes = 64 << random.between(0, 6);
        let segment_bytes = (block_bytes * random.magnitude(16, 1024)).max(8 << 10);
        let prepare_step_bytes = block_bytes * random.magnitude(1, 64);
        let journal = Options { segment_bytes, block_bytes, prepare_step_bytes };
        let faulty_us = random.between(3_000_000, 9_000_000);
        let ending = draw_ending(random, &cluster);
        let mut caps = Random::new(seed, stream::CAPS);
        let mut plan = Plan {
            seed: whole,
            cluster,
            clients,
            has_users: Random::new(seed, stream::USERS).happens(250),
            caps: caps.happens(250).then(|| SmallCaps { seed, with_rules: caps.happens(500) }),
            hosts: Hosts::draw(&mut Random::new(seed, stream::HOSTS)),
            weather,
            workload,
            disks,
            journal,
            stores: Stores::none(),
            faults: Vec::new(),
            faulty_us,
            ending,
            lasting: None,
        };
        stores::draw(&mut Random::new(seed, stream::STORES), &mut plan);
        fair_scheduling::draw(seed, &mut plan);
        slowness::draw(seed, &mut plan);
        hosts::stretch(&mut plan);
        sites::draw(seed, &mut plan);
        value_limit::draw(seed, &mut plan);
        plan.faults = fault::draw(&mut Random::new(seed, stream::FAULTS), &plan);
        if plan.stores.checkpoints {
            plan.faults.extend(fault::draw_of_stores(&mut Random::new(seed, stream::STORE_FAULTS), &plan));
        }
        plan.faults.extend(fault::draw_stops(&mut Random::new(seed, stream::STOPS), &plan));
        plan.faults.extend(fault::draw_changes(&mut Random::new(seed, stream::CHANGES), &plan));
        plan.faults.extend(fault::draw_copies(&mut Random::new(seed, stream::COPIES), &plan));
        plan.faults.extend(fault::draw_around(&mut Random::new(seed, stream::AROUND), &plan));
        plan.faults.extend(fault::draw_shifts(&mut Random::new(seed, stream::SHIFTS), &plan));
        plan.faults.extend(fault::draw_reads(&mut Random::new(seed, stream::READS), &plan));
        plan.faults.extend(fault::draw_ambushes(&mut Random::new(seed, stream::AMBUSHES), &plan));
        plan.faults.extend(fault::draw_fires(&mut Random::new(seed, stream::FIRES), &plan));
        plan.faults.sort_by_key(|(at, _)| *at);
        if plan.corrupts_journals() {
            // Then even the newest votes are read from the disk.
            plan.cluster.tuning.acceptor_cache_bytes = 1;
        }
        plan
    }

    /// Whether bits flip in the journals of running acceptors: in every twentieth run with faults.
    pub(crate) fn corrupts_journals(&self) -> bool {
        self.seed.is_multiple_of(20) && self.lasting.is_none() && !self.faults.is_empty()
    }

    /// Whether roles repeat unchanged messages seldom. The other runs model connections to older
    /// releases. They include the first seeds, on which most planted bugs rely.
    pub(crate) fn allows_quiescence(&self) -> bool {
        self.seed > 300 && (1..=4).contains(&(self.seed % 7))
    }

    /// The disks that turn slow for good, in words, if there are any.
    pub fn slow_disks(&self) -> Option<String> {
        self.hosts.slow_disks.as_ref().map(SlowDisks::to_string)
    }

    /// Acceptors, proposers and configured learners.
    pub fn servers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.cluster.nodes().map(|(node, _)| node)
    }

    /// All processes. Clients have the first id of their position.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        let observers = self.cluster.observers.keys().copied().map(NodeId::from);
        self.servers()
            .chain(observers)
            .chain((1..=self.clients).map(|position| NodeId::Client(ClientId(position))))
    }

    /// The first roster: everybody but the spare acceptors.
    pub(crate) fn first(&self) -> Roster {
        let acceptors = || self.cluster.quorums.acceptors();
        let disks = acceptors().map(|id| (id, DiskId(u64::from(id.0)))).collect();
        let mut first = Roster::first(&self.cluster, disks);
        first.addresses.retain(|node, _| match node {
            NodeId::Acceptor(id) => first.quorums.contains(*id),
            NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_) => true,
        });
        first
    }

    /// Whether certificates prove the names of callers. Otherwise they are called back.
    pub(crate) fn has_certificates(&self) -> bool {
        matches!(self.cluster.protection, Protection::Tls(_))
    }

    /// An observer without any state, which joins at the end.
    pub fn latecomer(&self) -> LearnerId {
        LearnerId((self.cluster.learners.len() + self.cluster.observers.len()) as u16 + 1)
    }

    /// How fast the fastest clock runs, per thousand.
    pub(crate) fn fastest_clock(&self) -> u64 {
        let drifts = self.faults.iter().filter_map(|(_, fault)| match fault {
            Fault::Drift { per_mille, .. } => Some(*per_mille),
            _ => None,
        });
        drifts.fold(1_000, u64::max)
    }

    /// The longest round trip between two processes.
    pub fn longest_trip_us(&self) -> Us {
        self.hosts.longest_us(NodeIndexes::new(self).count())
    }

    /// The timeouts of a process whose round trips to all others are the longest in the plan.
    pub(crate) fn times(&self) -> Timeouts {
        let trip_ms = self.longest_trip_us() / 1000;
        let trips = RoundTrips { quorum_ms: trip_ms, farthest_ms: trip_ms };
        Timeouts::new(self.cluster.tuning.election_timeout_ms, trips)
    }

    /// Acceptor disks that may be lost for good: the cluster still goes on, and forgets nothing.
    pub fn spare_disks(&self) -> usize {
        let quorums = &self.cluster.quorums;
        quorums.failures_survived().min(quorums.phase2() - 1)
    }
}

fn draw_weather(random: &mut Random) -> Weather {
    let storm = |random: &mut Random, max| if random.happens(600) { random.magnitude(1, max) } else { 0 };
    match random.below(4) {
        0 => Weather::FAIR,
        1 => Weather { late: storm(random, 100), late_us: random.magnitude(1_000, 300_000), ..Weather::FAIR },
        _ => Weather {
            lost: storm(random, 300),
            repeated: storm(random, 300),
            late: storm(random, 300),
            late_us: random.magnitude(1_000, 500_000),
            ordered: false,
        },
    }
}

fn draw_ending(random: &mut Random, cluster: &Cluster) -> Ending {
    let mut ending = Ending { dead: Vec::new(), cut: Vec::new() };
    let spare = cluster.quorums.failures_survived() as u64;
    let mut some = |all: Vec<NodeId>, max: u64| {
        let mut all = all;
        random.shuffle(&mut all);
        let count = if random.happens(400) { random.between(0, max) } else { 0 };
        all.into_iter().take(count as usize).collect::<Vec<_>>()
    };
    let proposers: Vec<NodeId> = cluster.proposers.keys().map(|id| NodeId::Proposer(*id)).collect();
    let learners: Vec<NodeId> = cluster.learners.keys().map(|id| NodeId::Learner(*id)).collect();
    ending.dead.extend(some(cluster.quorums.acceptors().map(NodeId::from).collect(), spare));
    ending.dead.extend(some(proposers.clone(), proposers.len() as u64 - 1));
    ending.dead.extend(some(learners.clone(), learners.len() as u64 - 1));
    let alive: Vec<NodeId> = proposers.into_iter().filter(|id| !ending.dead.contains(id)).collect();
    if random.happens(300) {
        // A partial partition: all proposers but one reach some acceptors, or are reached by them,
        // or both, or neither.
        let cut = *random.pick(&[200, 500, 1000]);
        for proposer in &alive[1..] {
            for acceptor in cluster.quorums.acceptors().map(NodeId::from) {
                for pair in [(*proposer, acceptor), (acceptor, *proposer)] {
                    if random.happens(cut) {
                        ending.cut.push(pair);
                    }
                }
            }
        }
    }
    ending
}
