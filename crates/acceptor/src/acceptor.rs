//! The acceptor's role: its handlers, in protocol order ("Paxos Made Simple", section 2.2).
//!
//! It promises ballots, votes for values, and connects to nobody. Its [`Durable`] state changes
//! only through records; a crash may lose everything else. Old values are on disk only:
//! `Effects::release` adds them to messages. Upholds S1, S2, S4, S6 (held prefix), S11, S12 and M2.

use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions};
use synod_protocol::membership::redundancy::CAUGHT_UP_SLOTS;
use synod_protocol::membership::roster::RosterVersion;
use synod_protocol::message::{
    Accept, Accepted, AcceptorStatus, Fetch, Fetched, FormStep, Promise, Status, ToAcceptor, ToClient,
    ToLearner, ToProposer,
};
use synod_protocol::role::{Delay, Effects, NamedTimer, ProtocolViolation, Role};
use synod_protocol::transport::handshake::NodeIdentity;
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{
    Ballot, ClientId, ClusterVersion, Control, HaltCause, LearnerId, NodeId, ProposerId, Rosters, Slot,
    SlotRange,
};
use tracing::{debug, error, info, warn};

use crate::chunks::VoteReader;
use crate::config::Config;
use crate::corruption::Corruption;
use crate::disk_positions::OwnPosition;
use crate::durable::{Durable, Head};
use crate::free_space::{FreeSpace, Space};
use crate::record::Record;
use crate::standing_probes::{Answer, Probe, StandingProbes};
use crate::{chunks, disk_positions, formation};

/// An acceptor's timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// No message at the promised ballot for the election timeout.
    LeaderSilent,
}

type Out = Effects<Record, Timer>;

/// Fires after the batch in which votes didn't fit, when the vote log has preallocated space.
const PREALLOCATED: NamedTimer = NamedTimer::new("preallocated");

/// What a transfer from the proposer of the promised ballot says about its leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Lead {
    /// It has led since it was last silent.
    Shown,
    /// A transfer has brought a probe since it last led: it calls the roll, or has stepped down.
    /// Further transfers don't restart the leader timer, since they may all be probes.
    Doubted,
    /// Only a transfer has ended its silence.
    Presumed,
    /// That transfer has brought a probe, so it has stepped down.
    GivenUp,
}

/// An acceptor.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Acceptor {
    config: Config,
    durable: Durable,
    /// Whether the leader of the promised ballot is silent: no message for the election timeout, or
    /// a closed connection.
    leader_silent: bool,
    /// The leader whose messages arrive as a transfer.
    trickling: Option<ProposerId>,
    lead: Lead,
    /// The duration to which the leader timer was last set, in milliseconds.
    timer_ms: u64,
    /// The votes of this batch: one reply reports them after one sync.
    reply: Option<Accepted>,
    /// Free space for votes on the disk.
    free_space: FreeSpace,
    /// The position that this acceptor reports for its disk.
    position: OwnPosition,
    /// The known corruption of its journal.
    corruption: Corruption,
    probes: StandingProbes,
}

impl Acceptor {
    /// An acceptor with the state that its journal gave back.
    pub fn new(config: Config, durable: Durable) -> Acceptor {
        let timer_ms = config.election_timeout_ms;
        Acceptor {
            config,
            position: OwnPosition::default(),
            durable,
            leader_silent: false,
            trickling: None,
            lead: Lead::Shown,
            timer_ms,
            reply: None,
            free_space: FreeSpace::default(),
            corruption: Corruption::default(),
            probes: StandingProbes::default(),
        }
    }

    /// Its durable state.
    pub fn durable(&self) -> &Durable {
        &self.durable
    }

    /// All records are on disk, so values that don't fit the cache are dropped from memory.
    pub fn on_persisted(&mut self) {
        self.durable.evict(self.config.cache_bytes);
    }

    /// Sets how many bytes of votes may be recorded until the next call.
    pub fn set_free_space(&mut self, space: Space) {
        self.free_space.set(space);
    }

    /// Bytes of the largest vote that didn't fit since the last call; 0 if all did.
    pub fn take_wanted_bytes(&mut self) -> u64 {
        self.free_space.take_wanted_bytes()
    }

