//! Handles gets of single keys: queues the linearizable ones for a quorum read, looks up the keys,
//! and builds the replies.
//!
//! This is the hot path of reads, so the gets of one message are handled together where possible.
//! If they are all linearizable, they are queued as a whole. While fair scheduling is inactive,
//! their keys are looked up in one call.

use std::collections::BTreeMap;

use synod_protocol::ClientId;
use synod_protocol::fair_scheduling::CALL_BYTES;
use synod_protocol::message::{Consistency, Read, Reads, ReadsBuilder};
use synod_protocol::metamorphic::Cap;
use synod_store::Storage;

use super::quorum_read::{PendingRead, QuorumReads, ReadKind};
use crate::admission::{Admission, Job, Rejection, Request};
use crate::outbox::Outbox;
use crate::replication::Demand;
use crate::state::State;

/// The number of gets that are looked up together under fair scheduling, as long as their values
/// are small.
const METERED_GROUP: Cap<usize> = Cap::size(32, 1..=3);
/// Under fair scheduling, at most this many keys of one tenant are read ahead in a step.
const MAX_READ_AHEAD_KEYS: usize = 128;
/// The cost that fair scheduling charges for a get, not counting its reply. Costs are measured in
/// bytes. A get costs less than other requests, because many gets share one message.
const GET_BYTES: u64 = CALL_BYTES / 4;
/// What a get adds to the length of a step with the memory engine, and with the disk engine.
const MEMORY_LOOKUP_BYTES: u64 = 64;
const DISK_LOOKUP_BYTES: u64 = 1 << 10;

/// Borrows what is needed to answer gets.
pub(crate) struct GetHandler<'a, S: Storage> {
    admission: &'a mut Admission,
    outbox: &'a mut Outbox,
    state: &'a State<S>,
}

impl<'a, S: Storage> GetHandler<'a, S> {
    pub(crate) fn new(admission: &'a mut Admission, outbox: &'a mut Outbox, state: &'a State<S>) -> Self {
        GetHandler { admission, outbox, state }
    }

    /// Queues the gets of a message that need a quorum read, and answers the others. Gets that
    /// don't fit the queue are answered with Busy.
    pub(crate) fn on_gets(
        &mut self,
        from: ClientId,
        gets: Reads,
        queue: &mut QuorumReads,
        demand: &mut Demand,
    ) {
        let state = self.state;
        let max_key_bytes = usize::try_from(state.config.limits.key_bytes).unwrap_or(usize::MAX);
        let is_linearizable = |get: &Read<'_>| get.consistency == Consistency::Linearizable;
        let is_plain = |get: Read<'_>| is_linearizable(&get) && get.key.len() <= max_key_bytes;

        // The fast path: all gets are linearizable, and fit the queue.
        if gets.len() as u64 <= queue.free_capacity() && gets.iter().all(is_plain) {
            return queue.enqueue_gets(from, gets, demand);
        }

        let capacity = usize::try_from(queue.free_capacity()).unwrap_or(usize::MAX);
        // Stale gets wait for a quorum read too if this learner has neither a state nor a roster
        // yet, or if they come from a gateway and the learner hasn't caught up since a crash. A
        // stale get of the empty key is exempt, because a gateway uses it only to check
        // authentication.
        let is_delayed = queue.delays_stale_reads(from) || state.is_blank();
        let must_wait = |get: &Read<'_>| is_linearizable(get) || (is_delayed && !get.key.is_empty());
        let (linearizable, stale): (Vec<Read<'_>>, Vec<Read<'_>>) = gets.iter().partition(must_wait);
        if !stale.is_empty() {
            self.answer(from, &stale);
        }

        let mut queued = ReadsBuilder::default();
        for get in linearizable {
            if queued.len() < capacity {
                // Truncate an oversized key, to save memory while it waits. It stays one byte over
                // the limit, so the lookup still recognizes it as oversized, and reports it as
                // absent.
                let key = &get.key[..get.key.len().min(max_key_bytes.saturating_add(1))];
                queued.push(Read { key, ..get });
            } else {
                let retry_ms = state.config.tuning.times.busy_retry_ms;
                self.outbox.get_replies(from, 1).push_busy(get.id, state.as_of(), retry_ms);
            }
        }
        queue.enqueue_gets(from, queued.finish(), demand);
    }

    /// Lets a storage on disk read the keys of several messages in parallel, before they are
    /// answered one by one. Under fair scheduling, it reads a limited number for each tenant, and
    /// none for a tenant that must wait for its turn.
    #[inline]
    pub(crate) fn read_ahead(&self, ready: &[PendingRead]) {
        if !S::IS_SLOW || ready.len() < 2 {
            return;
        }

        let admission = &*self.admission;
        let mut quotas = BTreeMap::new();
        let mut take_quota = |client, wanted: usize| {
            if !admission.is_scheduling() {
                return wanted;
            }
            let quota = if admission.has_credit(client) { MAX_READ_AHEAD_KEYS } else { 0 };
            let left = quotas.entry(admission.flow_of(client)).or_insert(quota);
            let taken = wanted.min(*left);
            *left -= taken;
            taken
        };

        let messages = ready.iter().filter_map(|read| match &read.kind {
            ReadKind::Gets(gets) => Some(gets.iter().take(take_quota(read.client, gets.len()))),
            ReadKind::Query(_) | ReadKind::CatchUp => None,
        });
        self.state.machine.storage().read_ahead(messages.flatten().map(|get| get.key));
    }

