//! Synod's learner: it applies the log, holds the keys, and serves clients.
//!
//! It subscribes to the leader's stream of chosen slots, fetches what it missed from acceptors and
//! peers, and applies every slot in order (S7). If log truncation has removed its next slot, it
//! installs a peer's snapshot. It answers the clients that are attached to it: replies to their
//! commands, whose retries are deduplicated (S9), gets, range queries and watches. A linearizable
//! read asks a Phase-1 quorum of acceptors for the highest slot voted on, waits until that slot is
//! applied, and is answered from this learner's own state (S10; Charapko et al., "Linearizable
//! Quorum Reads in Paxos", 2019).
//!
//! It also forwards the commands of clients that can't reach the leader, proposes the expiry of
//! sessions and leases, and detects divergence by comparing hash chains with its peers. It says
//! when to write a [`Checkpoint`]; after a restart, it learns again what came after the last one.
//!
//! `learner.rs` composes the subsystems, and this file routes each event to them. The library has
//! no clock, thread, socket or file: the daemon and the simulator supply those.

mod admission;
mod apply;
mod checkpoint;
mod config;
#[cfg(feature = "daemon")]
pub mod daemon;
mod disk_full;
mod divergence;
mod history;
mod learner;
mod lease_expiry;
mod outbox;
mod query;
mod quiescence;
mod range_delete;
mod read;
mod replication;
mod restart;
mod session;
mod snapshot;
mod state;
mod timer;
mod watch;

use std::sync::Arc;

use synod_protocol::fair_scheduling::{CALL_BYTES, CallerId};
use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::message::Query;
use synod_protocol::message::{
    Attach, Chosen, Consistency, Fetched, StateHashes, Status, StreamMode, ToClient, ToLearner, ToProposer,
};
use synod_protocol::role::{Delay, Event, Never, ProtocolViolation, Role, RoleState, TimerKind};
use synod_protocol::transport::handshake::Members;
use synod_protocol::{
    ClientId, ClusterId, ClusterVersion, Control, HaltCause, Handicap, LearnerId, NodeId, Profile,
    ProposerId, Rosters, Slot, StallReport,
};
use synod_store::Storage;
use tracing::{debug, info};

use admission::Job;
use apply::ApplyLoop;
pub use apply::Stall;
pub use checkpoint::Checkpoint;
pub use config::Config;
use divergence::MAX_CHAINS_PER_MESSAGE;
pub use learner::Learner;
use read::{GetHandler, PendingRead, QueryContext, QuorumReply, RangeQueries, ReadKind};
pub use restart::Restart;
use session::SessionExpiry;
use state::Corruption;
use timer::Out;
pub use timer::Timer;
use watch::WatchContext;

