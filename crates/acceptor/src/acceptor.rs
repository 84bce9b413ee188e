//! The acceptor role. It passes each event either to the Paxos rules in `voting.rs`, or to a helper
//! such as the failure detector. Only `Voting` can change the promise and the votes.
//!
//! This file combines the replies to Accepts, defers votes that don't fit on the disk yet, and
//! answers the proposers' pre-vote probes. Events are handled in *batches*, and the records of one
//! batch are written to the journal with a single sync.
//!
//! Ids such as S12 name the rules in `deploy/docs/specification.md`.

use synod_protocol::membership::redundancy::CAUGHT_UP_SLOTS;
use synod_protocol::membership::roster::RosterVersion;
use synod_protocol::message::{
    Accept, Accepted, AcceptorStatus, Fetch, Fetched, FormStep, Status, ToAcceptor, ToClient, ToLearner,
    ToProposer,
};
use synod_protocol::role::{Delay, Event, ProtocolViolation, Role, RoleState};
use synod_protocol::transport::handshake::NodeIdentity;
use synod_protocol::value::Entry;
use synod_protocol::{Ballot, ClientId, Control, HaltCause, NodeId, ProposerId, Rosters, Slot};
use tracing::{debug, warn};

use crate::chunks::VoteReader;
use crate::config::Config;
use crate::corruption::Corruption;
use crate::durable::{Durable, Head};
use crate::failure_detector::FailureDetector;
use crate::free_space::{FreeSpace, Space};
use crate::record::Record;
use crate::standing_probes::{Answer, Probe, StandingProbes};
use crate::timer::{Out, Timer};
use crate::voting::{DiskLimits, PendingReply, RosterOutcome, Voting, check_ballot_owner};
use crate::{chunks, disk_positions};

/// An acceptor.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Acceptor {
    config: Config,
    voting: Voting,
    detector: FailureDetector,
    /// The combined reply to the Accepts of this batch. It is sent as one message after the sync.
    reply: Option<PendingReply>,
    /// The free disk space that `reply` will report, in bytes. 0 while there is no reply.
    reply_free_bytes: u64,
    /// The free space for votes on the disk.
    free_space: FreeSpace,
    /// The known corruption of the journal.
    corruption: Corruption,
    /// The latest probes of quiescent proposers, which are answered again whenever the answer
    /// changes.
    probes: StandingProbes,
}

impl Acceptor {
    /// An acceptor with the state that was recovered from its journal.
    pub fn new(config: Config, durable: Durable) -> Acceptor {
        Acceptor {
            voting: Voting::new(durable),
            detector: FailureDetector::new(config.election_timeout_ms),
            reply: None,
            reply_free_bytes: 0,
            free_space: FreeSpace::default(),
            corruption: Corruption::default(),
            probes: StandingProbes::default(),
            config,
        }
    }

    /// The acceptor's durable state.
    pub fn durable(&self) -> &Durable {
        self.voting.durable()
    }

    /// Notifies the acceptor that all of its records are on disk. It then evicts the values that
    /// don't fit in its cache.
    pub fn on_persisted(&mut self) {
        self.voting.evict(self.config.cache_bytes);
    }

    /// Sets how many bytes of votes may be recorded until the next call.
    pub fn set_free_space(&mut self, space: Space) {
        self.free_space.set(space);
    }

    /// The size in bytes of the largest vote that didn't fit since the last call, or 0 if all did.
    pub(crate) fn take_wanted_bytes(&mut self) -> u64 {
        self.free_space.take_wanted_bytes()
    }

    pub(crate) fn corruption_mut(&mut self) -> &mut Corruption {
        &mut self.corruption
    }

    fn head(&self) -> &Head {
        self.durable().head()
    }

    fn on_prepare(&mut self, ballot: Ballot, after: Slot, effects: &mut Out) {
        self.flush_reply_below(ballot, effects);
        if self.voting.on_prepare(ballot, after, self.config.chunk_bytes, effects) {
            self.detector.on_leader_message(effects);
        }
    }

