//! Divergence detection: checks that all learners have the same state at the same slot (safety rule
//! S7), and reacts if this learner's state differs from a peer's.
//!
//! Each applied slot has a *hash chain*: one number that summarizes the log and the state up to
//! that slot. Learners exchange some of these numbers periodically. If they differ from those of
//! another learner of the roster (a *member*), the learner searches for the first slot that
//! differs.
//!
//! Either of the two learners may be the wrong one, so both *suspect divergence*. Such a learner
//! serves no client, sends no snapshot, and writes no checkpoint, because a wrong answer is worse
//! than none. There are three outcomes:
//!
//! 1. A majority of the learners agrees with this learner. It serves again, and logs which peer
//!    differs.
//! 2. A majority differs from this learner. It halts, and reports the slot.
//! 3. There is no majority, as with only two learners. The suspicion remains, even across restarts,
//!    until another learner answers or the operator declares one state correct. Learners that
//!    differ from the declared state then halt.
//!
//! Observers compare their states too, but don't count towards any majority.

mod hash_chain;
mod key_digests;

use synod_protocol::message::{StateHashes, ToLearner};
use synod_protocol::role::Delay;
use synod_protocol::{HaltCause, LearnerId, Slot};
use synod_store::Storage;
use tracing::{error, info, warn};

use crate::quiescence::Repeats;
use crate::state::State;
use crate::timer::{Out, Timer};
use hash_chain::{Comparisons, HashChains, PeerComparison};
pub(crate) use key_digests::digest_page;

/// Maximum number of chains, and of requests for chains, that are read from one message.
pub(crate) const MAX_CHAINS_PER_MESSAGE: usize = 64;
/// Before an outvoted learner halts, it searches for the first slot that differs, in order to
/// report it. The search may take at most this many ticks.
const MAX_SEARCH_TICKS: u64 = 10;

/// The result of comparing this learner's state with the states of the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Verdict {
    /// This learner may serve. Either a majority agrees with it, or no member is known to differ.
    /// Members whose state the operator has declared wrong are ignored.
    Consistent,
    /// The state hash differs from a peer's, and it is still unknown which state is correct.
    Suspected,
    /// The state hash differs from that of a majority, or from that of the learner that the
    /// operator has declared correct.
    Outvoted,
}

/// This learner's hash chains, and the results of comparing them with the peers' chains.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DivergenceDetector {
    /// The hash chains of the applied slots.
    chains: HashChains,
    comparisons: Comparisons,
    /// The number of ticks for which the verdict hasn't been `Consistent`. It restarts at zero when
    /// the operator declares this learner's state wrong.
    search_ticks: u64,
    /// The differences that were already logged, so that each is logged only once.
    logged: Vec<(LearnerId, PeerComparison)>,
    /// The peers whose states the operator has declared wrong. A peer is removed once it agrees.
    overruled: Vec<LearnerId>,
    /// The peer whose state the operator has declared correct, if that state differs from this
    /// learner's. This learner must then halt.
    trusted: Option<LearnerId>,
    repeats: Repeats<StateHashes>,
}

impl DivergenceDetector {
    /// Creates a detector for a state at the slot `applied`, whose hash chain is `chain`. The
    /// chains of earlier slots are unknown.
    pub(crate) fn new(applied: Slot, chain: u64) -> DivergenceDetector {
        let (chains, comparisons) = (HashChains::new(applied, chain), Comparisons::default());
        DivergenceDetector {
            chains,
            comparisons,
            search_ticks: 0,
            logged: Vec::new(),
            overruled: Vec::new(),
            trusted: None,
            repeats: Repeats::new(),
        }
    }

    pub(crate) fn allow_quiescence(&mut self, peer: LearnerId, is_allowed: bool) {
        self.repeats.allow(peer.into(), is_allowed);
    }

    /// Restores the differences that were recorded before a restart.
    pub(crate) fn resume(&mut self, peers: &[(LearnerId, Slot)]) {
        peers.iter().for_each(|(peer, slot)| self.comparisons.resume(*peer, *slot));
    }

    /// The members that differ from this learner, each with the lowest slot known to differ.
    /// Members whose state the operator has declared wrong are left out.
    pub(crate) fn differing<S: Storage>(&self, state: &State<S>) -> Vec<(LearnerId, Slot)> {
        let peers = state.peers().filter(|peer| !self.overruled.contains(peer));
        peers.filter_map(|peer| Some((peer, self.comparisons.of(peer).differs?))).collect()
    }

