//! The faults that the torture test injects into a running cluster, one per round. Each kind of
//! fault has a name, and a function that creates a random instance of it.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use synod_protocol::AcceptorId;

use super::partition_check::WithAdminLinks;
use super::targets::Targets;
use crate::fault::both::Both;
use crate::fault::kill::{Kill, KillAfter, KillAgain, KillLeaders};
use crate::fault::links::Links;
use crate::fault::wipe::{TransferVictim, WipeAcceptor};
use crate::fault::{Fault, names};
use crate::local_cluster::RoleKind;
use crate::network::{Conditions, between};

/// A kind of fault: its name in the report, and the function that creates a random instance.
pub(super) type FaultKind = (&'static str, fn(&Targets, &mut StdRng) -> Box<dyn Fault>);

/// How many times the kind "two faults at once" appears in the list from which faults are drawn.
/// Every other kind appears once. This kind gets more weight because it has many possible
/// combinations.
const PAIR_WEIGHT: usize = 8;

/// The kinds whose name contains `word`.
pub(super) fn kinds(word: &str) -> Vec<FaultKind> {
    let pair: FaultKind = ("two faults at once", |targets, random| {
        let mut draw =
            |kinds: &[FaultKind]| kinds.choose(random).expect("there are kinds").1(targets, random);
        Box::new(Both(draw(PROCESS_FAULTS), draw(DISK_AND_NETWORK_FAULTS)))
    });
    let all = PROCESS_FAULTS.iter().chain(DISK_AND_NETWORK_FAULTS).copied().chain([pair; PAIR_WEIGHT]);
    all.filter(|(name, _)| name.contains(word)).collect()
}

/// The faults in which processes are killed or paused, or lose their disks.
const PROCESS_FAULTS: &[FaultKind] = &[
    ("kill the leader", |targets, _| targets.kill(vec![targets.leader()])),
    ("kill an acceptor", |targets, random| targets.kill(targets.sample(RoleKind::Acceptor, 1, random))),
    ("kill as many acceptors as may fail", |targets, random| {
        targets.kill(targets.sample(RoleKind::Acceptor, targets.survivable(), random))
    }),
    ("kill a quorum of acceptors", |targets, random| {
        targets.kill(targets.sample(RoleKind::Acceptor, targets.survivable() + 1, random))
    }),
    ("kill a learner", |targets, random| targets.kill(targets.sample(RoleKind::Learner, 1, random))),
    ("kill all learners", |targets, _| targets.kill(targets.all(RoleKind::Learner))),
    ("kill all proposers", |targets, _| targets.kill(targets.all(RoleKind::Proposer))),
    ("kill every process", |targets, _| targets.kill(targets.daemons())),
    ("kill a process again while it recovers", |targets, random| {
        let node = *targets.daemons().choose(random).expect("a cluster has processes");
        let uptimes_ms = (0..random.random_range(1..4)).map(|_| random.random_range(0..250)).collect();
        Box::new(KillAgain { kill: Kill::new(&targets.supervisor, vec![node]), lives_ms: uptimes_ms })
    }),
    ("kill others during an election", |targets, random| {
        let leader = targets.leader();
        let mut others = targets.sample(RoleKind::Acceptor, 1, random);
        others.extend(targets.sample(RoleKind::Proposer, 2, random).into_iter().find(|node| *node != leader));
        let (first, then) =
            (Kill::new(&targets.supervisor, vec![leader]), Kill::new(&targets.supervisor, others));
        Box::new(KillAfter { first, after_ms: random.random_range(50..600), then })
    }),
    ("kill each leader as soon as it is elected", |targets, _| {
        Box::new(KillLeaders::new(&targets.supervisor, targets.local.cluster.proposers.len() - 1))
    }),
    ("pause the leader", |targets, _| targets.pause(vec![targets.leader()])),
    ("pause an acceptor", |targets, random| targets.pause(targets.sample(RoleKind::Acceptor, 1, random))),
    ("pause a learner", |targets, random| targets.pause(targets.sample(RoleKind::Learner, 1, random))),
    ("pause every process", |targets, _| targets.pause(targets.daemons())),
    ("wipe an acceptor, let it in again", |targets, random| {
        let ids: Vec<AcceptorId> = targets.local.cluster.acceptors.keys().copied().collect();
        let acceptor = *ids.choose(random).expect("a cluster has acceptors");
        Box::new(WithAdminLinks(
            WipeAcceptor::new(acceptor, &targets.supervisor, &targets.local),
            targets.network.clone(),
        ))
    }),
    ("wipe a learner", |targets, random| targets.wipe_learner(TransferVictim::Nobody, random)),
    ("wipe a learner, kill the sender of its snapshot", |targets, random| {
        targets.wipe_learner(TransferVictim::Giver, random)
    }),
    ("wipe a learner, kill it during the snapshot", |targets, random| {
        targets.wipe_learner(TransferVictim::Receiver, random)
    }),
];

/// The faults in which disks are full or slow, or links are partitioned, delayed, throttled or
/// reset.
const DISK_AND_NETWORK_FAULTS: &[FaultKind] = &[
    ("an acceptor's disk is full", |targets, random| {
        targets.disks(targets.sample(RoleKind::Acceptor, 1, random), "full")
    }),
    ("all acceptors' disks are full", |targets, _| targets.disks(targets.all(RoleKind::Acceptor), "full")),
    ("a learner's disk is full", |targets, random| {
        targets.disks(targets.sample(RoleKind::Learner, 1, random), "full")
    }),
    ("an acceptor's disk is slow", |targets, random| {
        let faults = format!("slow={}", random.random_range(5..200));
        targets.disks(targets.sample(RoleKind::Acceptor, 1, random), faults)
    }),
    ("all disks are slow", |targets, random| {
        targets.disks(targets.local.disks().collect(), format!("slow={}", random.random_range(5..50)))
    }),
    ("cut the leader off", |targets, _| {
        let leader = targets.leader();
        targets.partition_one_way(format!("{leader} is cut off from everybody"), |from, to| {
            from == leader || to == leader
        })
    }),
    ("the leader hears nobody", |targets, _| {
        let leader = targets.leader();
        targets.partition_one_way(format!("all messages to {leader} are blocked"), |_, to| to == leader)
    }),
    ("nobody hears the leader", |targets, _| {
        let leader = targets.leader();
        targets.partition_one_way(format!("all messages from {leader} are blocked"), |from, _| from == leader)
    }),
    ("the leader reaches no quorum", |targets, random| {
        let leader = targets.leader();
        let unreachable = targets.sample_remote(leader, RoleKind::Acceptor, targets.survivable() + 1, random);
        let description = format!("{leader} is cut off from {}", names(&unreachable));
        targets.partition(description, |one, other| one == leader && unreachable.contains(&other))
    }),
    ("silent links from clients to the leader", |targets, _| {
        let leader = targets.leader();
        let description = format!("clients are cut off from {leader}");
        targets.partition(description, |one, other| one == leader && RoleKind::of(other).is_none())
    }),
    ("silent links from clients to a learner", |targets, random| {
        let learner = targets.sample(RoleKind::Learner, 1, random)[0];
        let description = format!("clients are cut off from {learner}");
        targets.partition(description, |one, other| one == learner && RoleKind::of(other).is_none())
    }),
    ("a silent link between leader and learner", |targets, random| {
        let leader = targets.leader();
        let learner = targets.sample_remote(leader, RoleKind::Learner, 1, random);
        let description = format!("{leader} and {} are cut off from each other", names(&learner));
        targets.partition(description, |one, other| one == leader && learner.contains(&other))
    }),
    ("split the network", |targets, random| {
        let half = targets.random_half(random);
        let description = format!("{} are cut off from the others", names(&half));
        targets.partition(description, |one, other| half.contains(&one) && !half.contains(&other))
    }),
    ("split the network but for a bridge", |targets, random| {
        let (half, bridge) = (targets.random_half(random), targets.sample(RoleKind::Acceptor, 1, random)[0]);
        let description = format!("{} are cut off from the others, except through {bridge}", names(&half));
        targets.partition(description, |one, other| {
            let avoids_bridge = [one, other].iter().all(|end| targets.servers.are_apart(*end, bridge));
            half.contains(&one) && !half.contains(&other) && avoids_bridge
        })
    }),
    ("a chain: each reaches its neighbours", |targets, _| {
        let description = "chain partition: low-numbered and high-numbered processes can't reach each other; those in the middle reach both".to_string();
        targets.partition(description, |one, other| {
            targets.position_percent(one).abs_diff(targets.position_percent(other)) > 50
        })
    }),
    ("distant hosts", |targets, random| {
        let delay_ms = random.random_range(5..40);
        let description = format!("every link takes up to {} ms longer", 2 * delay_ms);
        let mut conditions = || Conditions {
            delay_ms: random.random_range(0..=delay_ms),
            jitter_ms: random.random_range(0..=delay_ms),
            ..Conditions::default()
        };
        let directions =
            between(targets.network.parties()).map(|direction| (direction, conditions())).collect();
        Box::new(Links::new(&targets.network, description, directions))
    }),
    ("slow links to the leader", |targets, random| {
        let (leader, bytes_per_s) = (targets.leader(), random.random_range(50_000..1_000_000));
        let conditions = Conditions { bytes_per_s, ..Conditions::default() };
        let description = format!("each link of {leader} carries {} kB/s", bytes_per_s / 1_000);
        targets.links(description, conditions, |from, to| from == leader || to == leader)
    }),
    ("connections reset in the midst of frames", |targets, random| {
        let reset_bytes = random.random_range(5_000..200_000);
        let conditions = Conditions { reset_bytes, ..Conditions::default() };
        targets.links(
            format!("every connection is reset after about {reset_bytes} bytes"),
            conditions,
            |_, _| true,
        )
    }),
];