    fn on_accept(&mut self, accept: Accept, effects: &mut Out) {
        let Accept { ballot, chosen, floor, .. } = accept;
        self.flush_reply_below(ballot, effects);

        let is_full = self.free_space.is_disk_full();
        let mut unfit = Vec::new();
        let reserve = |entry: &Entry| {
            let fits = self.free_space.reserve(&entry.value);
            if !fits {
                unfit.push(entry.clone());
            }
            fits
        };
        if !self.voting.on_accept(accept, DiskLimits { reserve, is_full }, &mut self.reply, effects) {
            return;
        }

        self.reply_free_bytes = self.free_space.bytes();
        self.detector.on_leader_message(effects);

        // Defer the entries that didn't fit on the disk. They are handled again later, as if the
        // network had delayed them.
        if !unfit.is_empty() && self.free_space.defer(Accept { ballot, chosen, floor, entries: unfit }) {
            effects.set_timer(Timer::Preallocated, Delay::exactly(1));
        }
    }

    /// Sends the pending reply if that reply is for a ballot below `ballot`. One reply can't cover
    /// two ballots, so it must leave before the promise rises to `ballot`.
    fn flush_reply_below(&mut self, ballot: Ballot, effects: &mut Out) {
        if ballot > self.head().promised {
            self.flush_reply(effects);
        }
    }

    fn flush_reply(&mut self, effects: &mut Out) {
        let Some(reply) = self.reply.take() else { return };

        // If the journal has corrupt segments, ask the leader to raise the floor above their slots,
        // so that the segments can be deleted.
        let Accepted { ballot, floor, .. } = *reply.message();
        if self.corruption.last_slot >= floor.max(Slot::FIRST) {
            effects.send_control(ballot.proposer, Control::AskTruncation(self.corruption.last_slot));
        }
        reply.send(std::mem::take(&mut self.reply_free_bytes), effects);
    }

    fn on_probe(&mut self, from: ProposerId, probe: u64, known: RosterVersion, effects: &mut Out) {
        if from == self.head().promised.proposer {
            self.detector.on_leader_probe(from);
        }
        self.detector.review_timer(effects);
        self.answer_probe(Probe { from, number: probe, known }, effects);
    }

    fn probe_answer(&self) -> Answer {
        let Head { promised, ref rosters, .. } = *self.head();
        let is_silent = self.detector.is_silent() || promised.is_none();
        let is_delayed = self.detector.is_delayed(promised);
        Answer { promised, is_silent, is_delayed, rosters: rosters.version() }
    }

    fn answer_probe(&mut self, request: Probe, effects: &mut Out) {
        let answer = self.probe_answer();
        self.probes.record(request, answer);

        let Probe { from, number: probe, known } = request;
        let Answer { promised, is_silent: silent, .. } = answer;
        let disk = self.head().disk().id;
        let news = self.head().rosters.if_newer_than(known);
        effects.send(from, ToProposer::ProbeReply { probe, promised, silent, disk, news });
        // Tell the proposer if the leader's link is congested, so that it can offer itself as a
        // faster leader. The leader can't tell it, because that message would be stuck in the same
        // congestion.
        if answer.is_delayed {
            effects.send_control(from, Control::Delayed);
        }
    }

    /// Answers the proposers' latest probes again if the answer has changed, for example because
    /// the leader has fallen silent.
    fn answer_standing_probes(&mut self, effects: &mut Out) {
        self.detector.review_timer(effects);
        let answer = self.probe_answer();
        while let Some(probe) = self.probes.take_outdated(answer) {
            // The proposer of the promised ballot has finished its pre-vote, and needs no answer.
            if probe.from != answer.promised.proposer {
                self.answer_probe(probe, effects);
            }
        }
    }

    fn on_fetch(&self, fetch: Fetch) -> Option<(Fetched, chunks::Fills)> {
        let fetch = self.corruption.readable_part(fetch, self.head().floor)?;
        Some(chunks::fetched(self.durable(), fetch, self.config.chunk_bytes))
    }

