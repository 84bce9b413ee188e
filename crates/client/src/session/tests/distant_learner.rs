//! I26: a client reaches a distant learner, however slow the dial, if nearby learners don't serve
//! it. A nearby learner that has recovered keeps the client.

use std::collections::BTreeMap;

use synod_protocol::LearnerId;
use synod_protocol::message::{QueryReply, QueryResult, RangePage, RangeQuery};

use super::*;
use crate::session::QueryRequest;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behavior {
    /// Answers every request.
    Serving,
    /// Answers only keepalives.
    Silent,
    /// Reports that it is joining.
    Joining,
    /// Answers other requests, but no linearizable read.
    Starving,
}

/// A learner's behavior, and its round-trip time in milliseconds. A dial takes two round trips.
type Peer = (Behavior, u64);

/// Whether a linearizable read is served within a minute.
fn is_read_served(peers: [Peer; 3]) -> bool {
    let mut harness = Harness::new();
    let peers = BTreeMap::from_iter((1..).map(|id| NodeId::from(LearnerId(id))).zip(peers));
    harness.slow.extend(peers.keys());
    harness.session.query(1, QueryRequest::Look(RangeQuery::read_barrier(0)), Default::default(), ms(60_000));

    let mut dials = BTreeMap::new();
    let mut replies = Vec::new();
    while harness.ended.is_empty() {
        harness.advance(ms(2));
        let now = harness.now;
        for node in std::mem::take(&mut harness.dialed) {
            dials.insert(node, now + 2 * ms(peers[&node].1));
        }
        for node in std::mem::take(&mut harness.hung_up) {
            replies.retain(|(_, from, _)| *from != node);
        }

        for (to, message) in std::mem::take(&mut harness.sent) {
            let Message::Learner(ToLearner::Look(query)) = message else { continue };
            let (behavior, round_trip) = peers[&to];
            let reply = match behavior {
                Behavior::Serving => empty_page(query.id),
                Behavior::Joining => ToClient::Joining,
                Behavior::Silent | Behavior::Starving => continue,
            };
            replies.push((now + ms(round_trip), to, reply));
        }

        if let Some(learner) = harness.session.router.connected_learner()
            && peers[&learner.into()].0 == Behavior::Starving
        {
            harness.session.router.on_learner_progress(now);
        }
        for (_, from, reply) in replies.extract_if(.., |(at, ..)| *at <= now) {
            harness.session.on_message(from, reply, now);
        }
        dials.retain(|node, up_at| {
            if *up_at <= now {
                harness.session.on_link_up(*node, now);
            }
            *up_at > now
        });
    }
    harness.ended[0].1.is_ok()
}

fn empty_page(id: u64) -> ToClient {
    let page = RangePage { revision: Revision(9), count: 0, found: Vec::new(), next: None };
    ToClient::Seen(QueryReply { id, slot: Slot(9), sight: QueryResult::Part(page) })
}

#[test]
fn i26_a_distant_learner_serves_a_read_that_the_nearer_ones_cannot() {
    let mut unserved = Vec::new();
    for fault in [Behavior::Joining, Behavior::Silent, Behavior::Starving] {
        for round_trip in [200, 500, 920, 1_500] {
            // The third learner is nearby, slightly nearer or farther, or never connects.
            for third in [0, round_trip - 20, round_trip + 20, 60_000] {
                let mut peers = [(fault, 0), (Behavior::Serving, round_trip), (fault, third)];
                for _ in 0..peers.len() {
                    peers.rotate_left(1);
                    if !is_read_served(peers) {
                        unserved.push(peers);
                    }
                }
            }
        }
    }
    assert!(unserved.is_empty(), "I26: the read isn't served with {unserved:?}");
}

#[test]
fn a_late_connection_replaces_the_attached_learner_only_if_that_has_not_recovered() {
    for has_recovered in [false, true] {
        let mut harness = Harness::open();
        let near = harness.learner();
        let others = [1, 2, 3].map(|id| NodeId::from(LearnerId(id))).into_iter().filter(|it| *it != near);
        harness.slow.extend(others);

        // The nearby learner times out, and the client returns to it while the other dials hang.
        harness.put(1, "a");
        harness.advance(ms(2_500));
        assert!(harness.hung_up.contains(&near));
        assert_eq!(harness.session.router.connected_learner().map(NodeId::from), Some(near));
        if has_recovered {
            harness.reply(2, PUT);
            harness.put(2, "b");
        }

        let late = *harness.slow.first().unwrap();
        harness.hung_up.clear();
        harness.session.on_link_up(late, harness.now);
        harness.step();
        let (kept, closed) = if has_recovered { (near, late) } else { (late, near) };
        assert_eq!(harness.learner(), kept);
        assert_eq!(harness.hung_up, [closed]);
    }
}