    pub(crate) fn corruption_mut(&mut self) -> &mut Corruption {
        &mut self.corruption
    }

    fn record(&mut self, record: Record, effects: &mut Out) {
        self.durable.apply(&record);
        self.position.on_applied(&record, self.durable.head());
        effects.persist(record);
    }

    /// This disk, and the position that it reports (S12).
    fn disk(&self) -> DiskPosition {
        self.position.of(self.durable.head())
    }

    fn on_prepare(&mut self, from: ProposerId, ballot: Ballot, after: Slot, effects: &mut Out) {
        let promised = self.durable.head().promised;
        if ballot < promised {
            return self.refuse(from, ballot, effects);
        }
        if ballot > promised {
            info!(%ballot, %promised, "promises");
            self.flush_reply(effects);
            self.record(Record::Promised { ballot }, effects);
        }
        self.on_leader_message(effects);
        let (promise, fills) = chunks::promise(&self.durable, ballot, after, self.config.chunk_bytes);
        effects.send_filled(from, ToProposer::Promise(Promise { disk: self.disk(), ..promise }), fills);
    }

    fn on_accept(&mut self, from: ProposerId, accept: Accept, effects: &mut Out) {
        let Accept { ballot, chosen, floor, mut entries } = accept;
        let promised = self.durable.head().promised;
        if ballot < promised {
            return self.refuse(from, ballot, effects);
        }
        if self.reply.as_ref().is_some_and(|reply| reply.ballot != ballot) {
            self.flush_reply(effects);
        }
        let voted_otherwise = entries.iter().find(|entry| {
            let vote = self.durable.vote(entry.slot);
            let is_fixed = |voted: Ballot| voted == ballot || entry.slot <= self.durable.head().held;
            vote.is_some_and(|vote| is_fixed(vote.ballot) && !vote.value.is(&entry.value))
        });
        if let Some(entry) = voted_otherwise {
            if entry.slot <= self.durable.head().held {
                error!(%ballot, slot = %entry.slot, %from, "S12: refused another value for a chosen slot: other acceptors were rolled back");
                return;
            }
            error!(%ballot, slot = %entry.slot, %from, "S1: refused a second value for a slot voted on at this ballot");
            return;
        }
        self.raise_floor(floor, effects);
        let mut slots = self.reply.take().map_or_else(Vec::new, |reply| reply.slots);
        // Votes that this ballot has already are reported again, not recorded again.
        let (durable, free_space) = (&self.durable, &mut self.free_space);
        let has_voted = |slot| durable.vote(slot).is_some_and(|vote| vote.ballot >= ballot);
        let mut unfit = Vec::new();
        entries.retain(|entry| {
            if entry.slot < durable.head().floor {
                return false;
            }
            let fits = has_voted(entry.slot) || free_space.reserve(&entry.value);
            if !fits {
                unfit.push(entry.clone());
            }
            fits
        });
        if !unfit.is_empty() && free_space.defer(Accept { ballot, chosen, floor, entries: unfit }) {
            effects.set_named_timer(PREALLOCATED, Delay::exactly(1));
        }
        entries.iter().for_each(|entry| SlotRange::push(&mut slots, entry.slot));
        entries.retain(|entry| !has_voted(entry.slot));
        let held = self.durable.held_after(ballot, chosen, &entries);
        let only_held = entries.is_empty() && ballot <= self.durable.head().promised;
        if !only_held || (held > self.durable.head().held && !self.free_space.is_disk_full()) {
            self.record(Record::Voted { ballot, held, entries }, effects);
        }
        let Head { held, floor, ref rosters, .. } = *self.durable.head();
        let (disk, free_bytes, known) = (self.disk(), self.free_space.bytes(), rosters.version());
        self.reply = Some(Accepted { ballot, disk, slots, held, floor, room_bytes: free_bytes, known });
        self.on_leader_message(effects);
    }

    /// Drops the votes below a leader's floor. Its ballot was accepted here (S11).
    fn raise_floor(&mut self, floor: Slot, effects: &mut Out) {
        if floor > self.durable.head().floor {
            debug!(%floor, "drops the votes below this slot");
            self.record(Record::Truncated { floor }, effects);
        }
    }

