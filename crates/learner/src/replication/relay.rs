//! Relaying: a learner that hears no leader follows the log through whoever it can reach.
//!
//! A link between two sites may be cut while a third site reaches both. The learner then polls
//! acceptors and peers for their progress, and [catch-up](super::catch_up) fetches what they have.
//! It also asks its peers whether they hear the leader. The first that does becomes its *relay*,
//! which passes on the leader's stream one way, and clients' commands the other way. Nothing is
//! relayed twice. Safety doesn't depend on this: chosen values are the same from any source (S7).

use std::collections::BTreeMap;

use synod_protocol::message::{Chosen, Fetched, ToLearner, ToProposer};
use synod_protocol::role::{Delay, NamedTimer};
use synod_protocol::{Control, LearnerId, NodeId, Slot};
use synod_store::Storage;
use tracing::info;

use crate::state::State;
use crate::timer::Out;

/// Checks that the leader is heard, and polls if it isn't.
pub(crate) const RELAY_TIMER: NamedTimer = NamedTimer::new("relay");
/// Ticks in a row without the leader after which a learner is cut off. Each spans two heartbeats.
const SILENT_TICKS: u8 = 2;
/// Ticks after which a relay or a follower is forgotten, unless it is heard again.
const EXPIRY_TICKS: u8 = 5;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Relay {
    /// Ticks since the leader was last heard.
    silent_ticks: u8,
    /// The peer that relays for this learner, and the ticks until it is forgotten.
    via: Option<(LearnerId, u8)>,
    /// The peers to which this learner relays the stream, with the same ticks.
    followers: BTreeMap<LearnerId, u8>,
}

impl Relay {
    pub(crate) fn set_timer<S: Storage>(&self, state: &State<S>, effects: &mut Out) {
        effects.set_named_timer(RELAY_TIMER, Delay::exactly(self.tick_ms(state)));
    }

    /// The time between two ticks.
    pub(crate) fn tick_ms<S: Storage>(&self, state: &State<S>) -> u64 {
        let times = state.config.tuning.times;
        // Without a relay, the polls take the place of the leader's stream.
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

    /// Where clients' commands go: to the relay if there is one, and otherwise to the leader.
    pub(crate) fn route<S: Storage>(&self, state: &State<S>) -> Option<NodeId> {
        let relay = self.via().filter(|peer| state.is_connected(*peer));
        relay.map(NodeId::from).or_else(|| state.leader().map(NodeId::from))
    }

    /// The leader was heard. Passes its values on. This learner's tail begins at `floor()`.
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

    /// One tick, which sends a learner's `request` to its peers if it is cut off. Returns whether
    /// it must poll.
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
        // The relay's replies wait behind its stream.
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

    /// A peer that is cut off asks for help. `unsettled` is a slot that its reads wait for, and
    /// that isn't known to be chosen.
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

    /// A peer has replied that it hears the leader.
    pub(crate) fn on_hears_leader<S: Storage>(&mut self, from: LearnerId, state: &State<S>) {
        if !self.is_cut_off() || !state.is_trusted_source(from) || self.via().is_some_and(|peer| peer != from)
        {
            return;
        }
        if self.via.replace((from, EXPIRY_TICKS)).is_none() {
            info!(relay = %from, "hears no leader: follows through this peer");
        }
    }
}