/// The events that involve several subsystems.
impl<S: Storage> Learner<S> {
    #[inline]
    fn apply_loop(&mut self) -> ApplyLoop<'_, S> {
        ApplyLoop {
            state: &mut self.state,
            replication: &mut self.replication,
            checkpoints: &mut self.checkpoints,
            snapshot_sender: &mut self.snapshot_sender,
            snapshot_receiver: &mut self.snapshot_receiver,
            divergence: &mut self.divergence,
            history: &mut self.history,
            tombstones: &mut self.tombstones,
            admission: &mut self.admission,
            sessions: &mut self.sessions,
            range_queries: &mut self.range_queries,
            watches: &mut self.watches,
            outbox: &mut self.outbox,
        }
    }

    /// Chosen slots from a leader. Values from a deposed leader are chosen too, but don't show who
    /// leads.
    fn on_chosen(
        &mut self,
        from: ProposerId,
        chosen: Chosen,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        let ballot = chosen.ballot;
        if ballot.proposer != from || ballot.is_none() {
            return Err(ProtocolViolation::new(from, format!("S5: the sender doesn't own ballot {ballot}")));
        }
        if ballot > self.state.leader {
            info!(%ballot, slot = %chosen.prefix, "following a new leader");
            self.state.leader = ballot;
        }
        if ballot == self.state.leader {
            self.relay.on_chosen(&chosen, || self.replication.log().tail_first(), effects);
            self.checkpoints.on_acceptor_free_bytes(&chosen);
            let is_blocked = self.checkpoints.blocks_writes(self.state.machine.storage());
            let has_space = !self.checkpoints.acceptors_are_full() && !is_blocked;
            self.lease_expiry.on_leader_heard((ballot, chosen.prefix), has_space);
        } else {
            debug!(%from, %ballot, leader = %self.state.leader, "accepted chosen values from a former leader");
        }
        self.snapshot_receiver.on_chosen(from, &chosen);
        self.replication.on_chosen_prefix(chosen.prefix);
        self.apply_loop().learn(from.into(), chosen.first, chosen.values, effects)
    }

    /// Values from an acceptor's held prefix or a peer's log. They are chosen, so they are welcome
    /// however late they come.
    fn on_fetched(
        &mut self,
        from: NodeId,
        fetched: Fetched,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        let stream = self.relay.route(&self.state).filter(|stream| *stream != from);
        let is_delayed = stream.is_some_and(|stream| self.state.has_transfer(stream));
        let outcome = self.replication.begin_fetched(from, &fetched, is_delayed, effects);
        self.apply_loop().learn_at_once(from, fetched.first, fetched.values, effects)?;
        self.replication.end_fetched(outcome, &mut self.snapshot_receiver, &self.state, effects);
        Ok(())
    }

    /// A peer's hash chains, which also show how far it has applied the log.
    fn on_chains(&mut self, from: LearnerId, mut chains: StateHashes, effects: &mut Out) {
        chains.told.truncate(MAX_CHAINS_PER_MESSAGE);
        if let Some(applied) = chains.told.iter().map(|(slot, _)| *slot).max() {
            self.store_repair.on_peer_progress(from, applied);
            self.snapshot_sender.on_peer_progress(from, applied, self.replication.log().tail_first());
        }
        self.state.suspects_divergence = self.divergence.on_chains(from, chains, &self.state, effects);
    }

    /// Subscribes wherever that is due. A learner that may lack slots always does.
    fn subscribe_to_all(&mut self, effects: &mut Out) {
        let subscribe = self.subscription();
        if self.relay.is_cut_off() || self.replication.log().known() >= subscribe.next {
            self.subscriptions.reset();
        }

        for proposer in self.state.connected_proposers() {
            if self.subscriptions.on_tick(proposer, &subscribe, self.state.config.tuning.times.subscribe_ms) {
                effects.send(proposer, ToProposer::Subscribe(subscribe));
            }
        }
    }

    fn on_subscribe_timer(&mut self, effects: &mut Out) {
        let needs_repair = self.state.corruption == Some(Corruption::Table) && !self.checkpoints.is_unsaved();
        self.store_repair.on_tick(needs_repair, &mut self.snapshot_receiver, &self.state, effects);

        // A checkpoint or an abandoned repair may have ended a stall.
        self.apply_loop().run(effects);
        self.demand.on_subscribe_tick(self.sessions.has_clients());
        self.lease_expiry.on_subscribe_tick(&self.state);
        let readiness = self.readiness_for_backfill();
        self.history.on_tick(readiness, self.replication.log().known(), &mut self.state, effects);
        self.subscribe_to_all(effects);
        effects.set_timer(Timer::Subscribe, Delay::exactly(self.state.config.tuning.times.subscribe_ms));
    }

    /// Tells the proposers if this learner has become more or less able to answer writes.
    fn report_handicap(&mut self, elapsed_ms: u64, effects: &mut Out) {
        let lag = self.replication.measure_lag(elapsed_ms, &self.snapshot_receiver, &self.state);
        let handicap = if self.state.suspects_divergence { Handicap::NoLearner } else { lag };
        if std::mem::replace(&mut self.state.handicap, handicap) != handicap {
            for proposer in self.state.connected_proposers() {
                effects.send_control(proposer, Control::Handicap(handicap));
            }
        }
    }

    fn on_relay_timer(&mut self, effects: &mut Out) {
        let elapsed_ms = self.relay.tick_ms(&self.state);
        self.report_handicap(elapsed_ms, effects);
        let is_joining = self.snapshot_receiver.needs_snapshot() || self.snapshot_receiver.is_joining();
        let awaited = self.quorum_reads.awaited_slot();
        // A read may wait for longer than it counts as demand.
        let has_demand = self.demand.stream_mode() == StreamMode::AtOnce || awaited > Slot::ZERO;
        let is_awaited = has_demand && !is_joining;
        self.replication.bypass(elapsed_ms, is_awaited, &self.state, effects);
        let has_space = !self.replication.log().is_far_behind() && !self.snapshot_receiver.needs_snapshot();
        let request = |is_relay| Control::Follow { wants_stream: is_relay && has_space, awaited };
        if self.relay.on_tick(request, &self.state, effects) {
            self.replication.poll(&self.state, effects);
        }
        // The quorum of a read includes an acceptor that hears the leader.
        if self.relay.is_cut_off() && self.relay.via().is_none() && awaited > self.replication.log().known() {
            for acceptor in self.state.rosters.acceptors() {
                effects.send_control(acceptor, Control::Settle(awaited));
            }
        }
    }

    fn on_peer_control(&mut self, from: LearnerId, control: Control, effects: &mut Out) {
        match control {
            Control::Follow { wants_stream, awaited } => {
                let unsettled = Some(awaited).filter(|slot| *slot > self.replication.log().known());
                self.relay.on_follow(from, wants_stream, unsettled, &self.state, effects);
                // The follower's clients wait for this learner's stream.
                if wants_stream {
                    self.demand.on_read();
                }
            }
            Control::Backfill(note) => self.history.on_backfill_note(from, note, &mut self.state, effects),
            Control::Health(report) => self.store_repair.on_report(from, report.scrub),
            Control::HearsLeader => self.relay.on_hears_leader(from, &self.state),
            Control::AskReadSlot(round, roster) if self.state.is_trusted_source(from) => {
                self.quorum_reads.on_peer_request(from, round, roster)
            }
            Control::ReadSlot(round, slot, news) if self.state.is_trusted_source(from) => {
                self.quorum_reads.on_peer_reply(from, round, slot);
                news.into_iter().for_each(|news| self.on_rosters(&news, effects));
            }
            control => self.lease_expiry.on_peer_control(from, control, &self.state, effects),
        }
    }

    /// Collects a part of a range tombstone, and serves whatever has waited for that.
    fn on_collection_timer(&mut self, effects: &mut Out) {
        let chunk_bytes = self.state.config.tuning.chunk_bytes;
        if self.checkpoints.is_disk_full() {
            self.tombstones.on_disk_full();
        }
        let fetches = self.tombstones.on_tick(&mut self.state.machine, &mut self.history, chunk_bytes);
        self.tombstones.results_mut().send_completed(&self.sessions, &mut self.outbox, &self.state, effects);
        for (from, fetch) in fetches {
            // Only an invalid cursor is an error, and these requests have no cursor.
            let _always_valid = self.snapshot_sender.on_snapshot_fetch(from, fetch, &self.state, effects);
        }
        self.apply_loop().run(effects);
    }

    /// Handles the watches that have arrived in a row.
    #[inline]
    fn handle_arrived_watches(&mut self, effects: &mut Out) {
        if self.watches.has_arrived() {
            let Learner { history, admission, quorum_reads, demand, state, .. } = self;
            let mut context = WatchContext { history, admission, quorum_reads, demand, state };
            self.watches.handle_arrived(&mut context, effects);
        }
    }

    /// Answers the linearizable reads whose quorum read is complete, and whose slot is applied
    /// (S10).
    fn answer_ready_reads(&mut self, effects: &mut Out) {
        let ready = self.quorum_reads.take_ready(self.state.machine.applied());
        let mut handler = GetHandler::new(&mut self.admission, &mut self.outbox, &self.state);
        handler.read_ahead(&ready);
        let mut queries = Vec::new();
        for PendingRead { client, kind } in ready {
            match kind {
                ReadKind::Gets(gets) => handler.answer(client, &gets.iter().collect::<Vec<_>>()),
                ReadKind::Query(query) => queries.push((client, query)),
                ReadKind::CatchUp => self.quorum_reads.on_caught_up(),
            }
        }
        for (client, query) in queries {
            self.serve(client, Job::Query(query), effects);
        }
    }

    /// Serves a job if its caller has a turn in this step, and defers it otherwise (A8).
    fn serve(&mut self, client: ClientId, job: Job, effects: &mut Out) {
        if !matches!(job, Job::Watch(..)) {
            self.handle_arrived_watches(effects);
        }
        let Learner { admission, history, lease_expiry, outbox, state, .. } = self;
        match job {
            // Gets take their turns in groups.
            Job::Gets(gets) => {
                GetHandler::new(admission, outbox, state).answer(client, &gets.iter().collect::<Vec<_>>());
            }
            job if !admission.take_turn(client, CALL_BYTES) => admission.defer(client, job),
            Job::Query(query) => {
                let is_linearizable = query.consistency != Consistency::Stale;
                if is_linearizable && query.decode() == Query::TxnResults {
                    self.tombstones.results().answer(client, &query, admission, state, effects);
                } else if !(is_linearizable
                    && self.watches.on_read_barrier(client, query.id, history, admission, state, effects))
                {
                    let context = QueryContext { admission, history, lease_expiry, state };
                    self.range_queries.answer(client, &query, context, effects);
                    self.history.keep_for_lists(self.range_queries.oldest_listed());
                }
            }
            Job::Watch(watch, old_values) => self.watches.on_watch(client, watch, old_values),
            Job::Unwatch(id) => self.watches.cancel(client, id),
            Job::HistoryFetch(request) => {
                history::on_history_fetch(client, request, history, admission, state, effects);
            }
        }
    }

    /// Serves one round of the jobs that were deferred.
    #[cold]
    fn serve_backlog(&mut self, effects: &mut Out) {
        while let Some((client, job)) = self.admission.next_job() {
            self.serve(client, job, effects);
        }
        self.handle_arrived_watches(effects);
    }

    /// Checks the invariants of all subsystems. That walks their tables, so it is done at the rare
    /// ticks of session expiry, never for a single put or get.
    fn assert_invariants(&mut self) {
        self.apply_loop().assert_invariants();
        self.replication.assert_invariants();
        self.tombstones.assert_invariants();
        self.admission.assert_invariants();
        self.sessions.assert_invariants();
        self.quorum_reads.assert_invariants();
        self.watches.assert_invariants();
        self.lease_expiry.assert_invariants();
    }

    /// S12: a state may only continue in its own cluster.
    fn on_cluster(&mut self, cluster: ClusterId, effects: &mut Out) {
        let adopted = Members { cluster: Some(cluster), rosters: self.state.rosters.clone() };
        if let Some(why) =
            self.state.cluster.and_then(|ours| adopted.supersedes(ours, &self.state.rosters.now))
        {
            return effects.halt(HaltCause::Displaced.because(why));
        }
        match self.state.cluster {
            Some(ours) if ours != cluster => effects.halt(HaltCause::Unusable.because(format!(
                "S12: this learner's data directory belongs to cluster {ours}, but the acceptors belong \
                 to {cluster}. Start it with the cluster file of {ours}, or give it another --data-dir"
            ))),
            Some(_) | None => self.state.cluster = Some(cluster),
        }
    }

    fn on_transfer(&mut self, peer: NodeId, is_under_way: bool) {
        match is_under_way {
            true => self.state.transfers.insert(peer),
            false => self.state.transfers.remove(&peer),
        };
        if let (NodeId::Learner(peer), true) = (peer, is_under_way) {
            self.snapshot_sender.on_transfer(peer);
        }
    }
}

