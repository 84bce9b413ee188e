//! Reduces the periodic messages of an idle learner. This is the learner's part of
//! [quiescence](synod_protocol::transport#quiescence), which lets idle connections go quiet.
//!
//! A learner periodically sends its subscription to the proposers, and its state hashes to other
//! learners. Such a message is repeated less often once its content has stopped changing.

use std::collections::BTreeMap;

use synod_protocol::NodeId;

/// A new message is sent at every tick for this many milliseconds. If it stays unchanged, it is
/// then repeated only at this interval.
const REPEAT_MS: u64 = 1_000;

/// Decides at which ticks a periodic message is sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Repeats<M> {
    /// For each peer whose connection allows quiescence: the latest message, and its age in ticks.
    latest: BTreeMap<NodeId, Option<(M, u64)>>,
}

impl<M: Clone + PartialEq> Repeats<M> {
    pub(crate) fn new() -> Self {
        Repeats { latest: BTreeMap::new() }
    }

    /// Sets whether the connection to `peer` allows quiescence. Call this when the connection opens
    /// or closes. The last message is forgotten, because the peer may have restarted and lost it.
    pub(crate) fn allow(&mut self, peer: NodeId, is_allowed: bool) {
        if is_allowed {
            self.latest.insert(peer, None);
        } else {
            self.latest.remove(&peer);
        }
    }

    /// Treats the next messages as new.
    pub(crate) fn reset(&mut self) {
        self.latest.values_mut().for_each(|latest| *latest = None);
    }

    /// Counts a tick of `tick_ms`. Returns whether to send `message` to `peer` at this tick.
    pub(crate) fn on_tick(&mut self, peer: impl Into<NodeId>, message: &M, tick_ms: u64) -> bool {
        let Some(latest) = self.latest.get_mut(&peer.into()) else { return true };
        let Some((_, age)) = latest.as_mut().filter(|(sent, _)| sent == message) else {
            *latest = Some((message.clone(), 0));
            return true;
        };

        *age += 1;
        let period = (REPEAT_MS / tick_ms.max(1)).max(1);
        *age < period || age.is_multiple_of(period)
    }
}

#[test]
fn only_an_unchanged_message_to_a_peer_that_allows_it_is_sent_seldom() {
    let peer = NodeId::from(synod_protocol::ProposerId(1));
    let count =
        |repeats: &mut Repeats<u8>, message| (0..10).filter(|_| repeats.on_tick(peer, &message, 100)).count();
    let mut repeats = Repeats::new();
    assert_eq!([1, 1].map(|message| count(&mut repeats, message)), [10, 10]);

    repeats.allow(peer, true);
    assert_eq!([1, 1, 1, 2, 2].map(|message| count(&mut repeats, message)), [10, 1, 1, 10, 1]);
    repeats.allow(peer, true);
    assert_eq!(count(&mut repeats, 2), 10, "a new connection starts over");
}