    fn refuse(&self, from: ProposerId, ballot: Ballot, effects: &mut Out) {
        let promised = self.durable.head().promised;
        debug!(%ballot, %promised, %from, "refuses a lower ballot");
        effects.send(from, ToProposer::Nack { ballot, promised });
    }

    fn on_leader_message(&mut self, effects: &mut Out) {
        self.lead = Lead::Shown;
        self.leader_silent = false;
        self.set_leader_timer(effects);
    }

    fn set_leader_timer(&mut self, effects: &mut Out) {
        self.timer_ms = self.config.election_timeout_ms;
        effects.set_timer(Timer::LeaderSilent, Delay::exactly(self.timer_ms));
    }

    fn on_probe(&mut self, from: ProposerId, probe: u64, known: RosterVersion, effects: &mut Out) {
        // On a very narrow link, a former leader's probes would keep all rivals away (I26).
        let is_promised = from == self.durable.head().promised.proposer;
        if self.lead == Lead::Presumed && is_promised {
            self.lead = Lead::GivenUp;
            self.leader_silent = true;
            self.trickling = None;
        } else if self.lead == Lead::Shown && is_promised && self.trickling == Some(from) {
            self.lead = Lead::Doubted;
        }

        self.review_leader_timer(effects);
        self.answer_probe(Probe { from, number: probe, known }, effects);
    }

    /// Restarts a timer that was set while the network seemed far slower.
    fn review_leader_timer(&mut self, effects: &mut Out) {
        if !self.leader_silent && self.timer_ms > 2 * self.config.election_timeout_ms {
            self.set_leader_timer(effects);
        }
    }

    fn probe_answer(&self) -> Answer {
        let Head { promised, rosters, .. } = self.durable.head();
        let silent = self.leader_silent || promised.is_none();
        let is_delayed = self.trickling == Some(promised.proposer);
        Answer { promised: *promised, is_silent: silent, is_delayed, rosters: rosters.version() }
    }

    fn answer_probe(&mut self, request: Probe, effects: &mut Out) {
        let answer = self.probe_answer();
        self.probes.record(request, answer);

        let Probe { from, number: probe, known } = request;
        let Answer { promised, is_silent: silent, .. } = answer;
        let disk = self.durable.head().disk().id;
        let news = self.durable.head().rosters.if_newer_than(known);
        effects.send(from, ToProposer::ProbeReply { probe, promised, silent, disk, news });
        // The leader's own word would wait behind the transfer.
        if answer.is_delayed {
            effects.send_control(from, Control::Delayed);
        }
    }

    fn answer_standing_probes(&mut self, effects: &mut Out) {
        self.review_leader_timer(effects);
        let answer = self.probe_answer();
        while let Some(probe) = self.probes.take_outdated(answer) {
            // A proposer that has got the promise is past its pre-vote.
            if probe.from != answer.promised.proposer {
                self.answer_probe(probe, effects);
            }
        }
    }

    fn flush_reply(&mut self, effects: &mut Out) {
        if let Some(reply) = self.reply.take() {
            if self.corruption.last_slot >= reply.floor.max(Slot::FIRST) {
                effects
                    .send_control(reply.ballot.proposer, Control::AskTruncation(self.corruption.last_slot));
            }
            effects.send(reply.ballot.proposer, ToProposer::Accepted(reply));
        }
    }

    fn on_fetch(&self, fetch: Fetch) -> Option<(Fetched, chunks::Fills)> {
        let fetch = self.corruption.readable_part(fetch, self.durable.head().floor)?;
        Some(chunks::fetched(&self.durable, fetch, self.config.chunk_bytes))
    }

    /// Replies to a quorum read with the highest slot that this acceptor has voted on (S10).
    fn on_quorum_read(&self, from: LearnerId, round: u64, known: RosterVersion, effects: &mut Out) {
        let Head { highest, positions, rosters, .. } = self.durable.head();
        let (highest, positions, news) = (*highest, positions.clone(), rosters.if_newer_than(known));
        effects.send(from, ToLearner::QuorumReadReply { round, highest, disk: self.disk(), positions, news });
    }