impl<S: Storage> Role for Learner<S> {
    type Message = ToLearner;
    type Record = Never;
    type Timer = Timer;

    fn names_session(message: &ToLearner) -> bool {
        matches!(message, ToLearner::Attach(Attach::Session { .. }) | ToLearner::Forward(_))
    }

    fn on_start(&mut self, effects: &mut Out) {
        let (id, next) = (self.state.config.id, self.replication.log().next());
        info!(%id, %next, engine = self.state.config.engine, "started applying the log");
        effects.set_timer(Timer::Subscribe, Delay::exactly(self.state.config.tuning.times.subscribe_ms));
        SessionExpiry::set_timer(&self.state.config, effects);
        self.relay.set_timer(&self.state, effects);
        self.checkpoints.set_timer(effects);
        effects.set_timer(Timer::Compare, Delay::exactly(self.state.config.tuning.times.subscribe_ms));
    }

    /// A reconfiguration has begun or ended. A quorum read must then know of every acceptor that
    /// may have voted (M8).
    fn on_rosters(&mut self, rosters: &Rosters, effects: &mut Out) {
        let before = Arc::clone(&self.state.rosters.now);
        if !self.state.rosters.merge(rosters) {
            return;
        }
        if self.state.rosters.now.number > before.number {
            let now = &self.state.rosters.now;
            self.state.removed_learners =
                before.learners().filter(|learner| !now.contains(*learner)).collect();
            info!(
                number = self.state.rosters.now.number,
                observer = self.state.is_observer(),
                "learned the cluster's membership"
            );
            self.replication.on_reconfiguration(&self.state);
        }
        self.quorum_reads.restart_rounds(&self.state, effects);
    }