    /// Answers gets from the applied state.
    #[inline]
    pub(crate) fn answer(&mut self, client: ClientId, gets: &[Read<'_>]) {
        if self.admission.is_scheduling() {
            self.answer_metered(client, gets)
        } else {
            self.look_up(client, gets)
        }
    }

    /// Answers gets under fair scheduling, and defers the rest when the tenant's turn is over.
    ///
    /// It looks up one get at a time, or a group if the previous values were small. On a gateway
    /// connection that several tenants share, all gets form one group, because the gateway has
    /// already scheduled them fairly.
    #[cold]
    fn answer_metered(&mut self, client: ClientId, mut gets: &[Read<'_>]) {
        let (state, mut group_len) =
            (self.state, if self.admission.is_shared(client) { gets.len() } else { 1 });
        while !gets.is_empty() {
            let (group, rest) = gets.split_at(group_len.min(gets.len()));
            if !self.admission.take_turn(client, group.len() as u64 * GET_BYTES) {
                return self.admission.defer(client, Job::Gets(gets.iter().copied().collect()));
            }
            if group_len == 1
                && let Err(rejection) = self.admission.admit(client, Request::ReplySpace, state)
            {
                let (replies, retry_ms) =
                    (self.outbox.get_replies(client, gets.len()), rejection.retry_ms(state));
                return gets.iter().for_each(|get| replies.push_busy(get.id, state.as_of(), retry_ms));
            }

            let before = self.outbox.get_replies(client, gets.len()).bytes();
            self.look_up(client, group);
            let bytes = self.outbox.get_replies(client, 0).bytes() - before;
            self.admission.charge_gets(client, bytes);
            let is_small = bytes <= group.len() as u64 * CALL_BYTES;
            (gets, group_len) = (rest, if is_small { METERED_GROUP.get() } else { 1 });
        }
    }

    fn look_up(&mut self, client: ClientId, gets: &[Read<'_>]) {
        match self.admission.admit(client, Request::Gets, self.state) {
            Ok(()) => self.look_up_admitted(client, gets),
            Err(rejection) => self.reject(client, gets, rejection),
        }
    }

    /// Answers gets that weren't admitted. The rejection is `Denied` if the cluster is loading.
    /// Gets of the empty key are answered even then. The restore command of every release uses them
    /// to learn the revision, and a gateway uses them to check that there is a quorum.
    #[cold]
    fn reject(&mut self, client: ClientId, gets: &[Read<'_>], rejection: Rejection) {
        let (as_of, retry_ms) = (self.state.as_of(), rejection.retry_ms(self.state));
        for get in gets {
            match rejection {
                Rejection::Denied(_) if get.key.is_empty() => self.look_up_admitted(client, &[*get]),
                Rejection::Denied(refusal) => {
                    self.outbox.get_replies(client, 1).push_refused(get.id, as_of, refusal)
                }
                _ => self.outbox.get_replies(client, 1).push_busy(get.id, as_of, retry_ms),
            }
        }
    }

    fn look_up_admitted(&mut self, client: ClientId, gets: &[Read<'_>]) {
        let (admission, state) = (&mut *self.admission, self.state);
        let lookup_bytes = if S::IS_SLOW { DISK_LOOKUP_BYTES } else { MEMORY_LOOKUP_BYTES };
        admission.count_step_work(gets.len() as u64 * lookup_bytes);

        let (as_of, retry_ms) = (state.as_of(), state.config.tuning.times.busy_retry_ms);
        let replies = self.outbox.get_replies(client, gets.len());
        let keys: Vec<&[u8]> = gets.iter().map(|get| get.key).collect();
        state.machine.storage().show(&keys, |index, record| {
            let Read { id, key, .. } = gets[index];
            if replies.is_full() {
                return replies.push_busy(id, as_of, retry_ms);
            }
            if let Err(rejection) = admission.admit(client, Request::Get(key), state) {
                let Rejection::Denied(refusal) = rejection else {
                    return replies.push_busy(id, as_of, retry_ms);
                };
                return replies.push_refused(id, as_of, refusal);
            }

            // Treat a key over the size limit as absent. It may have been truncated in `on_gets`,
            // so any record that was found may belong to a different key.
            let record = record.filter(|_| key.len() as u64 <= state.config.limits.key_bytes);
            if let Some(record) = record
                && let Err(rejection) = admission.admit_value(client, record.value.len() as u64)
            {
                return replies.push_busy(id, as_of, rejection.retry_ms(state));
            }

            let leases = state.machine.leases();
            let record = record.map(|record| (record.stamp, record.value, leases.lease_of(key)));
            replies.push_record(id, as_of, record);
        });
    }
}