    /// Votes for a next roster by the rules of any vote (M2), or learns of the roster in force.
    fn on_leader_rosters(
        &mut self,
        from: ProposerId,
        received: &Rosters,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        if let Some((ballot, next)) = &received.heir {
            check_ballot_owner(from, *ballot)?;
            let Head { promised, rosters, .. } = self.durable.head();
            if ballot < promised {
                self.refuse(from, *ballot, effects);
                return Ok(());
            }
            if rosters.version() == received.version() && rosters.heir != received.heir {
                error!(%ballot, number = next.number, "M2: refused to vote for a second next roster at one ballot");
                return Ok(());
            }
            self.on_leader_message(effects);
        }
        self.record_rosters(received, effects);
        Ok(())
    }

    /// Records newer rosters. An acceptor that was removed then stops (M10).
    fn record_rosters(&mut self, received: &Rosters, effects: &mut Out) {
        let mut rosters = self.durable.head().rosters.clone();
        if !rosters.merge(received) {
            return debug!(known = ?rosters.version(), received = ?received.version(), "ignores rosters that it knows");
        }
        match &rosters.heir {
            Some((ballot, next)) => info!(%ballot, number = next.number, "votes for these members"),
            None => info!(number = rosters.now.number, "these members are in force"),
        }
        self.flush_reply(effects);
        self.record(Record::Rosters { rosters }, effects);
        self.halt_if_removed(effects);
    }

    /// Ends the process if its disk is no member any more.
    fn halt_if_removed(&self, effects: &mut Out) {
        if self.durable.head().is_removed() {
            let (id, number) = (self.config.id, self.durable.head().rosters.now.number);
            effects.halt_for(HaltCause::Removed.because(format!(
                "M10: this disk of {id} was removed from the cluster (members number {number}), and isn't needed any more; don't start it \
                 again; its data directory may be deleted"
            )));
        }
    }

    fn on_positions(&mut self, from: ProposerId, ballot: Ballot, reported: DiskPositions, effects: &mut Out) {
        self.position.on_reported(&reported, self.durable.head());
        let own = self.position.for_check(self.durable.head());
        match disk_positions::check(self.durable.head(), own, from, ballot, &reported) {
            Err(why) => {
                if let Some(positions) = self.position.evidence(self.durable.head(), &reported)
                    && !self.free_space.is_disk_full()
                {
                    self.record(Record::Positions { positions }, effects);
                }
                effects.halt_for(HaltCause::LostVotes.because(why));
            }
            // The last space on a full disk is for promises and floors.
            Ok(Some(positions)) if !self.free_space.is_disk_full() => {
                self.record(Record::Positions { positions }, effects);
            }
            Ok(_) => {}
        }
    }

    fn on_form(&mut self, from: ClientId, request: u64, step: FormStep, effects: &mut Out) {
        // While it has waited to be admitted, all members that it knows may have left.
        if let FormStep::Join { cluster, rosters, .. } = &step
            && self.standing().cluster == Some(*cluster)
            && rosters.now.announces(self.config.id)
            && rosters.now.validation_error().is_none()
        {
            self.on_rosters(rosters, effects);
        }
        let refused = match formation::step(self.durable.head(), &self.config, step) {
            Ok(record) => {
                record.into_iter().for_each(|record| self.record(record, effects));
                None
            }
            Err(why) => {
                warn!(%why, "refuses a formation step");
                Some(why)
            }
        };
        let formation = self.durable.head().formation.clone();
        effects.send(from, ToClient::Formed { request, formation, refused });
    }

    fn on_status(&self) -> AcceptorStatus {
        AcceptorStatus {
            formation: self.durable.head().formation.clone(),
            promised: self.durable.head().promised,
            silent: self.leader_silent,
            floor: self.durable.head().floor,
            held: self.durable.head().held,
            highest: self.durable.head().highest,
            full: self.free_space.is_full(),
        }
    }

    /// Whether the disk belongs to a cluster. Before that, it must neither vote nor report votes
    /// (S12).
    fn is_open(&self) -> bool {
        self.durable.cluster().is_some()
    }

