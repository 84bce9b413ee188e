//! Traces of simulated slots, from processes whose clocks differ by seconds.
//!
//! The simulation knows the true time of every event. A trace must keep the true order within each
//! process, and no message may arrive before it was sent. So the trace respects causality.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use synod_protocol::{AcceptorId, LearnerId, ProposerId};

use super::*;

const SLOT: Slot = Slot(7);
const P1: NodeId = NodeId::Proposer(ProposerId(1));
const P2: NodeId = NodeId::Proposer(ProposerId(2));
const L1: NodeId = NodeId::Learner(LearnerId(1));
const ACCEPTORS: u16 = 5;
const QUORUM: usize = 3;
/// The maximum latency between two processes, in microseconds.
const MAX_LATENCY_US: u64 = 200;
/// The maximum latency to the caller, which may be far away, in microseconds.
const MAX_CLIENT_LATENCY_US: u64 = 5_000;

fn ballot() -> Ballot {
    Ballot { round: 1, proposer: ProposerId(1), life: 9 }
}

fn around() -> SlotRange {
    SlotRange { first: Slot(5), last: Slot(8) }
}

/// A cluster in which one slot is chosen.
struct World {
    random: StdRng,
    /// True time at which each clock began.
    began_us: BTreeMap<NodeId, u64>,
    events: BTreeMap<NodeId, Vec<(u64, TraceEvent)>>,
}

impl World {
    fn new(seed: u64) -> World {
        let mut random = StdRng::seed_from_u64(seed);
        let nodes = (1..=ACCEPTORS).map(|id| AcceptorId(id).into()).chain([P1, P2, L1, CLIENT]);
        let began_us = nodes.map(|node| (node, random.random_range(0..10_000_000))).collect();
        World { random, began_us, events: BTreeMap::new() }
    }

    fn note(&mut self, node: NodeId, peer: NodeId, what: TraceEventKind, true_us: u64, sync_us: u32) {
        let at_us = true_us - self.began_us[&node];
        self.events
            .entry(node)
            .or_default()
            .push((true_us, TraceEvent { seq: 0, at_us, sync_us, peer, what }));
    }

    /// Sends a message at `sent_us`, and returns its arrival time.
    fn send(
        &mut self,
        (from, to): (NodeId, NodeId),
        summary: MessageSummary,
        sent_us: u64,
        sync_us: u32,
    ) -> u64 {
        let arrived_us = sent_us + self.random.random_range(5..MAX_LATENCY_US);
        self.note(from, to, TraceEventKind::Sent(summary), sent_us, sync_us);
        self.note(to, from, TraceEventKind::Received(summary), arrived_us, 0);
        arrived_us
    }

    /// Gets the slot chosen, and returns when the client got its reply.
    fn run(&mut self) -> u64 {
        let (ballot, slots) = (ballot(), around());
        let requested_us = self.send((CLIENT, P1), MessageSummary::Propose, 10_000_000, 0);
        let mut votes = Vec::new();
        for id in 1..=ACCEPTORS {
            let acceptor = AcceptorId(id).into();
            let heard_us =
                self.send((P1, acceptor), MessageSummary::Accept { ballot, slots }, requested_us + 3, 0);
            let sync_us = self.random.random_range(100..5_000);
            let voted_us = heard_us + u64::from(sync_us);
            votes.push(self.send(
                (acceptor, P1),
                MessageSummary::Accepted { ballot, slots },
                voted_us,
                sync_us,
            ));
        }
        votes.sort_unstable();
        let learned_us = self.send((P1, L1), MessageSummary::Chosen { ballot, slots }, votes[QUORUM - 1], 0);
        self.send((L1, CLIENT), MessageSummary::Replies { count: 3, slots }, learned_us, 0)
    }