    /// Records `received` if these rosters are newer than the known ones. If they include a next
    /// roster, recording them is this acceptor's vote for that roster. In that case, the
    /// caller must have checked that the sender owns the ballot of that vote.
    fn record_rosters(&mut self, received: &Rosters, effects: &mut Out) {
        let outcome = self.voting.on_rosters(received, effects);
        if received.next.is_some() && outcome != RosterOutcome::Refused {
            self.detector.on_leader_message(effects);
        }
        if outcome == RosterOutcome::Recorded {
            self.flush_reply(effects);
            self.halt_if_removed(effects);
        }
    }

    /// Stops the process if a reconfiguration has removed this acceptor's disk from the cluster
    /// (rule M10).
    fn halt_if_removed(&self, effects: &mut Out) {
        if self.head().is_removed() {
            let (id, number) = (self.config.id, self.head().rosters.now.number);
            effects.halt(HaltCause::Removed.because(format!(
                "M10: this disk of {id} was removed from the cluster in membership version {number}. Don't \
                 start it again. Its data directory may be deleted"
            )));
        }
    }

    fn on_form(&mut self, from: ClientId, request: u64, step: FormStep, effects: &mut Out) {
        // An acceptor that is waiting to join adopts the newer roster in a `Join` request. It may
        // have no other source for that roster, because all members that it knows may have left the
        // cluster while it waited.
        if let FormStep::Join { cluster, rosters, .. } = &step
            && self.identity().cluster == Some(*cluster)
            && rosters.now.announces(self.config.id)
            && rosters.now.validation_error().is_none()
        {
            self.on_rosters(rosters, effects);
        }

        let refused = self.voting.on_form_step(step, &self.config, effects).err();
        if let Some(why) = &refused {
            warn!(%why, "refused a request to form or join a cluster");
        }
        let formation = self.head().formation.clone();
        effects.send(from, ToClient::Formed { request, formation, refused });
    }

    fn on_status(&self) -> AcceptorStatus {
        AcceptorStatus {
            formation: self.head().formation.clone(),
            promised: self.head().promised,
            silent: self.detector.is_silent(),
            floor: self.head().floor,
            held: self.head().held,
            highest: self.head().highest,
            full: self.free_space.is_full(),
        }
    }

    /// Whether the disk belongs to a cluster. Until it does, the acceptor must neither vote nor
    /// report votes. An empty disk may have replaced a disk that had votes, and reporting "no
    /// votes" could then lose a chosen value (rule S12).
    fn is_open(&self) -> bool {
        self.durable().cluster().is_some()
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
                self.on_prepare(ballot, after, effects);
            }
            (ToAcceptor::Accept(accept), NodeId::Proposer(from)) => {
                check_ballot_owner(from, accept.ballot)?;
                if accept.entries.iter().any(|entry| entry.slot < Slot::FIRST) {
                    return Err(ProtocolViolation::new(from, "slot numbers start at 1"));
                }
                self.on_accept(accept, effects);
            }
            (ToAcceptor::Rosters(received), NodeId::Proposer(from)) => {
                if let Some((ballot, _)) = received.next {
                    check_ballot_owner(from, ballot)?;
                }
                self.record_rosters(&received, effects);
            }
            (ToAcceptor::Reached { ballot, positions }, NodeId::Proposer(from)) => {
                check_ballot_owner(from, ballot)?;
                self.voting.on_positions(ballot, &positions, self.free_space.is_disk_full(), effects);
            }
            (ToAcceptor::Probe { probe, known }, NodeId::Proposer(from)) => {
                self.on_probe(from, probe, known, effects);
            }
            (ToAcceptor::QuorumRead { round, known }, NodeId::Learner(from)) => {
                self.voting.on_quorum_read(from, round, known, effects);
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
            ) => return Err(ProtocolViolation::new(from, "its role may not send this type of message")),
        }
        Ok(())
    }

    /// The leader that gets this acceptor's votes at the moment, or why none does.
    fn votes_for(&self) -> Result<NodeId, &'static str> {
        let head = self.head();
        if !head.rosters.now.is_member((self.config.id, head.disk().id)) {
            Err("its disk isn't a member")
        } else if self.free_space.is_disk_full() {
            Err(synod_protocol::RoleProblem::NO_SPACE_FOR_VOTES)
        } else if self.detector.is_silent() {
            Err("it has no contact with a leader")
        } else if head.highest > head.held.plus(CAUGHT_UP_SLOTS) {
            Err("it is catching up")
        } else {
            Ok(head.promised.proposer.into())
        }
    }
}

