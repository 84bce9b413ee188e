//! Relaying: a learner that doesn't hear from a leader follows the log through the nodes that it
//! can reach.
//!
//! Two sites may be partitioned from each other while a third site reaches both. A learner that is
//! cut off from the leader then does two things:
//!
//! - It polls acceptors and peers for their last slot, and [catch-up](super::catch_up) fetches the
//!   slots that it lacks.
//! - It asks its peers whether they hear the leader. The first peer that does becomes its *relay*,
//!   and the cut-off learner is that peer's *follower*. The relay forwards the leader's stream of
//!   chosen values in one direction, and clients' commands in the other.
//!
//! A message passes through at most one relay. Safety doesn't depend on relaying, because chosen
//! values are the same from any source.

use std::collections::BTreeMap;

use synod_protocol::message::{Chosen, Fetched, ToLearner, ToProposer};
use synod_protocol::role::Delay;
use synod_protocol::{Control, LearnerId, NodeId, Slot};
use synod_store::Storage;
use tracing::info;

use crate::state::State;
use crate::timer::{Out, Timer};

/// A learner counts as cut off after more than this many consecutive ticks without a message from
/// the leader. A tick spans two heartbeats.
const SILENT_TICKS: u8 = 2;
/// Ticks after which a relay or a follower is forgotten, unless it is heard again.
const EXPIRY_TICKS: u8 = 5;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Relay {
    /// Ticks since the leader was last heard.
    silent_ticks: u8,
    /// The peer that relays for this learner, and the ticks until it is forgotten.
    via: Option<(LearnerId, u8)>,
    /// The peers to which this learner relays the stream, each with the ticks until it is
    /// forgotten.
    followers: BTreeMap<LearnerId, u8>,
}

impl Relay {
    pub(crate) fn set_timer<S: Storage>(&self, state: &State<S>, effects: &mut Out) {
        effects.set_timer(Timer::Relay, Delay::exactly(self.tick_ms(state)));
    }

    /// The time between two ticks.
    pub(crate) fn tick_ms<S: Storage>(&self, state: &State<S>) -> u64 {
        let times = state.config.tuning.times;
        // Without a relay, the polls replace the leader's stream, so they run at the rate of
        // heartbeats.
        if self.is_cut_off() && self.via.is_none() { times.heartbeat_ms } else { times.subscribe_ms }
    }

    /// Whether the leader has been silent for a while.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.silent_ticks > SILENT_TICKS
    }

    /// The peer that relays for this learner.
    pub(crate) fn via(&self) -> Option<LearnerId> {
        self.via.filter(|_| self.is_cut_off()).map(|(peer, _)| peer)
    }

    /// The destination of clients' commands: the relay if there is one, and otherwise the leader.
    pub(crate) fn route<S: Storage>(&self, state: &State<S>) -> Option<NodeId> {
        let relay = self.via().filter(|peer| state.is_connected(*peer));
        relay.map(NodeId::from).or_else(|| state.leader().map(NodeId::from))
    }

    /// Records a message from the leader, and forwards its values to the followers. `floor` returns
    /// the first slot that this learner keeps for its peers.
    #[inline]
    pub(crate) fn on_chosen(&mut self, chosen: &Chosen, floor: impl Fn() -> Slot, effects: &mut Out) {
        self.silent_ticks = 0;
        if self.followers.is_empty() || chosen.values.is_empty() {
            return;
        }
        for follower in self.followers.keys() {
            let (first, values) = (chosen.first, chosen.values.clone());
            effects.send(
                *follower,
                ToLearner::Fetched(Fetched { first, values, held: chosen.prefix, floor: floor() }),
            );
        }
    }

    /// Counts one tick. Returns whether the learner must poll acceptors and peers.
    ///
    /// If the learner is cut off, it asks its relay to keep forwarding. Without a relay, it asks
    /// all connected peers whether they hear the leader. `request` builds the message, and its
    /// argument says whether the recipient is the relay.
    pub(crate) fn on_tick<S: Storage>(
        &mut self,
        request: impl Fn(bool) -> Control,
        state: &State<S>,
        effects: &mut Out,
    ) -> bool {
        let is_heard = state.has_transfer(state.leader.proposer);
        self.silent_ticks = if is_heard { 0 } else { self.silent_ticks.saturating_add(1) };
        self.followers.retain(|_, ticks| {
            *ticks -= 1;
            *ticks > 0
        });

        // Don't expire the relay while a large message from it is still arriving. Its replies to
        // this learner's requests are queued behind that message.
        let is_streaming = self.via().is_some_and(|peer| state.has_transfer(peer));
        let via = self.via.filter(|_| self.is_cut_off());
        self.via = via.and_then(|(peer, ticks)| Some((peer, ticks.checked_sub(u8::from(!is_streaming))?)));
        self.set_timer(state, effects);

        if !self.is_cut_off() {
            return false;
        }
        match self.via() {
            Some(peer) => effects.send_control(peer, request(true)),
            None => {
                let peers = state.peers().filter(|peer| state.is_connected(*peer));
                peers.for_each(|peer| effects.send_control(peer, request(false)));
            }
        }
        !is_streaming
    }

    /// Handles the request of a cut-off peer, if this learner hears the leader. `unsettled` is a
    /// slot that the peer's reads wait for, but that isn't known to be chosen. The leader is asked
    /// to get a value chosen in that slot.
    pub(crate) fn on_follow<S: Storage>(
        &mut self,
        from: LearnerId,
        wants_stream: bool,
        unsettled: Option<Slot>,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let Some(leader) = state.leader().filter(|_| !self.is_cut_off() && !state.suspects_divergence) else {
            return;
        };
        effects.send_control(from, Control::HearsLeader);
        if wants_stream {
            self.followers.insert(from, EXPIRY_TICKS);
        }
        if let Some(slot) = unsettled {
            effects.send(leader, ToProposer::Settle { slot });
        }
    }

    /// Handles a peer's reply that it hears the leader. While this learner is cut off, the first
    /// trusted peer that replies becomes the relay. The relay's later replies keep it from
    /// expiring.
    pub(crate) fn on_hears_leader<S: Storage>(&mut self, from: LearnerId, state: &State<S>) {
        if !self.is_cut_off() || !state.is_trusted_source(from) || self.via().is_some_and(|peer| peer != from)
        {
            return;
        }
        if self.via.replace((from, EXPIRY_TICKS)).is_none() {
            info!(relay = %from, "no contact with the leader; receiving the log through a peer");
        }
    }
}