    /// The traces of all processes except the `dead` ones.
    fn traces(&mut self, dead: &[NodeId]) -> Vec<ProcessTrace> {
        let (own, random) = (self.began_us[&CLIENT], &mut self.random);
        let mut now_us = 11_000_000;
        let mut traces = Vec::new();
        for (node, events) in &mut self.events {
            events.sort_by_key(|(true_us, _)| *true_us);
            if *node == CLIENT || dead.contains(node) {
                continue;
            }
            let mut clock_sample = || {
                let [there, back] = [0; 2].map(|_| random.random_range(5..MAX_CLIENT_LATENCY_US));
                let (requested_us, remote_us) = (now_us - own, now_us + there - self.began_us[node]);
                now_us += there + back;
                ClockSample { requested_us, remote_us, replied_us: now_us - own }
            };
            let clock_samples = (0..CLOCK_SAMPLES).map(|_| clock_sample()).collect();
            traces.push(ProcessTrace {
                node: *node,
                events: events.iter().map(|(_, event)| *event).collect(),
                clock_samples,
            });
        }
        traces
    }

    /// When, by the true clock, this message was sent or came.
    fn truth(&self, node: NodeId, peer: NodeId, summary: MessageSummary, is_sent: bool) -> u64 {
        let is_it = |event: &TraceEvent| match event.what {
            TraceEventKind::Sent(reported) => is_sent && restrict_to_slot(SLOT, reported) == summary,
            TraceEventKind::Received(reported) => !is_sent && restrict_to_slot(SLOT, reported) == summary,
            TraceEventKind::Connected | TraceEventKind::Disconnected => false,
        };
        let mut events = self.events[&node].iter().filter(|(_, event)| event.peer == peer);
        events.find(|(_, event)| is_it(event)).unwrap().0
    }
}

/// Checks the order of all steps against the true one.
fn check(world: &World, steps: &[Step], seed: u64) {
    let mut seen: BTreeMap<NodeId, Vec<(u64, u64)>> = BTreeMap::new();
    for step in steps {
        let Step::Message { from, to, brief: summary, sent_us, arrived_us, .. } = step else { continue };
        if let (Some(sent_us), Some(arrived_us)) = (sent_us, arrived_us) {
            assert!(sent_us <= arrived_us, "seed {seed}: an arrow points back: {step:?}");
        }
        for (node, peer, reported_us, is_sent) in
            [(*from, *to, sent_us, true), (*to, *from, arrived_us, false)]
        {
            if let Some(reported_us) = reported_us {
                let true_us = world.truth(node, peer, *summary, is_sent);
                seen.entry(node).or_default().push((true_us, *reported_us));
            }
        }
    }
    // Each clock's error is bounded by the latency between the leader and the acceptors.
    let off = |node: &NodeId| seen.get(node).map(|all| all[0].1 as i64 - all[0].0 as i64);
    if let Some(leader) = off(&P1) {
        for acceptor in seen.keys().filter(|node| matches!(node, NodeId::Acceptor(_))) {
            let apart = off(acceptor).map_or(0, |acceptor| acceptor.abs_diff(leader));
            assert!(apart <= MAX_LATENCY_US, "seed {seed}: {acceptor} and {P1} are {apart} µs apart");
        }
    }
    for (node, mut moments) in seen {
        moments.sort_unstable();
        assert!(
            moments.is_sorted_by_key(|(_, reported_us)| *reported_us),
            "seed {seed}: {node} in disorder: {moments:?}"
        );
    }
    assert!(steps.is_sorted_by_key(Step::span_us), "seed {seed}");
}

#[test]
fn steps_have_their_true_order_whatever_the_clocks_show() {
    for seed in 0..300 {
        let mut world = World::new(seed);
        let replied_us = world.run() - world.began_us[&CLIENT];
        let traces = world.traces(&[]);
        let steps = steps(SLOT, &traces, Some(replied_us), QUORUM);
        // A put, and for each acceptor a request, a disk and a vote; then learner and client.
        assert_eq!(steps.len(), 1 + 3 * usize::from(ACCEPTORS) + 2, "seed {seed}: {steps:#?}");
        check(&world, &steps, seed);
        let is_answer = |step: &Step| {
            matches!(step, Step::Message { to: CLIENT, sent_us: Some(_), arrived_us: Some(_), .. })
        };
        assert!(steps.iter().any(is_answer), "seed {seed}: {steps:#?}");
    }
}