impl Role for Acceptor {
    type Message = ToAcceptor;
    type Record = Record;
    type Timer = Timer;

    fn on_start(&mut self, effects: &mut Out) {
        self.halt_if_removed(effects);
        if let Err(why) = disk_positions::check_own_record(self.head()) {
            effects.halt(HaltCause::LostVotes.because(why));
        }
        // After a restart, the leader counts as alive for one election timeout.
        self.detector.restart_timer(effects);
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
                debug!(%from, formation = ?self.head().formation, "ignored a message because this acceptor hasn't joined a cluster");
            }
        }
        Ok(())
    }

    /// Handles the messages that aren't part of Paxos:
    ///
    /// - It relays messages between proposers, which have no connections to each other.
    /// - It reports how much padding has arrived in a `LinkProbe`, which a proposer sends to
    ///   measure its bandwidth.
    /// - It forwards `Settle` requests to the leader. A learner that can't reach the leader sends
    ///   them here, to get the slots chosen that its reads are waiting for.
    /// - It answers an operator's request for the votes.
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
            (Control::Settle(slot), NodeId::Learner(_)) if !self.detector.is_silent() => {
                effects.send_control(self.head().promised.proposer, Control::Settle(slot));
            }
            (Control::AskVotes(after), NodeId::Client(from)) if self.is_open() => {
                let promised = self.head().promised;
                let (votes, fills) = self.voting.report_votes(promised, after, self.config.chunk_bytes);
                effects.send_filled(VoteReader(from), votes, fills);
            }
            _ => {}
        }
        Ok(())
    }

    fn on_rosters(&mut self, received: &Rosters, effects: &mut Out) {
        if self.is_open() {
            self.record_rosters(&received.in_force(), effects);
        }
    }

    fn on_timer(&mut self, timer: Timer, effects: &mut Out) {
        match timer {
            Timer::LeaderSilent => self.detector.on_timer(),
            Timer::Preallocated => {
                for accept in self.free_space.take_deferred() {
                    self.on_accept(accept, effects);
                }
            }
        }
    }

    fn on_link(&mut self, peer: NodeId, up: bool, effects: &mut Out) {
        if let (NodeId::Proposer(proposer), false) = (peer, up) {
            self.probes.on_disconnect(proposer);
        }

        if !up && peer == NodeId::Proposer(self.head().promised.proposer) {
            self.detector.on_leader_disconnect(effects);
            // Discard the deferred Accepts. Handling them later would make the disconnected leader
            // seem alive.
            self.free_space.take_deferred();
        }
    }

    fn on_event(&mut self, event: Event<'_>, effects: &mut Out) {
        match event {
            Event::ClusterVersion(version) => self.voting.on_cluster_version(version),
            Event::Timeouts(times) => self.detector.set_timeout(times.election_timeout_ms),
            Event::Quiescence { peer: NodeId::Proposer(peer), is_allowed: true } => self.probes.allow(peer),
            Event::Transfer { peer: NodeId::Proposer(peer), is_under_way } => {
                self.detector.on_transfer(peer, is_under_way, self.head().promised, effects);
            }
            _ => {}
        }
    }

    fn end_of_batch(&mut self, effects: &mut Out) {
        self.flush_reply(effects);
        if !self.probes.is_empty() {
            self.answer_standing_probes(effects);
        }
    }

    fn report(&self) -> RoleState {
        RoleState { votes_for: Some(self.votes_for()), ..RoleState::default() }
    }

    fn identity(&self) -> NodeIdentity {
        NodeIdentity {
            cluster: self.durable().cluster(),
            disk: self.head().formation.disk(),
            position: self.head().position,
        }
    }

    fn rosters(&self) -> &Rosters {
        &self.head().rosters
    }
}

#[cfg(test)]
mod tests;