    /// Handles the operator's declaration that the learner `right` has the correct state. Returns
    /// whether this learner's state may be wrong.
    pub(crate) fn on_trust<S: Storage>(
        &mut self,
        right: LearnerId,
        state: &State<S>,
        effects: &mut Out,
    ) -> bool {
        let compared = self.comparisons.of(right);
        if compared.differs.is_some() && (state.suspects_divergence || self.overruled.contains(&right)) {
            // The operator trusts a peer that differs from this learner, so this learner is wrong.
            // That holds even if the operator has earlier declared the same peer wrong.
            (self.trusted, self.search_ticks) = (Some(right), 0);
            self.overruled.clear();
        } else if self.verdict(state) == Verdict::Suspected {
            let differing = self.differing(state);
            if right == state.config.id || differing.iter().any(|(_, slot)| compared.equal >= *slot) {
                self.overruled.extend(differing.into_iter().map(|(peer, _)| peer));
            }
        } else {
            return state.suspects_divergence;
        }

        warn!("S7: an operator has declared the state of {right} correct");
        self.evaluate(false, state, effects)
    }

    /// Whether the operator has trusted a learner whose state differs from this learner's.
    pub(crate) fn is_declared_wrong(&self) -> bool {
        self.trusted.is_some()
    }

    #[inline]
    pub(crate) fn on_applied(&mut self, slot: Slot, chain: u64) {
        self.chains.push(slot, chain);
    }

    /// The last slot whose hash chain is recorded.
    pub(crate) fn last_slot(&self) -> Slot {
        self.chains.last_slot()
    }

    #[cfg(test)]
    pub(crate) fn chain_at(&self, slot: Slot) -> Option<u64> {
        self.chains.at(slot)
    }

    /// Restarts the chains at an installed snapshot. Earlier comparisons don't apply to the new
    /// state.
    pub(crate) fn on_installed(&mut self, applied: Slot, chain: u64) {
        (self.chains, self.comparisons) = (HashChains::new(applied, chain), Comparisons::default());
    }