    fn on_message(
        &mut self,
        from: NodeId,
        message: ToLearner,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        if !matches!(message, ToLearner::Watch(_)) {
            self.handle_arrived_watches(effects);
        }
        if !self.state.accepts(from, &message)? {
            debug!(%from, "ignored a late message from a removed learner");
            return Ok(());
        }
        if let (ToLearner::QuorumReadReply { news: Some(news), .. }, NodeId::Acceptor(_)) = (&message, from) {
            self.on_rosters(news, effects);
        }
        self.snapshot_receiver.redirect_client(from, &message, self.replication.is_recovering(), effects);
        let state = &self.state;
        match (message, from) {
            (ToLearner::Chosen(chosen), NodeId::Proposer(from)) => self.on_chosen(from, chosen, effects)?,
            (ToLearner::Fetched(fetched), NodeId::Acceptor(_) | NodeId::Learner(_)) => {
                self.on_fetched(from, fetched, effects)?;
            }
            (ToLearner::QuorumReadReply { round, highest, disk, positions, .. }, NodeId::Acceptor(from)) => {
                let reply = QuorumReply { from, round, highest, disk, positions };
                self.quorum_reads.on_reply(reply, &state.rosters, effects);
            }
            (ToLearner::Rosters(rosters), NodeId::Proposer(_)) => self.on_rosters(&rosters, effects),
            (ToLearner::Refused { tag, reason }, NodeId::Proposer(_) | NodeId::Learner(_)) => {
                self.forwarder.on_refused(from, tag, reason, effects);
            }
            (ToLearner::Fetch(fetch), NodeId::Learner(from)) => {
                self.replication.on_fetch(from, fetch, state, effects)
            }
            (ToLearner::SnapshotFetch(fetch), NodeId::Learner(_) | NodeId::Client(_)) => {
                if let Some(fetch) =
                    self.tombstones.defer_snapshot_fetch(from, fetch, state.machine.storage(), effects)
                {
                    self.snapshot_sender.on_snapshot_fetch(from, fetch, state, effects)?;
                }
            }
            (ToLearner::SnapshotChunk(chunk), NodeId::Learner(from)) => {
                if let Some(machine) = self.snapshot_receiver.on_snapshot_chunk(from, chunk, state, effects) {
                    self.apply_loop().install(machine, effects);
                }
            }
            (ToLearner::NoSnapshot(none), NodeId::Learner(from)) => {
                self.snapshot_receiver.on_no_snapshot(from, none, state, effects);
            }
            (ToLearner::Chains(chains), NodeId::Learner(from)) => self.on_chains(from, chains, effects),
            (ToLearner::Attach(attach), NodeId::Client(from)) => {
                self.sessions.on_attach(from, attach, &mut self.admission, &mut self.outbox, state, effects);
                self.tombstones.results().announce_counting(Some(from), &mut self.outbox, effects);
            }
            (ToLearner::Read(gets), NodeId::Client(from)) => {
                let mut handler = GetHandler::new(&mut self.admission, &mut self.outbox, state);
                handler.on_gets(from, gets, &mut self.quorum_reads, &mut self.demand);
            }
            (ToLearner::Look(query), NodeId::Client(from)) => {
                let (queue, demand) = (&mut self.quorum_reads, &mut self.demand);
                if let Some(query) = RangeQueries::<S>::on_query(from, query, queue, demand, state, effects) {
                    self.serve(from, Job::Query(query), effects);
                }
            }
            (ToLearner::Watch(watch), NodeId::Client(from)) => {
                let old_values = self.admission.hints().old_values(from);
                self.serve(from, Job::Watch(watch, old_values), effects);
            }
            (ToLearner::Unwatch { id }, NodeId::Client(from)) => self.serve(from, Job::Unwatch(id), effects),
            (ToLearner::Recall(request), NodeId::Client(from)) => {
                self.serve(from, Job::HistoryFetch(request), effects);
            }
            (ToLearner::ActsFor(actor), NodeId::Client(from)) => {
                self.admission.on_acts_for(from, actor, state)?
            }
            (ToLearner::Forward(propose), NodeId::Client(_)) => {
                self.forwarder.on_forward(from, propose, self.relay.route(state), effects);
            }
            (ToLearner::Forward(propose), NodeId::Learner(_)) => {
                self.forwarder.on_forward(from, propose, state.leader().map(NodeId::from), effects);
            }
            (ToLearner::Status { request }, NodeId::Client(from)) => {
                let status = Status::Learner(self.status());
                effects.send(from, ToClient::Status { request, status });
            }
            (
                ToLearner::Chosen(_)
                | ToLearner::Fetched(_)
                | ToLearner::QuorumReadReply { .. }
                | ToLearner::Rosters(_)
                | ToLearner::Refused { .. }
                | ToLearner::Fetch(_)
                | ToLearner::SnapshotFetch(_)
                | ToLearner::SnapshotChunk(_)
                | ToLearner::NoSnapshot(_)
                | ToLearner::Chains(_)
                | ToLearner::Attach(_)
                | ToLearner::Read(_)
                | ToLearner::Look(_)
                | ToLearner::Watch(_)
                | ToLearner::Unwatch { .. }
                | ToLearner::Recall(_)
                | ToLearner::ActsFor(_)
                | ToLearner::Forward(_)
                | ToLearner::Status { .. },
                from,
            ) => return Err(ProtocolViolation::new(from, "its role may not send this message")),
        }
        Ok(())
    }

