//! A client prefers the learner in its own process, and returns to it without flapping.

use synod_protocol::message::{QueryReply, QueryResult, RangePage, RangeQuery};

use super::*;
use crate::session::QueryRequest;

/// A latency at which a learner never replies within a test.
const STALLED: u64 = 1_000_000;

/// A client with a home, and learners that answer its queries.
struct Scene {
    harness: Harness,
    home: NodeId,
    /// A learner that takes 90 ms. The others, except for the home, take 1 ms.
    far: Option<NodeId>,
    /// Whether the client begins another query when one has ended.
    is_active: bool,
    has_query: bool,
    /// When each outstanding reply arrives, its sender, and its id.
    replies: Vec<(Duration, NodeId, u64)>,
}

impl Scene {
    fn new() -> Scene {
        let mut harness = Harness::new();
        harness.session.set_home(harness.session.attached_learner());
        let home = harness.learner();
        Scene { harness, home, far: None, is_active: true, has_query: false, replies: Vec::new() }
    }

    fn is_at_home(&mut self) -> bool {
        self.harness.learner() == self.home
    }

    /// Runs for `seconds`, while the home takes `home_ms`. Returns how often the client moves.
    fn moves(&mut self, seconds: u64, home_ms: u64) -> usize {
        let end = self.harness.now + ms(seconds * 1_000);
        let mut moves = 0;
        while self.harness.now < end {
            let before = self.harness.learner();
            self.step(home_ms);
            moves += usize::from(self.harness.learner() != before);

            // An idle client runs only when a reply arrives, or when it has asked to be woken up.
            let now = self.harness.now;
            let wake = if self.is_active { Some(now) } else { self.harness.session.next_wake(now) };
            let next = self.replies.iter().map(|(at, ..)| *at).chain(wake).fold(end, Duration::min);
            self.harness.now = next.max(now + ms(1));
        }
        moves
    }

    fn step(&mut self, home_ms: u64) {
        let harness = &mut self.harness;
        for (_, from, id) in Vec::from_iter(self.replies.extract_if(.., |(at, ..)| *at <= harness.now)) {
            let page = RangePage { revision: Revision(1), count: 0, found: Vec::new(), next: None };
            let reply = QueryReply { id, slot: Slot(9), sight: QueryResult::Part(page) };
            harness.session.on_message(from, ToClient::Seen(reply), harness.now);
        }
        if self.is_active && !self.has_query {
            let query = QueryRequest::Look(RangeQuery::read_barrier(0));
            harness.session.query(1, query, Default::default(), harness.now + ms(5_000));
            self.has_query = true;
        }
        harness.step();

        for (_, result) in harness.ended() {
            assert!(result.is_ok(), "{result:?}");
            self.has_query = false;
        }
        for (to, message) in std::mem::take(&mut harness.sent) {
            let Message::Learner(ToLearner::Look(query)) = message else { continue };
            let other_ms = if Some(to) == self.far { 90 } else { 1 };
            let latency_ms = if to == self.home { home_ms } else { other_ms };
            self.replies.push((harness.now + ms(latency_ms), to, query.id));
        }
    }
}

#[test]
fn a_client_returns_once_its_home_has_been_healthy_for_a_while() {
    let mut scene = Scene::new();
    assert_eq!(scene.moves(5, 1), 0);
    assert_eq!(scene.moves(3, STALLED), 1);
    assert_eq!(scene.moves(3, 3), 0, "the home has only just recovered");
    assert_eq!(scene.moves(15, 3), 1);
    assert!(scene.is_at_home(), "the home needn't be the quickest");
}

#[test]
fn a_client_leaves_its_home_only_if_that_is_much_slower_and_stays_away_while_it_is() {
    let mut scene = Scene::new();
    assert_eq!(scene.moves(15, 28), 0);
    assert_eq!(scene.moves(15, 90), 1);
    assert_eq!(scene.moves(30, 28), 0, "between the two thresholds, nothing moves");
    assert_eq!(scene.moves(20, 10), 1);
    assert!(scene.is_at_home());
}

#[test]
fn a_client_soon_stops_returning_to_a_home_that_keeps_stalling() {
    let mut scene = Scene::new();
    let moves: usize = (0..8).map(|_| scene.moves(12, 1) + scene.moves(12, STALLED)).sum();
    assert!(moves <= 7, "it keeps returning: {moves} moves");

    assert_eq!(scene.moves(60, 1), 1);
    assert!(scene.is_at_home());
}

#[test]
fn a_client_whose_home_is_down_still_finds_the_quicker_of_the_others() {
    let mut scene = Scene::new();
    assert_eq!(scene.moves(1, STALLED), 1);
    scene.far = Some(scene.harness.learner());
    assert_eq!(scene.moves(15, STALLED), 1);
    assert!(!scene.is_at_home());
}

#[test]
fn an_idle_client_returns_to_its_home_too() {
    let mut scene = Scene::new();
    assert_eq!(scene.moves(1, STALLED), 1);
    scene.is_active = false;
    assert_eq!(scene.moves(20, 1), 1);
    assert!(scene.is_at_home());
}