#[test]
fn votes_come_before_what_they_chose_though_the_leader_is_dead() {
    for seed in 0..300 {
        let mut world = World::new(seed);
        world.run();
        let traces = world.traces(&[P1]);
        let steps = steps(SLOT, &traces, None, QUORUM);
        check(&world, &steps, seed);
        let index = |is_it: fn(&MessageSummary) -> bool| {
            let message =
                |step: &Step| matches!(step, Step::Message { brief: summary, .. } if is_it(summary));
            steps
                .iter()
                .enumerate()
                .filter(|(_, step)| message(step))
                .map(|(index, _)| index)
                .collect::<Vec<_>>()
        };
        let votes = index(|summary| matches!(summary, MessageSummary::Accepted { .. }));
        let chosen = index(|summary| matches!(summary, MessageSummary::Chosen { .. }));
        assert!(votes[QUORUM - 1] < chosen[0], "seed {seed}: {steps:#?}");
    }
}

#[test]
fn the_last_minute_shows_a_dead_leader_an_election_and_a_lost_reply() {
    for seed in 0..300 {
        let mut world = World::new(seed);
        let killed_us = world.run() + 10_000;
        let ballot = Ballot { round: 2, proposer: ProposerId(2), life: 3 };
        for id in 1..=ACCEPTORS {
            let acceptor = AcceptorId(id).into();
            world.note(acceptor, P1, TraceEventKind::Disconnected, killed_us, 0);
            let requested_us =
                world.send((P2, acceptor), MessageSummary::Prepare { ballot }, killed_us + 20_000, 0);
            world.send((acceptor, P2), MessageSummary::Promise { ballot, votes: 0 }, requested_us + 3, 0);
        }
        let lost = AcceptorId(ACCEPTORS).into();
        let is_lost =
            |event: &TraceEvent| event.peer == lost && matches!(event.what, TraceEventKind::Received(_));
        let traces = {
            world.note(P2, L1, TraceEventKind::Connected, killed_us + 40_000, 0);
            let mut traces = world.traces(&[P1]);
            traces.iter_mut().filter(|it| it.node == P2).for_each(|it| it.events.retain(|it| !is_lost(it)));
            traces
        };

        let nodes = world.began_us.keys().copied().filter(|node| *node != CLIENT).collect();
        let (messages, gone) = (Vec::new(), Vec::new());
        let empty = LastMinute { nodes, promises: QUORUM, votes: QUORUM, silent: vec![P1], messages, gone };
        let last_minute = empty.fill(&traces, SLOT.0);
        let reported = |us: i64| (us + MINUTE_US) as u64;
        let steps = last_minute.messages.iter().map(|message| Step::Message {
            from: message.from,
            to: message.to,
            brief: message.brief,
            what: String::new(),
            why: String::new(),
            sent_us: (message.from != P1).then_some(reported(message.sent_us)),
            arrived_us: message.arrived_us.map(reported),
        });
        check(&world, &steps.collect::<Vec<_>>(), seed);
        let lost_ones: Vec<NodeId> =
            last_minute.messages.iter().filter(|it| it.is_lost).map(|message| message.from).collect();
        assert_eq!(lost_ones, [lost], "seed {seed}: {last_minute:#?}");
        let [Outage { who: P1, from_us, to_us: None }] = last_minute.gone[..] else {
            panic!("seed {seed}: {last_minute:#?}")
        };
        for message in &last_minute.messages {
            let is_later =
                matches!(message.brief, MessageSummary::Prepare { .. } | MessageSummary::Promise { .. });
            assert_eq!(message.sent_us > from_us, is_later, "seed {seed}: {message:?}");
        }
    }
}