    /// Sends the hash chains to all connected learners. Returns whether this learner's state may be
    /// wrong.
    pub(crate) fn on_compare_timer<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) -> bool {
        effects.set_timer(Timer::Compare, Delay::exactly(state.config.tuning.times.subscribe_ms));
        for peer in state.connected_learners() {
            let mut sent = self.chains.to_gossip();
            // Include the chain at the differing slot, so that the peer detects the difference too.
            let differs = self.comparisons.of(peer).differs;
            sent.extend(differs.and_then(|slot| Some((slot, self.chains.at(slot)?))));
            let requested = self.comparisons.probes(peer, &self.chains);
            let hashes = StateHashes { told: sent, asked: requested };

            // Repeat the message at every tick until the peer is known to agree. A peer that is
            // catching up can compare these chains only once it has reached their slots, so it
            // needs them again later.
            let agrees = differs.is_none() && self.comparisons.of(peer).equal >= self.chains.last_slot();
            let is_due =
                !agrees || self.repeats.on_tick(peer, &hashes, state.config.tuning.times.subscribe_ms);
            if is_due && !hashes.told.is_empty() {
                effects.send(peer, ToLearner::Chains(hashes));
            }
        }
        self.evaluate(true, state, effects)
    }

    /// Compares a peer's chains with ours. Returns whether this learner's state may be wrong.
    pub(crate) fn on_chains<S: Storage>(
        &mut self,
        from: LearnerId,
        StateHashes { told: received, asked: mut requested }: StateHashes,
        state: &State<S>,
        effects: &mut Out,
    ) -> bool {
        requested.truncate(MAX_CHAINS_PER_MESSAGE);
        let has_narrowed = self.comparisons.compare(from, &received, &self.chains);
        let sent: Vec<_> =
            requested.iter().filter_map(|slot| Some((*slot, self.chains.at(*slot)?))).collect();

        // Request more chains immediately only if this message narrowed the search. Otherwise two
        // learners could exchange requests forever.
        let requested = if has_narrowed { self.comparisons.probes(from, &self.chains) } else { Vec::new() };
        if !sent.is_empty() || !requested.is_empty() {
            effects.send(from, ToLearner::Chains(StateHashes { told: sent, asked: requested }));
        }
        self.evaluate(false, state, effects)
    }

    /// Updates the verdict, logs any change, and halts this process if its state must be wrong.
    /// Returns whether the state may be wrong.
    fn evaluate<S: Storage>(&mut self, is_tick: bool, state: &State<S>, effects: &mut Out) -> bool {
        // The roster isn't known yet, so a suspicion from before a restart can't be evaluated.
        if !state.rosters.now.is_known() {
            return state.suspects_divergence;
        }

        let differs = |peer: &LearnerId| self.comparisons.of(*peer).differs.is_some();
        self.overruled.retain(differs);
        self.trusted = self.trusted.filter(differs);
        let verdict = self.verdict(state);
        self.search_ticks = match verdict {
            Verdict::Consistent => 0,
            Verdict::Suspected | Verdict::Outvoted => self.search_ticks + u64::from(is_tick),
        };

        self.log_differences(state);
        match (verdict, state.suspects_divergence) {
            (Verdict::Suspected, false) => {
                warn!(
                    hint = "run `synod admin divergence`",
                    "S7: suspected divergence; not serving clients until it is known which learner's \
                     state is correct"
                );
            }
            (Verdict::Consistent, true) => {
                info!("S7: this learner's state is confirmed as correct; serving clients again");
            }
            (Verdict::Consistent, false) | (Verdict::Suspected, true) | (Verdict::Outvoted, _) => {}
        }

        let is_due = match self.trusted {
            // Halt only after two ticks, which gives the daemon time to record the operator's
            // decision on disk.
            Some(_) => self.search_ticks >= 2,
            None => self.is_search_over(state) || self.search_ticks >= MAX_SEARCH_TICKS,
        };
        if verdict == Verdict::Outvoted && is_due {
            effects.halt(HaltCause::Diverged.because(self.halt_message(state)));
        }
        verdict != Verdict::Consistent
    }

    fn verdict<S: Storage>(&self, state: &State<S>) -> Verdict {
        let differs =
            |peer: LearnerId| self.comparisons.of(peer).differs.filter(|_| !self.overruled.contains(&peer));
        let Some(first) = state.peers().filter_map(differs).min() else { return Verdict::Consistent };

        let vouches = |peer: &LearnerId| {
            let compared = self.comparisons.of(*peer);
            compared.differs.is_none() && compared.equal >= first
        };
        let differing = state.peers().filter_map(differs).count();
        let own = usize::from(!state.is_observer());
        let agreeing = state.peers().filter(vouches).count() + own;
        let count = state.peers().count() + own;
        let majority = count / 2 + 1;

        if agreeing >= majority && self.trusted.is_none() {
            Verdict::Consistent
        } else if differing >= majority || self.trusted.is_some() {
            Verdict::Outvoted
        } else {
            Verdict::Suspected
        }
    }

    /// Whether the first differing slot is known for every member that differs.
    fn is_search_over<S: Storage>(&self, state: &State<S>) -> bool {
        state.peers().all(|peer| {
            let PeerComparison { equal, differs } = self.comparisons.of(peer);
            differs.is_none_or(|differs| differs == equal.next())
        })
    }

    fn log_differences<S: Storage>(&mut self, state: &State<S>) {
        let connected = state.connected_learners().filter(|peer| state.is_trusted_source(*peer));
        let all = connected.chain(state.peers());
        let known: std::collections::BTreeSet<LearnerId> = all.collect();
        let differing = |peer: LearnerId| (peer, self.comparisons.of(peer));
        let differing: Vec<_> =
            known.into_iter().map(differing).filter(|(_, compared)| compared.differs.is_some()).collect();
        for (peer, compared) in &differing {
            if !self.logged.contains(&(*peer, *compared)) {
                error!(%peer, "S7: a peer's state hash differs from this learner's: {}", describe_difference(*compared));
            }
        }
        self.logged = differing;
    }

    /// The error with which the process stops.
    fn halt_message<S: Storage>(&self, state: &State<S>) -> String {
        let differing = state.peers().map(|peer| (peer, self.comparisons.of(peer)));
        let differing: Vec<_> = differing.filter(|(_, compared)| compared.differs.is_some()).collect();
        let first = differing.iter().min_by_key(|(_, compared)| compared.differs);
        let peers: Vec<_> = differing.iter().map(|(peer, _)| peer.to_string()).collect();
        let why = self.trusted.map_or("A majority of the learners disagrees with this one".into(), |right| {
            format!("An operator has declared the state of {right} correct")
        });
        format!(
            "S7: this learner's state differs from that of {}: {}. {why}, so this learner has stopped. \
             Acknowledged writes are safe on the other learners. Check this host's disk and memory, move \
             its data directory away (keep it for diagnosis), and restart the learner, which then fetches \
             the state from a peer",
            peers.join(" and "),
            first.map_or_else(String::new, |(_, compared)| describe_difference(*compared)),
        )
    }
}

/// Describes what is known about the first differing slot.
fn describe_difference(PeerComparison { equal, differs }: PeerComparison) -> String {
    match differs {
        Some(differs) if differs == equal.next() => format!("slot {differs} is the first that differs"),
        Some(differs) if equal == Slot::ZERO => {
            format!("the states differ at slot {differs}, and possibly earlier")
        }
        Some(differs) => format!("the states match at slot {equal} but differ at slot {differs}"),
        None => format!("slot {equal} doesn't differ"),
    }
}