    fn on_control(
        &mut self,
        from: NodeId,
        control: Control,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        if let NodeId::Learner(from) = from {
            self.on_peer_control(from, control, effects);
            return Ok(());
        }
        if let Control::WritesStalled(ballot, chosen) = control
            && ballot == self.state.leader
            && from == ballot.proposer.into()
        {
            self.lease_expiry.on_writes_stalled(ballot, chosen);
        }
        let NodeId::Client(from) = from else { return Ok(()) };
        match control {
            Control::AskFreshness => {
                let mut freshness = restart::freshness(&self.state, &self.history);
                freshness.history = self.history.extent(&self.state);
                effects.send_control(from, Control::Freshness(freshness));
            }
            Control::AskKeylessState => {
                snapshot::send_keyless_state(from, &self.admission, &self.state, effects);
            }
            Control::SerializableReads => {
                self.quorum_reads.on_gateway(from);
                self.sessions.on_gateway(from);
            }
            Control::AskDivergence => {
                effects.send_control(from, Control::Divergence(self.suspected_divergence()))
            }
            Control::Trust(learner) => {
                self.state.suspects_divergence = self.divergence.on_trust(learner, &self.state, effects);
                effects.send_control(from, Control::Divergence(self.suspected_divergence()));
            }
            Control::AskDigests(after) => {
                effects.send_control(from, divergence::digest_page(self.state.machine.storage(), after));
            }
            Control::AskSlotTime(slot) => {
                let time_us = self.snapshot_sender.time_of(
                    slot,
                    self.replication.log().applied_value(slot),
                    &self.state,
                );
                effects.send_control(from, Control::SlotTime(time_us));
            }
            Control::OldValues(old_values) => self.admission.hints().set_old_values(from, old_values),
            Control::Select(query, selection) => {
                self.admission.hints().add_selection(from, query, *selection)
            }
            _ => {}
        }
        Ok(())
    }

