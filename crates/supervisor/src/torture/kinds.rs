//! Every kind of fault, and how one is drawn.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use synod_protocol::AcceptorId;

use super::leaks::EndedByFounder;
use super::scene::Scene;
use crate::fault::both::Both;
use crate::fault::kill::{Kill, KillAfter, KillAgain, KillLeaders};
use crate::fault::links::Links;
use crate::fault::wipe::{Meanwhile, WipeAcceptor};
use crate::fault::{Fault, names};
use crate::network::{Conditions, between};
use crate::policy::Kind;

/// A kind of fault: its name in the report, and how to draw one.
pub(super) type FaultKind = (&'static str, fn(&Scene, &mut StdRng) -> Box<dyn Fault>);

/// How often two faults at once come before any kind repeats: there are many such pairs.
const PAIRS: usize = 8;

/// The kinds whose name contains `word`.
pub(super) fn kinds(word: &str) -> Vec<FaultKind> {
    let pair: FaultKind = ("two faults at once", |scene, random| {
        let mut draw = |kinds: &[FaultKind]| kinds.choose(random).expect("there are kinds").1(scene, random);
        Box::new(Both(draw(OF_PROCESSES), draw(OF_SURROUNDINGS)))
    });
    let all = OF_PROCESSES.iter().chain(OF_SURROUNDINGS).copied().chain([pair; PAIRS]);
    all.filter(|(name, _)| name.contains(word)).collect()
}

/// Processes are killed or paused, or lose their disks.
const OF_PROCESSES: &[FaultKind] = &[
    ("kill the leader", |scene, _| scene.kill(vec![scene.leader()])),
    ("kill an acceptor", |scene, random| scene.kill(scene.some(Kind::Acceptor, 1, random))),
    ("kill as many acceptors as may fail", |scene, random| {
        scene.kill(scene.some(Kind::Acceptor, scene.survivable(), random))
    }),
    ("kill a quorum of acceptors", |scene, random| {
        scene.kill(scene.some(Kind::Acceptor, scene.survivable() + 1, random))
    }),
    ("kill a learner", |scene, random| scene.kill(scene.some(Kind::Learner, 1, random))),
    ("kill all learners", |scene, _| scene.kill(scene.all(Kind::Learner))),
    ("kill all proposers", |scene, _| scene.kill(scene.all(Kind::Proposer))),
    ("kill every process", |scene, _| scene.kill(scene.daemons())),
    ("kill a process again while it recovers", |scene, random| {
        let node = *scene.daemons().choose(random).expect("a cluster has processes");
        let lives_ms = (0..random.random_range(1..4)).map(|_| random.random_range(0..250)).collect();
        Box::new(KillAgain { kill: Kill::new(&scene.session, vec![node]), lives_ms })
    }),
    ("kill others during an election", |scene, random| {
        let leader = scene.leader();
        let mut others = scene.some(Kind::Acceptor, 1, random);
        others.extend(scene.some(Kind::Proposer, 2, random).into_iter().find(|node| *node != leader));
        let (first, then) = (Kill::new(&scene.session, vec![leader]), Kill::new(&scene.session, others));
        Box::new(KillAfter { first, after_ms: random.random_range(50..600), then })
    }),
    ("kill each leader as soon as it is elected", |scene, _| {
        Box::new(KillLeaders::new(&scene.session, scene.layout.cluster.proposers.len() - 1))
    }),
    ("pause the leader", |scene, _| scene.pause(vec![scene.leader()])),
    ("pause an acceptor", |scene, random| scene.pause(scene.some(Kind::Acceptor, 1, random))),
    ("pause a learner", |scene, random| scene.pause(scene.some(Kind::Learner, 1, random))),
    ("pause every process", |scene, _| scene.pause(scene.daemons())),
    ("wipe an acceptor, let it in again", |scene, random| {
        let ids: Vec<AcceptorId> = scene.layout.cluster.acceptors.keys().copied().collect();
        let acceptor = *ids.choose(random).expect("a cluster has acceptors");
        Box::new(EndedByFounder(
            WipeAcceptor::new(acceptor, &scene.session, &scene.layout),
            scene.network.clone(),
        ))
    }),
    ("wipe a learner", |scene, random| scene.wipe_learner(Meanwhile::Nobody, random)),
    ("wipe a learner, kill who gives it a snapshot", |scene, random| {
        scene.wipe_learner(Meanwhile::Giver, random)
    }),
    ("wipe a learner, kill it during the snapshot", |scene, random| {
        scene.wipe_learner(Meanwhile::Receiver, random)
    }),
];

/// Disks and links that are bad.
const OF_SURROUNDINGS: &[FaultKind] = &[
    ("an acceptor's disk is full", |scene, random| {
        scene.disks(scene.some(Kind::Acceptor, 1, random), "full")
    }),
    ("all acceptors' disks are full", |scene, _| scene.disks(scene.all(Kind::Acceptor), "full")),
    ("a learner's disk is full", |scene, random| scene.disks(scene.some(Kind::Learner, 1, random), "full")),
    ("an acceptor's disk is slow", |scene, random| {
        let manners = format!("slow={}", random.random_range(5..200));
        scene.disks(scene.some(Kind::Acceptor, 1, random), manners)
    }),
    ("all disks are slow", |scene, random| {
        scene.disks(scene.layout.disks().collect(), format!("slow={}", random.random_range(5..50)))
    }),
    ("cut the leader off", |scene, _| {
        let leader = scene.leader();
        scene.cut(format!("{leader} is cut off from everybody"), |from, to| from == leader || to == leader)
    }),
    ("the leader hears nobody", |scene, _| {
        let leader = scene.leader();
        scene.cut(format!("{leader} hears nobody"), |_, to| to == leader)
    }),
    ("nobody hears the leader", |scene, _| {
        let leader = scene.leader();
        scene.cut(format!("nobody hears {leader}"), |from, _| from == leader)
    }),
    ("the leader reaches no quorum", |scene, random| {
        let (leader, far) = (scene.leader(), scene.some(Kind::Acceptor, scene.survivable() + 1, random));
        let what = format!("{leader} is cut off from {}", names(&far));
        scene.cut_both(what, |one, other| one == leader && far.contains(&other))
    }),
    ("silent links from clients to the leader", |scene, _| {
        let leader = scene.leader();
        let what = format!("clients are cut off from {leader}");
        scene.cut_both(what, |one, other| one == leader && Kind::of(other).is_none())
    }),
    ("silent links from clients to a learner", |scene, random| {
        let learner = scene.some(Kind::Learner, 1, random)[0];
        let what = format!("clients are cut off from {learner}");
        scene.cut_both(what, |one, other| one == learner && Kind::of(other).is_none())
    }),
    ("a silent link between leader and learner", |scene, random| {
        let (leader, learner) = (scene.leader(), scene.some(Kind::Learner, 1, random)[0]);
        let what = format!("{leader} and {learner} are cut off from each other");
        scene.cut_both(what, |one, other| one == leader && other == learner)
    }),
    ("split the network", |scene, random| {
        let half = scene.half(random);
        let what = format!("{} are cut off from the others", names(&half));
        scene.cut_both(what, |one, other| half.contains(&one) && !half.contains(&other))
    }),
    ("split the network but for a bridge", |scene, random| {
        let (half, bridge) = (scene.half(random), scene.some(Kind::Acceptor, 1, random)[0]);
        let what = format!("but for {bridge}, {} are cut off from the others", names(&half));
        scene.cut_both(what, |one, other| {
            half.contains(&one) && !half.contains(&other) && one != bridge && other != bridge
        })
    }),
    ("a chain: each reaches its neighbours", |scene, _| {
        let what = "each process reaches only others with numbers like its own".to_string();
        scene.cut_both(what, |one, other| scene.place(one).abs_diff(scene.place(other)) > 50)
    }),
    ("distant hosts", |scene, random| {
        let delay_ms = random.random_range(5..40);
        let what = format!("every link takes up to {} ms longer", 2 * delay_ms);
        let mut conditions = || Conditions {
            delay_ms: random.random_range(0..=delay_ms),
            jitter_ms: random.random_range(0..=delay_ms),
            ..Conditions::default()
        };
        let ways = between(scene.network.parties()).map(|way| (way, conditions())).collect();
        Box::new(Links::new(&scene.network, what, ways))
    }),
    ("slow links to the leader", |scene, random| {
        let (leader, bytes_per_s) = (scene.leader(), random.random_range(50_000..1_000_000));
        let conditions = Conditions { bytes_per_s, ..Conditions::default() };
        let what = format!("each link of {leader} carries {} kB/s", bytes_per_s / 1_000);
        scene.links(what, conditions, |from, to| from == leader || to == leader)
    }),
    ("connections reset in the midst of frames", |scene, random| {
        let reset_bytes = random.random_range(5_000..200_000);
        let conditions = Conditions { reset_bytes, ..Conditions::default() };
        scene.links(
            format!("every connection is reset after about {reset_bytes} bytes"),
            conditions,
            |_, _| true,
        )
    }),
];