    fn on_open_message(
        &mut self,
        from: NodeId,
        message: ToAcceptor,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        match (message, from) {
            (ToAcceptor::Prepare { ballot, after }, NodeId::Proposer(from)) => {
                check_ballot_owner(from, ballot)?;
                self.on_prepare(from, ballot, after, effects);
            }
            (ToAcceptor::Accept(accept), NodeId::Proposer(from)) => {
                check_ballot_owner(from, accept.ballot)?;
                if accept.entries.iter().any(|entry| entry.slot < Slot::FIRST) {
                    return Err(ProtocolViolation::new(from, "slots count from 1"));
                }
                self.on_accept(from, accept, effects);
            }
            (ToAcceptor::Rosters(received), NodeId::Proposer(from)) => {
                self.on_leader_rosters(from, &received, effects)?
            }
            (ToAcceptor::Reached { ballot, positions }, NodeId::Proposer(from)) => {
                check_ballot_owner(from, ballot)?;
                self.on_positions(from, ballot, positions, effects);
            }
            (ToAcceptor::Probe { probe, known }, NodeId::Proposer(from)) => {
                self.on_probe(from, probe, known, effects);
            }
            (ToAcceptor::QuorumRead { round, known }, NodeId::Learner(from)) => {
                self.on_quorum_read(from, round, known, effects);
            }
            (ToAcceptor::Fetch(fetch), NodeId::Proposer(from)) => {
                if let Some((fetched, fills)) = self.on_fetch(fetch) {
                    effects.send_filled(from, ToProposer::Fetched(fetched), fills);
                }
            }
            (ToAcceptor::Fetch(fetch), NodeId::Learner(from)) => {
                if let Some((fetched, fills)) = self.on_fetch(fetch) {
                    effects.send_filled(from, ToLearner::Fetched(fetched), fills);
                }
            }
            (
                ToAcceptor::Prepare { .. }
                | ToAcceptor::Accept(_)
                | ToAcceptor::Probe { .. }
                | ToAcceptor::QuorumRead { .. }
                | ToAcceptor::Fetch(_)
                | ToAcceptor::Rosters(_)
                | ToAcceptor::Reached { .. }
                | ToAcceptor::Form { .. }
                | ToAcceptor::Status { .. },
                from,
            ) => return Err(ProtocolViolation::new(from, "another role sends this message")),
        }
        Ok(())
    }
}

/// Only its own proposer may use a ballot (S5).
fn check_ballot_owner(from: ProposerId, ballot: Ballot) -> Result<(), ProtocolViolation> {
    if ballot.proposer == from && !ballot.is_none() {
        Ok(())
    } else {
        Err(ProtocolViolation::new(from, format!("S5: ballot {ballot} isn't its own")))
    }
}

impl Role for Acceptor {
    type Message = ToAcceptor;
    type Record = Record;
    type Timer = Timer;

    fn on_start(&mut self, effects: &mut Out) {
        self.halt_if_removed(effects);
        if let Err(why) = disk_positions::check_own_record(self.durable.head()) {
            effects.halt_for(HaltCause::LostVotes.because(why));
        }
        // After a restart, the leader gets a whole election timeout to be heard.
        self.set_leader_timer(effects);
    }

    fn on_message(
        &mut self,
        from: NodeId,
        message: ToAcceptor,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        match (message, from) {
            (ToAcceptor::Form { request, step }, NodeId::Client(from)) => {
                self.on_form(from, request, step, effects);
            }
            (ToAcceptor::Status { request }, NodeId::Client(from)) => {
                effects.send(from, ToClient::Status { request, status: Status::Acceptor(self.on_status()) });
            }
            (message, from) if self.is_open() => {
                return self.on_open_message(from, message, effects);
            }
            (_, from) => {
                debug!(%from, formation = ?self.durable.head().formation, "not open: answers only formation and status");
            }
        }
        Ok(())
    }