    fn stored_cluster(&self) -> Option<Profile> {
        let remembered = self.state.remembered.as_ref().and_then(Profile::of);
        let Some(id) = self.state.cluster else { return remembered };
        Some(remembered.filter(|it| it.id == id).unwrap_or_else(|| Profile::new(id)))
    }

    fn remembered_members(&self) -> Option<&Members> {
        self.state.remembered.as_ref()
    }

    fn report(&self) -> RoleState {
        RoleState {
            stall: self.stall().map(|stall| StallReport::new(stall.name(), stall.to_string())),
            history_truncations: self.history.truncations(),
            expired_leases: Some(self.state.expired_leases),
            is_unsaved: self.checkpoints.is_unsaved(),
            is_out_of_quota: self.state.machine.authorizer().is_out_of_quota(),
            is_loading: self.state.stage().is_loading(),
            ..RoleState::default()
        }
    }

    fn applied_value(&self, slot: Slot) -> Option<&synod_protocol::Value> {
        self.replication.log().applied_value(slot)
    }

    #[inline]
    fn cluster_version(&self) -> Option<ClusterVersion> {
        self.state.version.filter(|version| *version <= ClusterVersion::NEWEST)
    }

    fn on_timer(&mut self, timer: Timer, effects: &mut Out) {
        let (state, keep_ms) = (&self.state, self.state.config.tuning.snapshot_keep_ms);
        match timer {
            Timer::Subscribe => self.on_subscribe_timer(effects),
            Timer::CatchUp => self.replication.on_catch_up_timer(&self.snapshot_receiver, state, effects),
            Timer::Round => self.quorum_reads.on_round_timer(state, effects),
            Timer::Settle => {
                self.quorum_reads.on_settle_timer(self.replication.log().known(), state, effects)
            }
            Timer::Sweep => {
                self.session_expiry.on_tick(self.relay.is_cut_off(), &mut self.forwarder, state, effects);
                self.assert_invariants();
            }
            Timer::Lapse => self.lease_expiry.on_tick(&mut self.forwarder, state, effects),
            Timer::Compare => {
                self.state.suspects_divergence = self.divergence.on_compare_timer(state, effects)
            }
            Timer::Transfer => self.snapshot_receiver.on_transfer_timer(state, effects),
            Timer::Pace => {
                if self.snapshot_receiver.on_rate_limit_timer() {
                    self.replication.fetch_next(&mut self.snapshot_receiver, state, effects);
                }
            }
            Timer::Give => self.snapshot_sender.on_tick(keep_ms, effects),
            Timer::Removed => self.on_collection_timer(effects),
            // The end of the batch serves the next round.
            Timer::Share => {}
            Timer::Room => self.checkpoints.on_retry_timer(),
            Timer::Look => {
                self.range_queries.on_tick(keep_ms, effects);
                self.history.keep_for_lists(self.range_queries.oldest_listed());
            }
            Timer::Relay => self.on_relay_timer(effects),
            Timer::Checkpoint => self.checkpoints.on_interval(&state.machine, effects),
            Timer::QueuedQueries => self.admission.on_queued_timer(effects),
            Timer::Backfill => {
                self.history.drive_backfill(&mut self.state, effects, |backfill, _| backfill.on_pause_over());
            }
            Timer::HistoryIndex => self.history.on_index_timer(state, effects),
        }
    }

