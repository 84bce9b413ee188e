//! Becoming the leader: probes, the random wait, Phase 1, and giving way to higher ballots.
//!
//! A proposer stands for election only while a learner is subscribed to it: a leader without
//! learners would soon step down again.
//!
//! Upholds S5: a ballot's round is above all that this life has used or heard of, and no ballot is
//! used twice. [`crate::phase`] adds up the replies; [`crate::safe_value`] says what to propose
//! afterwards.

use synod_protocol::message::{Promise, ToAcceptor};
use synod_protocol::role::Delay;
use synod_protocol::{AcceptorId, Ballot, Slot, Voter};
use tracing::{info, warn};

use crate::phase::{Preparing, Step};
use crate::probing::{Probing, Resolve};
use crate::{Out, Phase, Proposer, Timer, ignore_stale};

impl Proposer {
    /// Probes the acceptors again. Stops standing if the leader was heard.
    pub(crate) fn probe(&mut self, effects: &mut Out) {
        let Phase::Probing(probing) = &mut self.phase else { return };
        let jitter_ms = self.config.tuning.times.election_jitter_ms;
        if let Resolve::Waiting(most_ms) = probing.resolve {
            if !probing.may_stand(&self.rosters) {
                probing.resolve = Resolve::Watching;
                effects.cancel_timer(Timer::Stand);
            } else if jitter_ms < most_ms {
                // An acceptor seemed far away, but was only paused.
                wait(probing, jitter_ms, effects);
            }
        }
        self.send_probe(effects);
    }

    /// The random wait is over: asks once more if the leader is silent.
    pub(crate) fn confirm(&mut self, effects: &mut Out) {
        let Phase::Probing(probing) = &mut self.phase else { return };
        match probing.resolve {
            Resolve::Watching => {}
            Resolve::Waiting(_) => {
                probing.resolve = Resolve::Confirming;
                probing.next_probe();
                let patience_ms = self.config.tuning.times.election_timeout_ms;
                effects.set_timer(Timer::Stand, Delay::exactly(patience_ms));
                self.send_probe(effects);
            }
            Resolve::Confirming => probing.resolve = Resolve::Watching,
        }
    }

    fn send_probe(&mut self, effects: &mut Out) {
        let Phase::Probing(probing) = &self.phase else { return };
        self.probes = probing.probe;
        let (probe, known) = (probing.probe, self.rosters.known());
        for acceptor in self.rosters.acceptors() {
            effects.send(acceptor, ToAcceptor::Probe { probe, known });
        }
        effects.set_timer(Timer::Probe, Delay::exactly(self.config.tuning.times.probe_ms));
    }

    pub(crate) fn on_probe_reply(
        &mut self,
        (from, disk): Voter,
        probe: u64,
        (promised, silent): (Ballot, bool),
        effects: &mut Out,
    ) {
        self.heard_of(promised);
        let heard = self.is_heard();
        let Phase::Probing(probing) = &mut self.phase else {
            return ignore_stale(from, "an answer to a probe from before Phase 1");
        };
        if probing.probe != probe {
            return ignore_stale(from, "an answer to an earlier probe");
        }
        probing.count((from, disk), promised, silent);
        self.leader_alive = probing.heard_leader().is_some_and(|ballot| ballot == self.highest_ballot);
        if !heard || !probing.may_stand(&self.rosters) {
            return;
        }
        match probing.resolve {
            Resolve::Watching => wait(probing, self.config.tuning.times.election_jitter_ms, effects),
            Resolve::Waiting(_) => {}
            Resolve::Confirming => self.prepare(Slot::FIRST, effects),
        }
    }

    /// Begins Phase 1. `floor` is the highest one that acceptors have told.
    pub(crate) fn prepare(&mut self, floor: Slot, effects: &mut Out) {
        // S5: higher than any round this life has used or seen, so never the ballot of an earlier
        // leadership.
        let round = self.highest_round + 1;
        let ballot = Ballot { round, proposer: self.config.id, life: self.config.life };
        assert!(ballot > self.highest_ballot, "S5: {ballot:?} is not above {:?}", self.highest_ballot);
        self.heard_of(ballot);
        info!(%ballot, "prepares");
        let positions = self.positions.clone();
        self.phase = Phase::Preparing(Preparing::new(ballot, &self.rosters, positions, floor));
        let set = [Timer::Probe, Timer::Stand, Timer::Heartbeat, Timer::Heal, Timer::Check, Timer::Thrifty];
        set.into_iter().for_each(|timer| effects.cancel_timer(timer));
        effects
            .set_timer(Timer::PrepareTimeout, Delay::exactly(self.config.tuning.times.election_timeout_ms));
        self.ask_for_promises(effects);
    }