    /// Relays a note between two proposers, which have no connection to each other, or shows an
    /// operator the votes.
    fn on_control(
        &mut self,
        from: NodeId,
        control: Control,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        match (control, from) {
            (Control::Relay(to, note), NodeId::Proposer(from)) => {
                effects.send_control(to, Control::Relay(from, note))
            }
            (Control::LinkProbe(number, padding), NodeId::Proposer(from)) => {
                effects.send_control(from, Control::LinkProbed(number, padding.len() as u64));
            }
            (Control::Settle(slot), NodeId::Learner(_)) if !self.leader_silent => {
                effects.send_control(self.durable.head().promised.proposer, Control::Settle(slot));
            }
            (Control::AskVotes(after), NodeId::Client(from)) if self.is_open() => {
                let promised = self.durable.head().promised;
                let (votes, fills) = chunks::votes(&self.durable, promised, after, self.config.chunk_bytes);
                effects.send_filled(VoteReader(from), Promise { disk: self.disk(), ..votes }, fills);
            }
            _ => {}
        }
        Ok(())
    }

    fn on_cluster_version(&mut self, version: ClusterVersion) {
        self.position.on_cluster_version(version, self.durable.head());
    }

    fn on_rosters(&mut self, received: &Rosters, effects: &mut Out) {
        if self.is_open() {
            self.record_rosters(&received.in_force(), effects);
        }
    }

    fn on_timer(&mut self, timer: Timer, _effects: &mut Out) {
        match timer {
            Timer::LeaderSilent => self.leader_silent = true,
        }
    }

    fn on_named_timer(&mut self, _preallocated: NamedTimer, effects: &mut Out) {
        for accept in self.free_space.take_deferred() {
            self.on_accept(accept.ballot.proposer, accept, effects);
        }
    }

    fn on_times(&mut self, times: Timeouts) {
        self.config.election_timeout_ms = times.election_timeout_ms;
    }

    fn allow_quiescence(&mut self, peer: NodeId, is_allowed: bool) {
        if let (NodeId::Proposer(proposer), true) = (peer, is_allowed) {
            self.probes.allow(proposer);
        }
    }

    fn on_link(&mut self, peer: NodeId, up: bool, effects: &mut Out) {
        if let (NodeId::Proposer(proposer), false) = (peer, up) {
            self.probes.on_disconnect(proposer);
        }

        // The leader's process has ended, or the network failed: don't wait for the timeout. If the
        // leader is back, its next message arrives before a quorum calls it silent.
        if !up && peer == NodeId::Proposer(self.durable.head().promised.proposer) {
            self.leader_silent = true;
            effects.cancel_timer(Timer::LeaderSilent);
            // Its deferred Accepts would pass for a sign of life.
            self.free_space.take_deferred();
        }
    }

    /// The leader's heartbeats wait behind its Accepts, and a candidate waits for this promise.
    fn on_transfer(&mut self, peer: NodeId, is_under_way: bool, effects: &mut Out) {
        let NodeId::Proposer(peer) = peer else { return };
        self.trickling.take_if(|leader| *leader == peer);
        if is_under_way && peer == self.durable.head().promised.proposer && self.lead != Lead::GivenUp {
            if self.leader_silent {
                self.lead = Lead::Presumed;
            }
            self.trickling = Some(peer);
            self.leader_silent = false;
            if self.lead != Lead::Doubted {
                self.set_leader_timer(effects);
            }
        }
    }

    fn end_of_batch(&mut self, effects: &mut Out) {
        self.flush_reply(effects);
        if !self.probes.is_empty() {
            self.answer_standing_probes(effects);
        }
    }

    fn standing(&self) -> NodeIdentity {
        NodeIdentity {
            cluster: self.durable.cluster(),
            disk: self.durable.head().formation.disk(),
            position: self.durable.head().position,
        }
    }

    fn votes_for(&self) -> Option<Result<NodeId, &'static str>> {
        let head = self.durable.head();
        Some(if !head.rosters.now.is_member((self.config.id, head.disk().id)) {
            Err("its disk isn't a member")
        } else if self.free_space.is_disk_full() {
            Err("its disk is full")
        } else if self.leader_silent {
            Err("it hears no leader")
        } else if head.highest > head.held.plus(CAUGHT_UP_SLOTS) {
            Err("it is catching up")
        } else {
            Ok(head.promised.proposer.into())
        })
    }

    fn rosters(&self) -> &Rosters {
        &self.durable.head().rosters
    }
}

#[cfg(test)]
mod tests;