    fn on_link(&mut self, peer: NodeId, up: bool, effects: &mut Out) {
        match up && !matches!(peer, NodeId::Client(_)) {
            true => self.state.connected.insert(peer),
            false => self.state.connected.remove(&peer),
        };
        if let NodeId::Learner(peer) = peer {
            self.store_repair.on_link(peer);
            self.history.drive_backfill(&mut self.state, effects, |backfill, _| backfill.on_link(peer));
        }
        match (peer, up) {
            (NodeId::Client(client), false) => self.on_client_disconnect(client),
            (NodeId::Learner(learner), false) => {
                self.snapshot_sender.on_disconnect(learner);
                self.divergence.allow_quiescence(learner, false);
            }
            (NodeId::Acceptor(acceptor), true) => {
                self.quorum_reads.resend_to(acceptor, &self.state.rosters, effects)
            }
            (NodeId::Proposer(proposer), true) => {
                if self.state.handicap != Handicap::None {
                    effects.send_control(proposer, Control::Handicap(self.state.handicap));
                }
                effects.send(proposer, ToProposer::Subscribe(self.subscription()));
            }
            (NodeId::Learner(peer), true) => self.lease_expiry.request_ages(peer, &self.state, effects),
            (NodeId::Client(_), true) | (NodeId::Acceptor(_) | NodeId::Proposer(_), false) => {}
        }
    }