    pub(crate) fn ask_for_promises(&mut self, effects: &mut Out) {
        let Phase::Preparing(preparing) = &self.phase else { return };
        for acceptor in preparing.rosters.acceptors() {
            if let Some(after) = preparing.wanted(acceptor) {
                // Positions go first: a disk that went back must learn of it before it promises.
                if let Some(positions) = preparing.positions() {
                    effects.send(acceptor, ToAcceptor::Reached { ballot: preparing.ballot, positions });
                }
                effects.send(acceptor, ToAcceptor::Prepare { ballot: preparing.ballot, after });
            }
        }
        effects.set_timer(Timer::Resend, Delay::exactly(self.config.tuning.times.resend_ms));
    }

    pub(crate) fn on_promise(&mut self, from: AcceptorId, promise: Promise, effects: &mut Out) {
        let ballot = promise.ballot;
        let Phase::Preparing(preparing) = &mut self.phase else {
            return ignore_stale(from, "a promise outside Phase 1");
        };
        if preparing.ballot != ballot {
            return ignore_stale(from, "a promise of another ballot");
        }
        effects
            .set_timer(Timer::PrepareTimeout, Delay::exactly(self.config.tuning.times.election_timeout_ms));
        self.positions.merge(&promise.positions);
        let known = preparing.rosters.known();
        let step = preparing.take(from, promise);
        let is_news = preparing.rosters.known() != known;
        match step {
            Step::Older => self.ignore_older_promise(from, effects),
            Step::AskMore(after) => effects.send(from, ToAcceptor::Prepare { ballot, after }),
            Step::Gap(after) => {
                ignore_stale(from, "a chunk behind a lost one");
                effects.send(from, ToAcceptor::Prepare { ballot, after });
            }
            Step::Waiting if is_news => self.ask_for_promises(effects),
            Step::Waiting => {}
            Step::Overtaken => {
                info!(%ballot, "members came in force at a higher ballot: gives up this one");
                self.step_down(effects);
            }
            Step::Done(found) => self.lead(ballot, *found, effects),
        }
    }

    /// A round of healing. It may show that Phase 1 must run again.
    pub(crate) fn on_heal(&mut self, effects: &mut Out) {
        let Phase::Leading(leading) = &mut self.phase else { return };
        effects.set_timer(Timer::Heal, Delay::exactly(self.config.tuning.times.heal_ms));
        if leading.heal(&self.config.tuning, effects) {
            let floor = leading.highest_floor();
            warn!(ballot = %leading.ballot, %floor, "acceptors have dropped slots that it needs: runs Phase 1 again");
            self.step_down(effects);
            return self.prepare(floor, effects);
        }
        leading.go_on(&self.reports, &self.subscribers, &self.config.tuning, effects);
    }

    /// S12: the acceptor's disk went back, so the acceptor must stop.
    fn ignore_older_promise(&self, from: AcceptorId, effects: &mut Out) {
        let Phase::Preparing(preparing) = &self.phase else { return };
        ignore_stale(from, "a promise on a disk that went back (S12)");
        if let Some(positions) = preparing.positions() {
            effects.send(from, ToAcceptor::Reached { ballot: preparing.ballot, positions });
        }
    }

    pub(crate) fn on_nack(&mut self, from: AcceptorId, ballot: Ballot, promised: Ballot, effects: &mut Out) {
        self.heard_of(promised);
        let current = match &self.phase {
            Phase::Probing(_) => None,
            Phase::Preparing(preparing) => Some(preparing.ballot),
            Phase::Leading(leading) => Some(leading.ballot),
        };
        if current != Some(ballot) || promised <= ballot {
            return ignore_stale(from, "a refusal of another ballot");
        }
        info!(%ballot, %promised, %from, "gives way to a higher ballot");
        self.step_down(effects);
    }
}

/// Waits for a random time, so that not all proposers stand at once.
fn wait(probing: &mut Probing, most_ms: u64, effects: &mut Out) {
    probing.resolve = Resolve::Waiting(most_ms);
    effects.set_timer(Timer::Stand, Delay::between(1, most_ms));
}