    fn on_event(&mut self, event: Event<'_>, effects: &mut Out) {
        match event {
            Event::Cluster(cluster) => self.on_cluster(cluster, effects),
            Event::ClusterVersion(version) => self.state.version = self.state.version.max(Some(version)),
            Event::Client(client, address) => {
                self.admission.on_connect(client, CallerId::of_address(address.ip()));
                self.sessions.on_client_address(client, address, &self.state);
            }
            Event::Transfer { peer, is_under_way } => self.on_transfer(peer, is_under_way),
            Event::Quiescence { peer: NodeId::Learner(peer), is_allowed } => {
                self.divergence.allow_quiescence(peer, is_allowed);
            }
            Event::Quiescence { peer, is_allowed } => self.subscriptions.allow(peer, is_allowed),
            Event::Timeouts(times) => self.state.config.tuning.times = times,
            Event::Placement(_) | Event::Pace(_) | Event::Clock(_) | Event::Stop => {}
        }
    }

    fn end_of_batch(&mut self, effects: &mut Out) {
        self.handle_arrived_watches(effects);
        self.apply_loop().run_deferred(effects);
        self.replication.end_of_batch(&mut self.snapshot_receiver, &self.state, effects);
        self.checkpoints.end_of_batch(effects);
        self.answer_ready_reads(effects);
        if self.admission.has_backlog() {
            self.serve_backlog(effects);
        }
        self.quorum_reads.end_of_batch(&self.state, effects);
        self.lease_expiry.end_of_batch(&self.state, effects);
        // When clients begin to wait for this learner, the proposers must know at once.
        // So they must when a checkpoint is there for which a reconfiguration may wait.
        if self.demand.take_new_demand(self.sessions.has_clients()) | self.checkpoints.take_answer() {
            self.subscribe_to_all(effects);
        }
        if self.tombstones.needs_tick(self.state.machine.storage()) || self.history.is_congested() {
            let results = self.tombstones.results_mut();
            results.send_completed(&self.sessions, &mut self.outbox, &self.state, effects);
            results.announce_counting(None, &mut self.outbox, effects);
            self.tombstones.ensure_timer(&self.history, effects);
        }
        self.admission.end_of_batch(&self.state, effects);
        self.outbox.flush(effects);
    }

    fn rosters(&self) -> &Rosters {
        &self.state.rosters
    }

    fn positions(&self) -> Option<&DiskPositions> {
        Some(self.quorum_reads.positions())
    }

    fn timer_kind(&self, timer: Timer) -> TimerKind {
        match timer {
            Timer::Subscribe | Timer::Compare | Timer::Relay => TimerKind::Routine,
            _ => TimerKind::Plain,
        }
    }

    fn gives_way(&self) -> bool {
        self.demand.stream_mode() == StreamMode::Late
    }
}

#[cfg(test)]
mod tests;
